"""Writes the coordinator's checkpoints in a background thread."""

import contextlib
import logging
import math
import queue
import shutil
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.messages import WeightsId
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.storage.checkpoint_schedule import (
    CHECKPOINT_BYTES_PER_PARAMETER,
    PAUSE_PER_WRITE,
    allows_long_journal,
    checkpoint_pause_seconds,
    free_bytes_for_long_journal,
    max_journal_bytes,
)
from hf_diloco.storage.evaluated import keep_evaluated
from hf_diloco.storage.files import NotWrittenError, free_bytes
from hf_diloco.storage.fragment_files import INCOMING, RemoteFragment
from hf_diloco.storage.global_model.initialization import InitialModel
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.journal import Journal
from hf_diloco.storage.retention import Retention, make_room
from hf_diloco.storage.rollback import is_hourly_due, keep_as_fallback, release_fallback
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import Facts, save_run

logger = logging.getLogger(__name__)

_WARN_EVERY_SECONDS = 30.0
_RETRY_SECONDS = 10.0
# Learners evaluate at about the same time, so their checkpoints may follow each other until this much pause is owed.
_MAX_OWED_PAUSE_SECONDS = 300.0

Remote = Callable[[], Mapping[int, RemoteFragment]]  # waits for the checkpoints of the other shards


