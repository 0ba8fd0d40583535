"""Measures how long a run has taken and on how many machines, over all of its launches.

The measurement is stored in ``clock.json``, which the mirror has too, and which a rollback leaves alone. It holds a
wall-clock time, so the next syncer can count the outage, and the file only changes when the run starts, grows or stops.
"""

import logging
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from hf_diloco.storage.files import write_whole
from hf_diloco.storage.status_file import LearnerStatus, Status

logger = logging.getLogger(__name__)


class _Reading(msgspec.Struct, kw_only=True):
    seconds: float = 0.0
    stopped_seconds: float = 0.0
    saving_seconds: float = 0.0
    peak_learners: int = 0
    is_running: bool = False
    unix_time: float | None = None


class RunClock:
    """Runs from the first learner until the model is written, except while the whole run is stopped.

    Args:
        path: The file in which to store the measurement.

    Attributes:
        peak_learners: The largest number of learners that were connected at once.
        saving_seconds: The part of the time in which the syncer wrote the model, and no learner was connected.
        stopped_seconds: The time from each stop of the whole run until a learner joined again.
    """

    def __init__(self, path: Path) -> None:
        self.peak_learners = 0
        self.saving_seconds = 0.0
        self.stopped_seconds = 0.0
        self._path = path
        self._is_saving = False
        self._seconds = 0.0
        # This is set while the clock runs.
        self._read_at: float | None = None
        # This is set if an earlier syncer has stopped the clock.
        self._stopped_at: float | None = None
        self._has_stopped = False

    def resume(self, previous: Status, now: float) -> None:
        """Continue the stored measurement. If its file is missing or damaged, the ``previous`` status serves."""
        try:
            stored = msgspec.json.decode(self._path.read_bytes(), type=_Reading)
        except OSError, msgspec.DecodeError:
            stored = _Reading(
                seconds=previous.run_seconds or 0.0,
                saving_seconds=previous.saving_seconds,
                peak_learners=previous.peak_learners,
            )
        self._seconds = stored.seconds
        self.stopped_seconds = stored.stopped_seconds
        self.saving_seconds = stored.saving_seconds
        self.peak_learners = stored.peak_learners
        if stored.unix_time is None:
            return
        stored_at = now - max(time.time() - stored.unix_time, 0.0)
        if stored.is_running:
            self._read_at = stored_at
        else:
            self._stopped_at = stored_at

    def start(self, now: float) -> None:
        """Record that a learner has joined in order to train."""
        if self._read_at is not None or self._has_stopped:
            return
        self._read_at = now
        if self._stopped_at is not None:
            self.stopped_seconds += now - self._stopped_at
        self._store(is_running=True)

    def begin_saving(self) -> None:
        """Record that the training is over, and the syncer writes the model."""
        self._is_saving = True

    def stop(self, now: float, *, is_outage: bool = False) -> None:
        """Record that the model is written. In an outage, the learners train on, so the next syncer counts the gap."""
        self.read(now, ())
        if self._read_at is not None:
            self._store(is_running=is_outage)
        self._read_at, self._has_stopped = None, True

    def read(self, now: float, learners: Sequence[LearnerStatus]) -> float | None:
        """Return the run's time in seconds, or ``None`` if it has not begun.

        It is at least the time that any learner has trained, which covers a branch and a learner that missed a stop.
        """
        if self._read_at is not None:
            trained_seconds = max((row.training_seconds or 0.0 for row in learners), default=0.0)
            self._seconds = max(self._seconds + now - self._read_at, trained_seconds)
            num_connected = sum(row.is_connected for row in learners)
            if self._is_saving and not num_connected:
                self.saving_seconds += now - self._read_at
            self._read_at = now
            if num_connected > self.peak_learners:
                self.peak_learners = num_connected
                self._store(is_running=True)
        return round(self._seconds, 3) or None

    def _store(self, *, is_running: bool) -> None:
        reading = _Reading(
            seconds=self._seconds,
            stopped_seconds=self.stopped_seconds,
            saving_seconds=self.saving_seconds,
            peak_learners=self.peak_learners,
            is_running=is_running,
            unix_time=time.time(),
        )
        try:
            write_whole(self._path, msgspec.json.encode(reading).decode() + "\n")
        except OSError as error:
            logger.info("[syncer] %s cannot be written: %s", self._path, error)
