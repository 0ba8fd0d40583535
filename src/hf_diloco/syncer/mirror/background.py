"""Runs the uploads to the mirror in a background thread, so that neither a slow link nor an outage delays a merge."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import DiLoCoError
from hf_diloco.syncer.disk.checkpoint import checkpoints_by_step, read_meta
from hf_diloco.syncer.disk.rollback import is_complete
from hf_diloco.syncer.disk.run_directory import RunDirectory
from hf_diloco.syncer.disk.status_file import Status
from hf_diloco.syncer.disk.tape import Tape, whole_bytes
from hf_diloco.syncer.mirror.restore import open_mirror
from hf_diloco.syncer.mirror.upload import MirrorTakenError, Uploader

logger = logging.getLogger(__name__)

_RETRY_SECONDS = 60.0
_WARN_EVERY_SECONDS = 3600.0
_LOG_EVERY_SECONDS = 30.0
_POLL_SECONDS = 0.1


class Mirror:
    """Schedules the uploads of a run. Does nothing if ``config.mirror`` is unset. For the event loop thread only."""

    def __init__(self, config: SyncerConfig, directory: RunDirectory) -> None:
        self._directory = directory
        self._every_seconds = config.mirror_every_seconds
        self._uploader = Uploader(open_mirror(directory, config.mirror), directory) if config.mirror else None
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None  # of the last job
        self._due_at = 0.0 if config.mirror else math.inf
        self._warn_at = 0.0

    def announce(self) -> None:
        """Start to check that the mirror is still this directory's, and to publish the syncer's address."""
        if self._uploader is not None:
            self._start(self._uploader.announce, is_upload=False)

    def reserve(self, now: float) -> bool:
        """Return whether an upload is due. If so, the caller writes a checkpoint and passes it to :meth:`upload`."""
        if self._thread is not None or now < self._due_at:
            return False
        self._due_at = now + min(_RETRY_SECONDS, self._every_seconds)  # in case the checkpoint fails
        return True

    def upload(self, checkpoint: Path, *, is_finished: bool = False) -> None:
        """Start to upload a checkpoint and the tape as it is now, unless a shard's fragments are missing."""
        assert self._uploader is not None
        if is_complete(checkpoint, meta := read_meta(checkpoint)):
            copy = (checkpoint, meta["facts"]["outer_step"], whole_bytes(self._directory.tape))
            self._start(partial(self._uploader.upload, *copy, is_finished=is_finished), is_upload=True)

    def _start(self, job: Callable[[], object], *, is_upload: bool) -> None:
        def work() -> None:
            began_at = time.monotonic()
            try:
                job()
            except (DiLoCoError, OSError) as error:
                self._error = error
                retry_at = time.monotonic() + min(_RETRY_SECONDS, self._every_seconds)
                self._due_at = math.inf if isinstance(error, MirrorTakenError) else retry_at
            else:
                self._error = None
                if is_upload:  # learners need the link too, so uploads take at most half of the time
                    self._due_at = began_at + max(self._every_seconds, 2 * (time.monotonic() - began_at))

        self._thread = threading.Thread(target=work, name="hf-diloco mirror", daemon=True)
        self._thread.start()

    def poll(self, tape: Tape) -> None:
        """Collect the result of the last job, and warn about a failure at most once an hour."""
        if self._thread is None or self._thread.is_alive():
            return
        self._thread = None
        if isinstance(self._error, MirrorTakenError):
            tape.warn(f"Mirroring has stopped. {self._error}")
        elif self._error is not None and time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + _WARN_EVERY_SECONDS
            tape.warn(f"The upload to the mirror failed. Training continues, and it is retried. {self._error}")

    def finish(self, *, is_finished: bool, gives_up: Callable[[], bool] = lambda: False) -> str | None:
        """Upload the last checkpoint before the syncer exits. Return a warning if the mirror does not have it."""
        checkpoints = list(checkpoints_by_step(self._directory.checkpoints).values())
        if self._uploader is None or not checkpoints:
            return None
        self._uploader.cancelled.set()
        reason: object = "The upload was interrupted."
        if self._wait(gives_up):
            self._uploader.cancelled.clear()
            self._error = DiLoCoError("A syncer shard's fragments are missing.")
            self.upload(checkpoints[-1], is_finished=is_finished)
            if self._wait(gives_up):
                reason = self._error
        if reason is None:
            return None
        return f"The mirror lacks the last checkpoint, so keep {self._directory.path}. {reason}"

    def _wait(self, gives_up: Callable[[], bool]) -> bool:
        log_at = time.monotonic() + _LOG_EVERY_SECONDS
        while self._thread is not None and self._thread.is_alive():
            if gives_up():
                return False
            self._thread.join(_POLL_SECONDS)
            if time.monotonic() >= log_at:
                log_at += _LOG_EVERY_SECONDS
                logger.warning("[syncer] Waiting for the upload to the mirror.")
        self._thread = None
        return True

    def describe(self, status: Status) -> None:
        """Add the state of the mirror to a status."""
        status.mirror_error = None if self._error is None else str(self._error)
        if self._uploader is not None and (newest := self._uploader.newest) is not None:
            status.mirror_step = newest.outer_step
            status.mirror_age_seconds = round(max(time.time() - newest.time, 0.0), 1)
