"""Adds flush times, a capacity, locks, kills at any write and power cuts to real files.

A power cut loses the bytes that were not flushed. Changes to directories, such as renames, are taken to be durable.
A disk that holds more than its capacity refuses every flush, as a file system with delayed allocation does.
"""

import errno
import fcntl
import json
import math
import os
import stat
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from fault_simulation.scheduler import Process, current_process, scheduler
from hf_diloco.protocol.messages import WeightsId

# Paths end up in files, and so in checksums. This name of the working directory is the same in every simulation.
ROOT = Path("/proc/self/cwd")
EPOCH_SECONDS = 1e9  # the wall clock at the start

_WRITES = frozenset({"open", "os.rename", "os.remove", "os.link", "os.mkdir", "os.rmdir", "os.truncate"})


@dataclass
class Refusal:
    """A checkpoint for which a disk had no room."""

    at: float
    written_for: list[WeightsId]
    process_ended_at: float = math.inf


def used_bytes(directory: Path) -> int:
    """Add up the files below a directory, counting hard links once."""
    found = (os.stat(os.path.join(parent, name)) for parent, _, names in os.walk(directory) for name in names)
    return sum({file.st_ino: file.st_size for file in found}.values())


class Disk:
    """The file systems of all simulated hosts."""

    def __init__(self) -> None:
        self._descriptors: list[int] = []
        self.reset(0.0)

    def reset(self, flush_seconds: float) -> None:
        self.flush_seconds = flush_seconds
        self._limits: dict[str, tuple[int, float]] = {}  # by process name, the capacity in bytes and its end
        self._with_spared_tape: set[str] = set()  # process names
        self.refusals: list[Refusal] = []
        # A process notices a full disk only when a write fails. From then on, it may stall until there is room.
        self.stalled_until: dict[Process, float] = {}
        self._flushed_bytes: dict[int, int] = {}  # by inode
        self._lock_holders: dict[int, Process] = {}  # likewise
        while self._descriptors:
            os.close(self._descriptors.pop())

    def limit(self, name: str, capacity_bytes: int, until: float, *, spares_tape: bool = False) -> None:
        """Set the capacity of the disk of a service, until its operator makes room.

        With ``spares_tape``, the small writes of the tape and the status still succeed, as on a nearly full disk.
        """
        self._limits[name] = capacity_bytes, until
        self._with_spared_tape.discard(name)
        if spares_tape:
            self._with_spared_tape.add(name)

    def _is_spared(self, process: Process, descriptor: int) -> bool:
        name = Path(os.readlink(f"/proc/self/fd/{descriptor}")).name
        return process.name in self._with_spared_tape and ("tape.jsonl" in name or name == "status.tmp")

    def usage(self, _: Path) -> SimpleNamespace:
        """Stand in for `shutil.disk_usage`. The result is negative if the disk holds more than it can flush."""
        name = current_process().name
        capacity_bytes, until = self._limits.get(name, (0, 0.0))
        return SimpleNamespace(free=capacity_bytes - used_bytes(ROOT / name) if scheduler.now < until else 1 << 40)

    def _refuse(self, process: Process, descriptor: int) -> None:
        self.stalled_until[process] = self._limits[process.name][1]
        for directory in Path(os.readlink(f"/proc/self/fd/{descriptor}")).parents[:2]:
            if directory.name.startswith(".step-") and (index := directory / "checkpoint.json").exists():
                written_for = json.loads(index.read_text())["meta"].get("facts", {}).get("written_for", ())
                self.refusals.append(refusal := Refusal(scheduler.now, [WeightsId(*one) for one in written_for]))
                process.at_exit.append(lambda refusal=refusal: setattr(refusal, "process_ended_at", scheduler.now))
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def fsync(self, descriptor: int) -> None:
        process, found = current_process(), os.fstat(descriptor)
        process.before_write("flush")
        scheduler.sleep(self.flush_seconds * scheduler.rng.random())
        if stat.S_ISREG(found.st_mode):
            if self.usage(ROOT).free < 0 and not self._is_spared(process, descriptor):
                self._refuse(process, descriptor)
            if found.st_ino not in self._flushed_bytes:
                self._descriptors.append(os.dup(descriptor))  # so that no other file gets this inode
            self._flushed_bytes[found.st_ino] = found.st_size
            os.utime(descriptor, (EPOCH_SECONDS + scheduler.now,) * 2)
        process.before_write("return from flush")

    def flock(self, descriptor: Any, operation: int) -> None:
        inode = os.fstat(descriptor if isinstance(descriptor, int) else descriptor.fileno()).st_ino
        holder = self._lock_holders.get(inode)
        if operation == fcntl.LOCK_UN:
            self._lock_holders.pop(inode, None)
        elif holder is not None and holder.is_alive:
            raise BlockingIOError(errno.EWOULDBLOCK, f"locked by {holder.name}")
        else:
            self._lock_holders[inode] = current_process()

    def cut_power(self, directory: Path) -> None:
        """Drop some or all of the unflushed end of each file."""
        for path in sorted(path for path in directory.rglob("*") if path.is_file()):
            found = path.stat()
            num_flushed = self._flushed_bytes.get(found.st_ino, 0)
            kept = scheduler.rng.choice([0.0, scheduler.rng.random()])
            if found.st_size > num_flushed:
                os.truncate(path, num_flushed + int(kept * (found.st_size - num_flushed)))


def audit(event: str, args: tuple[Any, ...]) -> None:
    """Tell the current process that it is about to change a file. This is a hook for `sys.addaudithook`."""
    if event not in _WRITES or (process := current_process()) is None or isinstance(args[0], int):
        return
    if event == "open" and not args[2] & (os.O_WRONLY | os.O_RDWR):
        return
    path = str(args[0]).removeprefix(f"{ROOT}/")
    if not path.startswith("/"):
        process.before_write(f"{event.removeprefix('os.')} {path}")


disk = Disk()
