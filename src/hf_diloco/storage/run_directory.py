"""Manages a run directory: event tape, checkpoints, auth token, certificate and model."""

import contextlib
import errno
import json
import logging
import os
import secrets
import shutil
import socket
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any

import msgspec

from hf_diloco.config import open_private, read_secret_file
from hf_diloco.core.given_settings import changed_before_training, changed_on_resume
from hf_diloco.core.settings import (
    MAY_CHANGE,
    SyncerConfig,
    config_from_stored,
    config_to_dict,
    is_auto,
    with_given,
)
from hf_diloco.errors import ConfigError, DiLoCoError, Setting
from hf_diloco.limits import read_json
from hf_diloco.links.port.syncer_secret import SyncerSecret, given_syncer_secret
from hf_diloco.links.port.token import make_certificate, read_token, write_token
from hf_diloco.storage import events, run_format, status_file
from hf_diloco.storage.files import exists, undo_interrupted_replacements, write_whole
from hf_diloco.storage.migrations.checkpoints import with_recipe_learners
from hf_diloco.storage.migrations.settings import migrate_settings
from hf_diloco.storage.tape import read_events
from hf_diloco.storage.tape_parts import tape_exists
from hf_diloco.systems import fcntl

logger = logging.getLogger(__name__)

JOB_NAME = "job.tar.gz"
_HEARTBEAT_WAIT_SECONDS = 3.0  # a live syncer writes its status every second
_LOCKED = (errno.EWOULDBLOCK, errno.EACCES)
_NUM_LOCK_ATTEMPTS = 4  # `is_in_use` holds the lock for an instant
_LOCK_RETRY_SECONDS = 0.05


