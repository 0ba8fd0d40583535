"""Measures how long a run has taken and on how many machines, over all of its launches."""

from __future__ import annotations

from collections.abc import Sequence

from hf_diloco.storage.status_file import LearnerStatus


class RunClock:
    """Runs from the first learner of each launch until the model is written.

    Args:
        earlier_seconds: The time in the last status of the previous syncer.
        peak_learners: The largest number of learners that were connected at once, according to that status.
        saving_seconds: The part of that time in which the syncer wrote the model, and no learner was connected.
    """

    def __init__(self, earlier_seconds: float | None, peak_learners: int = 0, saving_seconds: float = 0.0) -> None:
        self.peak_learners = peak_learners
        self.saving_seconds = saving_seconds
        self._is_saving = False
        self._seconds = earlier_seconds or 0.0
        self._read_at: float | None = None  # while it runs
        self._has_stopped = False

    def start(self, now: float) -> None:
        """Record that a learner has joined in order to train."""
        if self._read_at is None and not self._has_stopped:
            self._read_at = now

    def begin_saving(self) -> None:
        """Record that the training is over, and the syncer writes the model."""
        self._is_saving = True

    def stop(self, now: float) -> None:
        """Record that the model is written."""
        self.read(now, ())
        self._read_at, self._has_stopped = None, True

    def read(self, now: float, learners: Sequence[LearnerStatus]) -> float | None:
        """Return the run's time in seconds, or ``None`` if it has not begun.

        It is at least the time that any learner has trained. That covers the outages of the syncer, and a run that has
        no previous status because it was restored or branched.
        """
        if self._read_at is not None:
            trained_seconds = max((row.training_seconds or 0.0 for row in learners), default=0.0)
            self._seconds = max(self._seconds + now - self._read_at, trained_seconds)
            num_connected = sum(row.is_connected for row in learners)
            self.peak_learners = max(self.peak_learners, num_connected)
            if self._is_saving and not num_connected:
                self.saving_seconds += now - self._read_at
            self._read_at = now
        return round(self._seconds, 3) or None
