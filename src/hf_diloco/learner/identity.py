"""Gets a learner's id from the syncer, and finds it again after a restart. `join` and the integrations share this.

A learner holds one slot of its state directory. The slot has four files, whose names end with the host and a number:

- ``identity-*`` holds the random name by which the syncer knows the learner. It is locked while the learner runs.
- ``command-*`` holds a digest of the training command.
- ``devices-*`` holds the variables that choose the learner's accelerators.
- ``id-*`` holds the assigned id, which a syncer that was restored from its mirror may have forgotten.
"""

import contextlib
import hashlib
import itertools
import os
import re
import secrets
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, TextIO

import msgspec
import psutil

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.links.port.inquiry import request_learner_id
from hf_diloco.links.port.learner_ids import EarlierId
from hf_diloco.links.port.syncer_wait import REQUEST_SECONDS
from hf_diloco.links.port.token import read_token
from hf_diloco.storage.status_file import Status
from hf_diloco.systems import fcntl

# One kernel sees all locks on these. On a shared file system, each host may see only its own.
_LOCAL_FILE_SYSTEMS = ("apfs", "btrfs", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs")
_DEVICE_VARIABLE = re.compile(r"\w+_VISIBLE_(DEVICES|MODULES)|ZE_AFFINITY_MASK")


class _Record(msgspec.Struct, frozen=True):
    """The content of an ``id-*`` file. ``inode`` is that of the identity file, and differs in a copied directory."""

    run_id: str
    host: str
    inode: int
    earlier: EarlierId


class _Slot(NamedTuple):
    directory: Path
    suffix: str

    def path(self, kind: str) -> Path:
        return self.directory / f"{kind}-{self.suffix}"

    def lock(self) -> TextIO | None:
        """Return the open and locked identity file, or None if another learner holds it."""
        with contextlib.ExitStack() as stack:
            file = stack.enter_context(self.path("identity").open("a+", encoding="utf-8", errors="replace"))
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return None
            stack.pop_all()
            return file

    def read(self, kind: str) -> bytes | None:
        """Return the content of one of the slot's files, or None if it is missing."""
        return self.path(kind).read_bytes() if self.path(kind).exists() else None

    def read_record(self, run_id: str) -> _Record | None:
        """Return the record of this run, or None if it is missing or damaged."""
        try:
            record = msgspec.json.decode(self.path("id").read_bytes(), type=_Record)
        except OSError, msgspec.DecodeError:
            return None
        return record if record.run_id == run_id else None


class Identity:
    """Locks an unused slot of this host until `close` is called.

    Concurrent learners have different names, while a learner that replaces an exited one reuses its name, and therefore
    its id and checkpoints. A slot that was last used with the same ``command`` is preferred, because commands may
    differ in their output directory, and among those one with the same devices. An evicted id stays with its devices.

    Args:
        state_dir: The directory of the slots.
        command: The training command.
        run_id: The id of the run.
        status: The status of the run, which lists the evicted ids.
        variables: The environment variables that the learner has in addition to those of this process.

    Raises:
        OSError: The directory is not writable, or does not support locks.
    """

    def __init__(
        self,
        state_dir: Path,
        command: Sequence[str] = (),
        run_id: str = "",
        status: Status | None = None,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        state_dir.mkdir(parents=True, exist_ok=True)
        self._host = socket.gethostname()
        self._command = hashlib.sha256(ascii(list(command)).encode()).digest()
        self._devices = _devices_in({**os.environ, **(variables or {})})
        evicted = {learner_id for learner_id, _ in status.evictions} if status else set()
        slots = self._candidates(state_dir, run_id, evicted)
        self._slot, self._file = next((slot, file) for slot in slots if (file := slot.lock()))
        self._file.seek(0)
        self.name = self._file.read() or self._write_new_name()
        # A full disk must not prevent a restart.
        with contextlib.suppress(OSError):
            self._slot.path("command").write_bytes(self._command)
            self._slot.path("devices").write_bytes(self._devices)

    def close(self) -> None:
        """Release the slot. In a forked process, this leaves the parent's lock in place."""
        self._file.close()

    def request_id(self, connection: DiLoCoPlugin, run_id: str, status: Status, report: Callable[[str], None]) -> int:
        """Get this learner's id from the syncer. See `request_learner_id` for the exceptions.

        A container or a cloud machine may return with its disk under another host name. It then takes over the id that
        it had under the earlier name. If that is uncertain, ``report`` receives advice instead.
        """
        token = read_token(connection.read_token())
        record = self._slot.read_record(run_id)
        if record is not None and self._is_copy_of_connected(record, status):
            report(
                f"This directory is a copy of that of learner {record.earlier.learner_id}, which is connected. This "
                "learner gets another id."
            )
            self._slot.path("id").unlink()
            self.name, record = self._write_new_name(), None
        vacated = None
        with contextlib.ExitStack() as stack:
            if record is None and (found := self._find_earlier_host(run_id, status, stack, report)):
                vacated, record = found
            earlier = record.earlier if record else None
            learner_id = request_learner_id(
                *connection.address, token, REQUEST_SECONDS, owner=self.name, wanted=None, earlier=earlier
            )
            with contextlib.suppress(OSError):
                inode = self._slot.path("identity").stat().st_ino
                record = _Record(run_id, self._host, inode, EarlierId(learner_id, self.name))
                self._slot.path("id").write_bytes(msgspec.json.encode(record))
                if vacated is not None:
                    vacated.path("id").unlink()
        return learner_id

    def _candidates(self, state_dir: Path, run_id: str, evicted: set[int]) -> Iterator[_Slot]:
        """Yield the slots that this learner may take, starting with the one that is most likely its own."""

        def slots(first: int) -> Iterator[_Slot]:
            return (_Slot(state_dir, f"{self._host}-{number}") for number in itertools.count(first))

        def is_evicted(slot: _Slot) -> bool:
            record = slot.read_record(run_id)
            return record is not None and record.earlier.learner_id in evicted

        def distance(slot: _Slot) -> tuple[bool, bool, bool]:
            return slot.read("command") != self._command, slot.read("devices") != self._devices, is_evicted(slot)

        used = list(itertools.takewhile(lambda slot: slot.path("command").exists(), slots(0)))
        for slot in sorted(used, key=distance):
            # The devices may be unknown.
            if not is_evicted(slot) or slot.read("devices") in (None, self._devices):
                yield slot
        yield from slots(len(used))

    def _write_new_name(self) -> str:
        name = f"{self._host}-{secrets.token_hex(8)}"
        self._file.truncate(0)
        self._file.write(name)
        self._file.flush()
        return name

    def _is_copy_of_connected(self, record: _Record, status: Status) -> bool:
        """Return whether the slot was copied from a learner that still trains. One that was moved keeps its id."""
        connected = {row.learner_id for row in status.learners if row.is_connected and not row.note}
        return record.earlier.learner_id in connected and self._slot.path("identity").stat().st_ino != record.inode

    def _find_earlier_host(
        self, run_id: str, status: Status, locks: contextlib.ExitStack, report: Callable[[str], None]
    ) -> tuple[_Slot, _Record] | None:
        """Lock and return the slot of a learner that has exited, and that used this disk under another host name."""
        directory = self._slot.directory
        absent = {row.learner_id for row in status.learners if not row.is_connected}
        uncertain = None
        for path in sorted(directory.glob("id-*")):
            slot = _Slot(directory, path.name.removeprefix("id-"))
            record = slot.read_record(run_id)
            if record is None or record.host == self._host or record.earlier.learner_id not in absent:
                continue
            # The slot may belong to another user.
            with contextlib.suppress(OSError):
                if not _is_local(directory) or slot.path("identity").stat().st_ino != record.inode:
                    uncertain = record
                elif file := slot.lock():
                    locks.enter_context(file)
                    return slot, record
        if uncertain is not None:
            learner_id = uncertain.earlier.learner_id
            report(
                f"Learner {learner_id} used this directory on the host {uncertain.host!r}, and is not connected. This "
                f"learner gets another id. To continue from its checkpoints, set HF_DILOCO_LEARNER_ID={learner_id}."
            )
        return None


def default_state_dir(run_id: str, secret: str) -> Path:
    """Return the state directory of a run. One that is named after the token, for lack of an id, is renamed."""
    by_token = Path("runs", f"joined-{hashlib.sha256(secret.encode()).hexdigest()[:8]}")
    path = Path("runs", f"joined-{run_id[:8]}") if run_id else by_token
    # This fails if there is no such directory, or if the new one is already in use.
    with contextlib.suppress(OSError):
        by_token.rename(path)
    return path


def _devices_in(environment: Mapping[str, str]) -> bytes:
    return ascii(sorted(item for item in environment.items() if _DEVICE_VARIABLE.fullmatch(item[0]))).encode()


def _is_local(directory: Path) -> bool:
    """Return whether a directory is on a file system that only this machine has mounted."""
    kinds = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    resolved = directory.resolve()
    kind = next((kinds[path] for path in (resolved, *resolved.parents) if path in kinds), None)
    return kind in _LOCAL_FILE_SYSTEMS