class RunDirectory:
    """Provides access to the files in a run directory.

    Use it as a context manager, or call :meth:`claim`, to lock the directory against other syncers.

    Args:
        path: The directory. Its file system must support appending to files and renaming directories.
        create: Create the directory if it does not exist.

    Raises:
        ConfigError: The directory does not exist and ``create`` is False.
        UnsupportedError: A newer release of hf-diloco wrote the directory.
        DiLoCoError: The directory cannot be written.
    """

    def __init__(self, path: str | Path, *, create: bool = True) -> None:
        self.path = Path(path).absolute()
        self.tape = self.path / "tape.jsonl"
        self.checkpoints = self.path / "checkpoints"
        self.joint = self.path / "joint"  # checkpoints kept because of save_every
        self.fallback = self.path / "fallback"  # a sharded run's last checkpoint with all fragments
        self.hourly = self.path / "hourly"  # checkpoints kept because of rollback_window_seconds
        self.evaluated = self.path / "evaluated"  # checkpoints of the best models
        self.before_spike = self.path / "before-spike"
        self.spike = self.path / "spike.json"
        self.clock = self.path / "clock.json"
        self.gone_back = self.path / "gone-back"  # checkpoints and journals that a rollback discarded
        self.last_rollback = self.path / "rollback.json"  # while it exists, that rollback is not repeated
        self.mirror_position = self.path / "mirror.json"  # the last upload to the mirror
        self.epochs = self.path / "epochs"  # the value of --epochs
        self.possible_learners = self.path / "possible-learners"  # see `read_possible_learners`
        self.run_id = self.path / "run-id"
        self.format = self.path / run_format.NAME
        self.journal = self.path / "journal"
        self.token = self.path / "token"
        self.certificate = self.path / "certificate.pem"  # with its private key
        self.syncer_secret = self.path / "syncer-secret"  # both of them, for commands on other machines
        self.downloads = self.path / ".downloads"  # exports and reports that such a command is fetching
        self.job = self.path / JOB_NAME  # the script and its files, for `join --fetch-job`
        self.model = self.path / "model"
        self.config = self.path / "config.json"
        self.status = self.path / status_file.NAME
        self.address = self.path / "address"  # where learners find the syncer
        self.advertised = self.path / "advertised"  # the address for other machines, if it differs
        self.faults = self.path / "faults.jsonl"  # written by `hf-diloco chaos`
        self.logs = self.path / "logs"
        self._lock = self.path / "lock"
        self._lock_descriptor: int | None = None
        self._created: list[Path] = []  # paths that did not exist before
        run_format.check_format(self.path)
        if create:
            self._create()
        elif not self.path.is_dir() and ":" in self.path.name and self.path.name.rpartition(":")[2].isdigit():
            raise ConfigError(
                f"{path} is an address, which this command does not accept. Run it on the syncer's "
                "machine, and pass the --run-dir of the run."
            )
        elif not self.path.is_dir():
            raise ConfigError(f"There is no run directory {self.path}. Pass the --run-dir of a run.")

    @classmethod
    def of_run(cls, path: str | Path) -> RunDirectory:
        """Open the directory of an existing run. Raise ``ConfigError`` if it holds none."""
        directory = cls(path, create=False)
        if not directory.has_run:
            raise ConfigError(f"{directory.path} has no run. Pass the --run-dir of a run.")
        return directory

    def _create(self) -> None:
        own = [self.checkpoints, self.logs, self._lock, self.token, self.certificate, self.tape, self.format]
        own += [
            self.status,
            self.address,
            self.advertised,
            self.mirror_position,
            self.run_id,
            self.syncer_secret,
            self.job,
        ]
        own += [self.path, *self.path.parents]
        self._created = [path for path in own if not exists(path)]
        try:
            for directory in (self.checkpoints, self.logs):
                directory.mkdir(parents=True, exist_ok=True)
            self._probe()
        except (FileExistsError, NotADirectoryError) as error:
            raise ConfigError(f"{self.path} is not a directory: {error}. Choose another.") from error
        except OSError as error:
            self.withdraw()
            raise DiLoCoError(
                f"The run directory {self.path} cannot be written: {error}. Choose another --run-dir or free disk "
                "space. The file system must support appending and renaming, which object store mounts often do not."
            ) from error

    def _probe(self) -> None:
        """Check that the file system supports the required operations, so that errors surface before training."""
        with tempfile.TemporaryDirectory(prefix=".probe-", dir=self.path) as probe:
            directory = Path(probe, "old")
            directory.mkdir()
            for mode in ("wb", "ab"):
                with (directory / "file").open(mode) as file:
                    file.write(b"x")
            directory.rename(directory.with_name("new"))

    def upgrade(self) -> Path | None:
        """Upgrade the directory to the current format, and return the path of the backup if one was made.

        The release that wrote the run can still open the backup. If that cannot be written, ``DiLoCoError`` is raised
        and the directory is left unchanged.
        """
        found = run_format.check_format(self.path)
        if found == run_format.RUN_FORMAT:
            return None
        backup = self.path / f"backup-format-{found}" if self.has_run else None
        try:
            if backup is not None and not exists(backup):
                run_format.back_up(self.path, backup)
            write_whole(self.format, run_format.current_format())
        except OSError as error:
            raise DiLoCoError(f"{self.path} cannot be upgraded: {error}. Free disk space and try again.") from error
        return backup

    def claim(self) -> None:
        """Acquire the directory lock. Raise ``ConfigError`` if another syncer is using the directory."""
        descriptor = os.open(self._lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            if not self._acquire(descriptor):
                holder = os.pread(descriptor, 200, 0).decode(errors="replace").strip() or "another process"
                raise ConfigError(
                    f"The run directory {self.path} is in use by {holder}. Stop that run, or choose another --run-dir."
                )
            os.ftruncate(descriptor, 0)
            os.pwrite(descriptor, _holder(os.getpid(), socket.gethostname()), 0)
            undo_interrupted_replacements(self.checkpoints)
        except BaseException:
            os.close(descriptor)
            raise
        self._lock_descriptor = descriptor

    def is_in_use(self) -> bool:
        """Return whether a syncer is using the directory."""
        if not exists(self._lock):
            return False
        with self._lock.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                fcntl.flock(file, fcntl.LOCK_UN)
            except OSError as error:
                return error.errno in _LOCKED or self._has_heartbeat()
        return self._is_used_by_other_host()

    def has_new_syncer(self, status: status_file.Status) -> bool:
        """Return whether a syncer is using the directory, and is not the one that wrote ``status``."""
        try:
            holder = self._lock.read_bytes()
        except OSError:
            return False
        return bool(status.pid) and holder != _holder(status.pid, status.host) and self.is_in_use()

    def _acquire(self, descriptor: int) -> bool:
        for _ in range(_NUM_LOCK_ATTEMPTS):
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                if error.errno not in _LOCKED:
                    logger.warning(
                        "%s cannot be locked (%s). Do not start two syncers in it at once.", self.path, error
                    )
                    return not self._has_heartbeat()
                time.sleep(_LOCK_RETRY_SECONDS)
            else:
                return not self._is_used_by_other_host()
        return False

    def _is_used_by_other_host(self) -> bool:
        # Some shared file systems enforce a lock only within one node.
        return self.load_status().host not in (None, socket.gethostname()) and self._has_heartbeat()

    def _has_heartbeat(self) -> bool:
        """Return whether another syncer is still updating the status file.

        The file is polled because its modification time is unreliable when clocks differ between hosts.
        """
        before = self.load_status()
        if not before or before.state in (*status_file.OVER, status_file.NO_SYNCER):
            return False
        time.sleep(_HEARTBEAT_WAIT_SECONDS)
        return self.load_status().time != before.time

    def release(self) -> None:
        """Release the directory lock. Idempotent."""
        if self._lock_descriptor is not None:
            with contextlib.suppress(OSError):  # the file system may not support locks
                fcntl.flock(self._lock_descriptor, fcntl.LOCK_UN)  # also for children that inherited the descriptor
            os.close(self._lock_descriptor)
            self._lock_descriptor = None

    def __enter__(self) -> RunDirectory:
        self.claim()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None and self._lock_descriptor is not None:
            self.withdraw()
        self.release()

    def withdraw(self) -> None:
        """Delete the files created by a failed start, including credentials. Does nothing if a run already exists."""
        if self.has_run:
            return
        for path in self._created:  # innermost first
            with contextlib.suppress(OSError):
                if path in (self.checkpoints, self.logs):
                    shutil.rmtree(path)
                elif path.is_dir():
                    path.rmdir()  # fails if another process has added files
                else:
                    path.unlink()

    @property
    def has_run(self) -> bool:
        """Whether the directory contains a resumable run: an event tape, checkpoints or both."""
        return self.has_tape or self.has_checkpoints

    @property
    def has_tape(self) -> bool:
        """Whether the tape exists and is not empty."""
        return tape_exists(self.tape)

    @property
    def has_checkpoints(self) -> bool:
        """Whether any checkpoint exists, even a damaged one."""
        return any(any(kind.glob("*")) for kind in self.checkpoint_kinds)

    @property
    def has_only_result(self) -> bool:
        """Whether the run has finished and still has its model, but its checkpoints were deleted."""
        return not self.has_checkpoints and self.model.is_dir() and self.load_status().state == "finished"

    @property
    def checkpoint_kinds(self) -> tuple[Path, ...]:
        """The directories that hold checkpoints. Of two checkpoints of one step, the later directory's is preferred."""
        return (self.before_spike, self.evaluated, self.hourly, self.joint, self.checkpoints, self.fallback)

    def settings_of_run(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the run's stored settings, overridden by ``given``. Unset settings have the value ``None``.

        Raises:
            ConfigError: If the stored settings cannot be read, or if ``given`` changes a setting that is not listed in
                ``MAY_CHANGE`` after the initial parameters have been received.
        """
        try:
            stored = msgspec.convert(read_json(self.config), dict[str, Any])
            config = config_from_stored(with_recipe_learners(migrate_settings(stored), self.checkpoints))
        except (OSError, ValueError, msgspec.ValidationError) as error:
            raise ConfigError(
                f"{self.config} cannot be read: {str(error).rstrip('.')}. Restore it from the `config` of the last "
                f"`start` event in {self.tape.name}, or choose another --run-dir."
            ) from error
        resolved = self._resolved_settings()
        if resolved is None:
            return config_to_dict(changed_before_training(config, given))
        open_settings = [name for name in resolved if config.is_automatic(name) or getattr(config, name) is None]
        config = with_given(config, **{name: resolved[name] for name in open_settings})
        settings = config_to_dict(config)
        for name, value in given.items():
            if name not in MAY_CHANGE and value != settings[name] and not is_auto(name, value):
                is_unset = settings[name] is None
                raise ConfigError(
                    f"The run in {self.path} was started {'without' if is_unset else 'with'} ",
                    Setting(name) if is_unset else Setting(name, settings[name]),
                    f", not {'with ' if is_unset else ''}{value!r}. Omit --{name.replace('_', '-')} to resume it, or "
                    "choose another --run-dir for a new run.",
                )
        changes = {name: value for name, value in given.items() if name in MAY_CHANGE}
        return config_to_dict(changed_on_resume(config, changes))

    def _resolved_settings(self) -> dict[str, Any] | None:
        """Return the settings derived from the first learner, or ``None`` if no model has been uploaded yet."""
        resolved: dict[str, Any] = {}
        for event in read_events(self.tape) if self.has_tape else ():
            if isinstance(event, events.Layout):
                resolved = {"num_fragments": event.num_fragments, "num_shards": event.num_shards}
            elif isinstance(event, events.Values):
                return resolved
        return None

    def read_or_make_run_id(self) -> str:
        """Return the random identifier of the run in this directory, creating it if needed."""
        if not exists(self.run_id):
            write_whole(self.run_id, secrets.token_hex(8) + "\n")
        return self.run_id.read_text(encoding="utf-8").strip()

    def read_or_make_token(self, *, tls: bool = True) -> str:
        """Return the run's auth token, creating it if needed.

        The token consists of a hex-encoded 32-byte secret and, if ``tls`` is set, the certificate's fingerprint. Both
        are stored in owner-only files and reused, so that learners can reconnect after a syncer restart. The token file
        is rewritten if ``tls`` changes. A syncer secret in the environment replaces both files.

        Raises:
            ConfigError: If the token or certificate file is unreadable, or would be readable by other users.
            DiLoCoError: If the token or certificate file is invalid or cannot be written.
        """
        if given := given_syncer_secret():
            for path, text in ((self.certificate, given.certificate), (self.token, given.token())):
                if not exists(path) or read_secret_file(path, repair=True) != text.strip():
                    self._write_secret(path, text)
        certificate = self.read_or_make_certificate() if tls else None
        present = read_secret_file(self.token, repair=True) if exists(self.token) else secrets.token_hex(32)
        try:
            token = write_token(read_token(present).secret, certificate)
        except ValueError as error:
            broken = self.token if isinstance(error, ConfigError) else self.certificate
            raise DiLoCoError(f"{broken} is empty or broken. Delete it to generate a new one: {error}") from error
        if token != present or not exists(self.token):
            self._write_secret(self.token, token)
        if certificate is not None:
            secret = SyncerSecret(read_token(token).secret, f"{certificate}\n").text()
            if not exists(self.syncer_secret) or read_secret_file(self.syncer_secret, repair=True) != secret:
                self._write_secret(self.syncer_secret, secret)
        return token

    def read_or_make_certificate(self) -> str:
        """Return the private key and TLS certificate as PEM, creating them on first use."""
        if not exists(self.certificate):
            self._write_secret(self.certificate, make_certificate())
        return read_secret_file(self.certificate, repair=True)

    def _write_secret(self, path: Path, text: str) -> None:
        try:
            write_whole(path, text.rstrip() + "\n", opener=open_private)
        except OSError as error:
            raise DiLoCoError(f"{path} cannot be written: {error}") from error

    def write_address(self, address: str) -> None:
        """Save the listening address so that a restarted syncer can reuse it."""
        write_whole(self.address, f"{address}\n")

    def write_config(self, config: SyncerConfig) -> None:
        """Save the run's settings to ``config.json``."""
        settings = config_to_dict(config)
        if config.mirror and "://" not in config.mirror:  # a resume may run in another working directory
            settings["mirror"] = str(Path(config.mirror).expanduser().absolute())
        write_whole(self.config, json.dumps(settings, indent=2) + "\n")

    def read_address(self) -> str | None:
        """Return the address that the last syncer listened on, if any."""
        try:
            return self.address.read_text(encoding="utf-8").strip() or None
        except OSError, ValueError:
            return None

    def read_possible_learners(self) -> int | None:
        """Return how many learners can still join before the start, if some have exited permanently."""
        try:
            return int(self.possible_learners.read_text(encoding="utf-8"))
        except OSError, ValueError:
            return None

    def load_status(self) -> status_file.Status:
        """Load the latest status. The result is falsy if no valid status has been written."""
        return status_file.as_status(self.read_status())

    def read_status(self) -> dict[str, Any]:
        """Return the latest status as a dict, which is empty if the status file cannot be read."""
        try:
            return status_file.load_status(self.status)
        except OSError, TypeError, ValueError:
            return {}


def _holder(pid: int | None, host: str | None) -> bytes:
    """Return the content of the lock file."""
    return f"the syncer with pid {pid} on {host}\n".encode()