class Saver:
    """Writes checkpoints in the background, one at a time. Must only be used from the event loop thread.

    ``rebuild`` is called with each new checkpoint, for each of the evaluated weights that it was written for.
    """

    def __init__(
        self,
        run_directory: RunDirectory,
        run_spec: RunSpec,
        state: GlobalState,
        initial_model: InitialModel,
        journal: Journal,
        rebuild: Callable[[Path, WeightsId], None],
        earlier: Path | None = None,
    ) -> None:
        self._rebuild = rebuild
        self.directory = run_directory
        self._run_spec = run_spec
        self._state = state
        self._initial_model = initial_model
        self._journal = journal
        self._earlier = earlier
        self._results: queue.SimpleQueue[Path | Exception] = queue.SimpleQueue()
        self._last_step = 0  # the recipe's step of the last checkpoint that was started
        self._began_at = 0.0
        # The checkpoints of these steps precede spikes of the loss, and are not deleted.
        self.spike_steps: tuple[int, ...] = ()
        self.evaluated: tuple[WeightsId, ...] = ()  # The catalog wants these, so their checkpoints stay too.
        self._thread: threading.Thread | None = None
        self.next_evaluated_at = -math.inf  # frequent evaluations must not keep the disk busy
        self.is_evaluated = False  # the last checkpoint that was started
        self.due_at = time.monotonic() + run_spec.config.checkpoint_every_seconds
        self._earliest_due_at = self.due_at
        self._max_journal_bytes = self._choose_max_journal_bytes()

    @property
    def is_writing(self) -> bool:
        """Whether a checkpoint is being written or its result has not been collected."""
        return self._thread is not None

    @property
    def is_hourly_due(self) -> bool:
        """Whether the next checkpoint should be kept for the rollback window."""
        return is_hourly_due(self.directory, self._run_spec.config.rollback_window_seconds)

    def is_due(self, now: float, scale: StepScale, *, shards_have_room: bool = True) -> bool:
        """Return whether a checkpoint is due, based on elapsed time, ``save_every`` or journal size.

        All shards begin their journals together, so the journal is short unless the other shards have room too.
        """
        short_bytes = max_journal_bytes(self._state.num_owned_parameters)
        max_bytes = self._max_journal_bytes if shards_have_room else short_bytes
        return (
            now >= self.due_at
            or (self._journal.lacks_buffers and now >= self._earliest_due_at)
            or self._has_passed_save_every(scale)
            or self._journal.size_bytes > max_bytes
        )

    def _choose_max_journal_bytes(self) -> float:
        num_parameters = self._state.num_owned_parameters
        has_room = free_bytes(self.directory.path) >= free_bytes_for_long_journal(num_parameters)
        return max_journal_bytes(num_parameters, is_long=has_room and allows_long_journal(self._run_spec.config))

    def _has_passed_save_every(self, scale: StepScale) -> bool:
        every = self._run_spec.config.save_every
        if every is None:
            return False
        outer_step = min(max(version.outer_step for version in self._state.versions), self._run_spec.last_step)
        return scale.step(outer_step) // every > self._last_step // every

    def begin(self, facts: Facts, remote: Remote = dict, *, is_hourly: bool = False) -> None:
        """Start writing a checkpoint in the background. The previous one must have finished."""
        assert self._thread is None
        self._last_step = facts.scale.step(facts.outer_step)
        self._began_at = time.monotonic()
        self.is_evaluated = bool(facts.written_for)
        self._journal.begin(facts.outer_step)
        self._thread = threading.Thread(
            target=self._work, args=(facts, remote, is_hourly), name="hf-diloco checkpoint", daemon=True
        )
        self._thread.start()

    def result(self, *, wait: bool = False) -> Path | None:
        """Return the path of the finished background checkpoint, if any. If it failed, schedule a retry and raise."""
        if self._thread is None:
            return None
        while wait and self._thread.is_alive():
            self._thread.join(_WARN_EVERY_SECONDS)
            if self._thread.is_alive():
                logger.warning("[syncer] Waiting for a checkpoint in %s.", self.directory.checkpoints)
        try:
            result = self._results.get_nowait()
        except queue.Empty:
            return None
        self._thread.join()
        self._thread = None
        config, now = self._run_spec.config, time.monotonic()
        write_seconds = now - self._began_at
        if self.is_evaluated and not isinstance(result, Exception):
            paused_until = max(self.next_evaluated_at + write_seconds, now - _MAX_OWED_PAUSE_SECONDS)
            self.next_evaluated_at = paused_until + PAUSE_PER_WRITE * write_seconds
        self._max_journal_bytes = self._choose_max_journal_bytes()
        self._earliest_due_at = now + checkpoint_pause_seconds(config, write_seconds)
        if isinstance(result, Exception):
            self.due_at = min(now + max(_RETRY_SECONDS, write_seconds), self._earliest_due_at)
            raise result
        self.due_at = now + checkpoint_pause_seconds(config, write_seconds, self._state.num_owned_parameters)
        self._earlier = result
        return result

    def write_now(self, facts: Facts, remote: Remote = dict) -> Path:
        """Write a checkpoint synchronously. Raise ``NotWrittenError`` if that fails."""
        with contextlib.suppress(DiLoCoError):  # this checkpoint supersedes the one in progress
            self.result(wait=True)
        self._earlier = self._write(facts, remote)
        return self._earlier

    def _work(self, facts: Facts, remote: Remote, is_hourly: bool) -> None:
        try:
            self._results.put(self._write(facts, remote, is_hourly))
        except DiLoCoError as error:
            self._results.put(error)

    def _write(self, facts: Facts, remote: Remote, is_hourly: bool = False) -> Path:
        directory = self.directory.checkpoints
        num_owned = self._state.num_owned_parameters
        checkpoint_bytes = CHECKPOINT_BYTES_PER_PARAMETER * self._run_spec.layout.num_parameters
        config = self._run_spec.config
        retention = Retention(self.directory, config, facts.outer_step, facts.scale, self.spike_steps, is_hourly)
        try:
            retention.before_write()
            # The new checkpoint replaces one of the same step, which may hold a best model.
            spared = keep_evaluated(self.directory, self.evaluated)
            if self._state.remote and self._earlier is not None:
                keep_as_fallback(self.directory, self._earlier)
            if self._earlier is not None:
                make_room(self.directory, self._earlier, num_owned, checkpoint_bytes, spared)
            path = save_run(
                directory, self._run_spec, self._state, self._initial_model, facts, earlier=self._earlier, remote=remote
            )
            shutil.rmtree(self.directory.path / INCOMING, ignore_errors=True)
            for weights in facts.written_for:
                self._rebuild(path, weights)
            spared = keep_evaluated(self.directory, self.evaluated)
            retention.after_write(num_owned, spared)
            release_fallback(self.directory, path)
            # The fragments of the other shards arrive before the next checkpoint starts.
            make_room(self.directory, path, num_owned, checkpoint_bytes if self._state.remote else 0, spared)
        except DiLoCoError:
            raise
        except Exception as error:  # a failed checkpoint must not end the run
            raise NotWrittenError(f"The checkpoint could not be written: {error!r}") from error
        return path
