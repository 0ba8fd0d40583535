"""Timing utilities: the learner's step counter, the grace window (Eq. 3 of the paper) and moving averages.

By default, the grace window is limited to about 2H steps. A fixed limit must stay above the step time, because learners
that merge one by one learn much more slowly.
"""

import math
from dataclasses import dataclass

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.schedule import Schedule

_WEIGHT_OF_NEWEST = 0.2
_MAX_STEP_FACTOR = 4  # multiple of the average step time; limits the effect of evaluation pauses
_REPORT_EVERY_SECONDS = 0.05
_MIN_PATIENCE_SECONDS = 1.0  # a busy host delays a process for this long, however short its steps are


class Average:
    """An exponential moving average, initialized with the first measurement."""

    def __init__(self) -> None:
        self.value: float | None = None

    def add(self, value: float) -> None:
        """Add a measurement to the average. Negative values are clamped to 0."""
        value = max(value, 0.0)
        self.value = value if self.value is None else self.value + _WEIGHT_OF_NEWEST * (value - self.value)

    def get(self, default: float = 0.0) -> float:
        return default if self.value is None else self.value


class StepTimer:
    """Measures a learner's step time, and limits how often it reports its progress."""

    def __init__(self) -> None:
        self.step_seconds = 0.0  # moving average
        self._stepped_at = self._reported_at = 0.0
        self._has_only_first_step = False

    def begin(self, now: float) -> None:
        """Start timing a step."""
        self._stepped_at = now

    def step(self, now: float) -> None:
        """End the current step and start timing the next."""
        seconds = now - self._stepped_at
        average = self.step_seconds or seconds
        if self._has_only_first_step:
            # The first step may have compiled kernels or started workers, so a shorter second one replaces it.
            average = min(average, seconds)
        self._has_only_first_step = not self.step_seconds
        self.step_seconds = average + _WEIGHT_OF_NEWEST * (min(seconds, _MAX_STEP_FACTOR * average) - average)
        self._stepped_at = now

    def take_report(self, *, force: bool) -> bool:
        """Return whether a report is due for the last step, and if so count it as sent."""
        is_due = force or self._stepped_at - self._reported_at >= _REPORT_EVERY_SECONDS
        if is_due:
            self._reported_at = self._stepped_at
        return is_due


class Pace:
    """Measures round times, and derives the grace window and the number of concurrent rounds from them."""

    def __init__(self, config: SyncerConfig) -> None:
        self._config = config
        self.quorum_seconds = Average()  # from opening to quorum
        self.sync_seconds = Average()  # from closing to applied
        self.round_seconds = Average()  # from opening to merged

    def grace_seconds(self, step_seconds: float, answer_seconds: float, interval_seconds: float) -> float:
        """Return how long a round may wait for stragglers, but at least the time that a learner needs to answer.

        Training is not delayed by a wait of ``gamma * (tau * step - (quorum + sync))`` (Eq. 3 of the paper), where
        ``step_seconds`` is the step time of the learner that determines the global step.

        Without the lower bound, the window would be zero once the latency reaches tau steps, and every merge would
        include only one learner. The upper limit is the run's setting, or by default about two merge intervals.
        """
        limit = self._config.max_grace_seconds
        if limit is None:
            limit = max(2 * interval_seconds + self.quorum_seconds.get(), _MIN_PATIENCE_SECONDS)
        latency_seconds = self.quorum_seconds.get() + self.sync_seconds.get()
        slack_seconds = self._config.overlap_steps * step_seconds - latency_seconds
        return min(max(self._config.grace_fraction * slack_seconds, 0.0, answer_seconds), limit)

    def most_open_rounds(self, step_seconds: float, interval: float, limit: int) -> int:
        """Return the number of concurrent rounds needed to keep up with training, clamped to ``[tau, limit]``.

        The result is large enough for each fragment to be merged once every ``interval`` steps.
        """
        due_every_seconds = step_seconds * interval / self._config.num_fragments
        if self.round_seconds.get() >= limit * due_every_seconds:
            return limit
        rounds = math.ceil(self.round_seconds.get() / due_every_seconds)
        return min(max(rounds, self._config.overlap_steps), limit)


@dataclass
class Clock:
    """A learner's global step counter, which is identical on all ranks."""

    global_step: int = 0
    total_steps: int = 0
    steps_set_back: int = 0
    own_step: int | None = None  # A site counts its own steps too, and no merge advances those. See `SiteSteps`.

    @property
    def counted_step(self) -> int:
        """The step that decides the learner's schedule and its last step."""
        return self.global_step if self.own_step is None else self.own_step

    def step(self) -> None:
        """Count one inner step, without exceeding ``total_steps``."""
        self.global_step = min(self.global_step + 1, self.total_steps)
        if self.own_step is not None:
            self.own_step += 1

    def follow(self, schedule: Schedule) -> None:
        """Move the global step to that of the run, after the learner has paused or trained apart from it."""
        num_steps = max(int(schedule.steps_set_back) - self.steps_set_back, 0)
        self.steps_set_back += num_steps
        self.global_step -= num_steps
        if self.own_step is not None:
            self.own_step = max(self.own_step - num_steps, 0)
        self.advance_to(int(schedule.min_global_step))

    def advance_to(self, outer_step: int) -> None:
        """Advance the global step to ``outer_step``, without moving backwards or exceeding ``total_steps``."""
        self.global_step = max(self.global_step, min(outer_step, self.total_steps))
