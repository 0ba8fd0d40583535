"""Runs the uploads to the mirror in a background thread, so that neither a slow link nor an outage delays a merge."""

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.checkpoint import checkpoint_paths, read_meta
from hf_diloco.storage.fragment_files import is_complete
from hf_diloco.storage.mirror.ownership import MirrorTakenError
from hf_diloco.storage.mirror.store import open_mirror
from hf_diloco.storage.mirror.upload import Uploader
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import Status
from hf_diloco.storage.tape import Tape
from hf_diloco.storage.tape_parts import whole_bytes

logger = logging.getLogger(__name__)

_RETRY_SECONDS = 60.0
_WARN_EVERY_SECONDS = 3600.0
_STALLED_SECONDS = 3600.0  # for one request; a fragment of 3 GiB takes that long at 7 Mbit/s
_LOG_EVERY_SECONDS = 30.0
_POLL_SECONDS = 0.1
_INTERRUPTED = "The upload was interrupted."


class Mirror:
    """Schedules the uploads of a run. Does nothing if ``config.mirror`` is unset. For the event loop thread only."""

    def __init__(self, config: SyncerConfig, directory: RunDirectory) -> None:
        self._directory = directory
        self._every_seconds = config.mirror_every_seconds
        self._url = config.mirror or ""
        self._warnings: deque[str] = deque()  # from the uploader's thread
        self._uploader: Uploader | None = None
        if self._url:
            self._uploader = Uploader(open_mirror(directory, self._url), directory, self._warnings.append)
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None  # of the last job
        self._has_given_up = False  # on the last upload, whose thread may still be running
        self._is_model_due = False
        self._is_requested = False
        self._due_at = 0.0 if config.mirror else math.inf
        self._quiet_until: dict[str, float] = {}  # by the subject of a warning
        self._started_at = time.time()
        self._num_requests = 0
        self._progressed_at = 0.0  # when that number last changed, or the job began
        if self._url.startswith("hf://") and not self._url.startswith("hf://buckets/"):
            self._warnings.append(
                f"The mirror {self._url} is a Hub repository, which keeps every checkpoint in its history. Use a "
                "bucket (hf://buckets/...) instead."
            )

    @property
    def is_uploading(self) -> bool:
        """Whether a job was in progress at the last :meth:`poll`."""
        return self._thread is not None

    def announce(self) -> None:
        """Start to check that the mirror is still this directory's, and to publish the syncer's address."""
        if self._uploader is not None:
            self._start(self._uploader.announce, is_upload=False)

    def reserve(self, now: float) -> bool:
        """Return whether an upload is due. If so, the caller writes a checkpoint and passes it to :meth:`upload`."""
        is_due = now >= self._due_at or (self._is_requested and self._due_at < math.inf)
        if self._thread is not None or not is_due:
            return False
        self._is_requested = False
        self._due_at = now + min(_RETRY_SECONDS, self._every_seconds)  # in case the checkpoint fails
        return True

    def upload(self, checkpoint: Path, *, is_finished: bool = False) -> None:
        """Start to upload a checkpoint and the tape as it is now, unless a shard's fragments are missing."""
        assert self._uploader is not None
        if is_complete(checkpoint, meta := read_meta(checkpoint)):
            copy = (checkpoint, meta["facts"]["outer_step"], whole_bytes(self._directory.tape))
            self._start(partial(self._uploader.upload, *copy, is_finished=is_finished), is_upload=True)
        else:
            self._error = DiLoCoError("A syncer shard's fragments are missing.")

    def request_upload(self) -> None:
        """Make the next upload due as soon as any upload in progress has ended."""
        self._is_requested = True

    def request_model_upload(self) -> None:
        """Have :meth:`poll` upload the final checkpoint and the exported model, after any upload in progress."""
        self._is_model_due = True

    def _start(self, job: Callable[[], object], *, is_upload: bool) -> None:
        def work() -> None:
            began_at = time.monotonic()
            try:
                job()
            except Exception as error:  # any failure must reach the status
                self._error = error
                retry_at = time.monotonic() + min(_RETRY_SECONDS, self._every_seconds)
                self._due_at = math.inf if isinstance(error, MirrorTakenError) else retry_at
            else:
                self._error = None
                if is_upload:  # learners need the link too, so uploads take at most half of the time
                    self._due_at = began_at + max(self._every_seconds, 2 * (time.monotonic() - began_at))

        self._progressed_at = time.monotonic()
        self._thread = threading.Thread(target=work, name="hf-diloco mirror", daemon=True)
        self._thread.start()

    def poll(self, tape: Tape) -> None:
        """Collect the result of the last job, and warn about each kind of problem at most once an hour."""
        if self._uploader is None:
            return
        if self._thread is not None and self._thread.is_alive():
            self._check_progress(self._uploader.store.num_requests)
        else:
            self._thread = None
        while self._warnings:
            self._warn(tape, self._warnings.popleft())
        error = self._error
        if isinstance(error, MirrorTakenError):
            self._warn(tape, f"Mirroring has stopped. {error}", subject="taken")
        elif error is not None:
            owner = self._uploader.owner
            has_copy = self._uploader.newest is not None or (owner is not None and owner.copied_at is not None)
            risk = "" if has_copy else ", and none has succeeded yet"
            text = f"The upload to the mirror failed{risk}. Training continues, and it is retried. {error}"
            self._warn(tape, text, subject="failed")
        if self._is_model_due and self._thread is None:
            self._is_model_due = False
            self.upload(checkpoint_paths(self._directory.checkpoints)[-1], is_finished=True)

    def _check_progress(self, num_requests: int) -> None:
        if num_requests != self._num_requests:
            self._num_requests, self._progressed_at = num_requests, time.monotonic()
        elif time.monotonic() - self._progressed_at > _STALLED_SECONDS:
            self._progressed_at = time.monotonic()
            self._warnings.append(
                f"A request to the mirror {self._url} has been running for over an hour, so the mirror is not up to "
                "date. Check the store and the link to it."
            )

    def _warn(self, tape: Tape, text: str, *, subject: str | None = None) -> None:
        now = time.monotonic()
        self._quiet_until = {name: until for name, until in self._quiet_until.items() if until > now}
        if (subject := subject or text) not in self._quiet_until:
            self._quiet_until[subject] = now + _WARN_EVERY_SECONDS
            tape.warn(text)

    def report_missing_run(self, learner_id: int, tape: Tape) -> str:
        """Warn that a running learner belongs to a run that was not found in the mirror, and return the warning."""
        text = (
            f"Learner {learner_id} is training a run that is neither in {self._directory.path} nor in the mirror "
            f"{self._url}. It keeps training, but is not merged. If the mirror is not mounted or is mistyped, "
            "correct that and restart the syncer with an empty --run-dir. If that run is lost, restart the syncer "
            "with --mirror '', so that its learners save a checkpoint and exit."
        )
        self._warn(tape, text)
        return text

    def finish(self, *, is_finished: bool, gives_up: Callable[[], bool] = lambda: False) -> str | None:
        """Upload the last checkpoint before the syncer exits. Return a warning if there was a problem."""
        checkpoints = checkpoint_paths(self._directory.checkpoints)
        if self._uploader is None or not checkpoints:
            return None
        reason: object = _INTERRUPTED
        # An upload in progress completes first. If a scheduler's kill follows soon, a new one would not be in time.
        if self._wait(gives_up):
            self.upload(checkpoints[-1], is_finished=is_finished)
            if self._wait(gives_up):
                reason = self._error
        if reason is None:
            return " ".join(dict.fromkeys(self._warnings)) or None
        lacking = "the last checkpoint or the model" if is_finished else "the last checkpoint"
        return f"The mirror lacks {lacking}, so keep {self._directory.path}. {reason}"

    def _wait(self, gives_up: Callable[[], bool]) -> bool:
        log_at = time.monotonic() + _LOG_EVERY_SECONDS
        while self._thread is not None and self._thread.is_alive():
            if gives_up():
                self._has_given_up = True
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
        if self._has_given_up:
            status.mirror_error = _INTERRUPTED
        if self._uploader is None:
            return
        copied_at = self._started_at  # the age is always set, so that an alert on it also fires without any copy
        if (newest := self._uploader.newest) is not None:
            status.mirror_step, copied_at = newest.outer_step, newest.time
        elif (owner := self._uploader.owner) is not None:
            copied_at = owner.copied_at or owner.since
        status.mirror_age_seconds = round(max(time.time() - copied_at, 0.0), 1)
