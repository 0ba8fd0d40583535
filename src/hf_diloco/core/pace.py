"""How fast things go: the learner's clock, the grace window (paper Eq. 3) and the averages that feed it."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from hf_diloco._deprecated import moved_attributes
from hf_diloco.core.settings import SyncerConfig

MOST_OPEN_ROUNDS = int(SyncerConfig.max_open_rounds)  # the default
_WEIGHT_OF_NEWEST = 0.2


def grace_seconds(
    *,
    step_seconds: float,
    quorum_seconds: float,
    sync_seconds: float,
    overlap_steps: int,
    grace_fraction: float,
    max_grace_seconds: float,
) -> float:
    """How long a round may wait for stragglers without delaying anybody (paper Eq. 3).

    ``gamma * (tau * step - (quorum + sync))``, within 0 and ``max_grace_seconds``.

    Args:
        step_seconds: inner step of the learner that sets the pace (xi_step).
        quorum_seconds: from the opening of a round to its quorum (xi_quorum).
        sync_seconds: from its closing to the merged value being applied (xi_sync).
        overlap_steps: inner steps that a merge may take (tau).
        grace_fraction: share of the slack that may be used (gamma).
        max_grace_seconds: upper bound.
    """
    slack_seconds = overlap_steps * step_seconds - (quorum_seconds + sync_seconds)
    return min(max(grace_fraction * slack_seconds, 0.0), max_grace_seconds)


class Average:
    """Exponential moving average that starts at its first value."""

    def __init__(self) -> None:
        self.value: float | None = None

    def add(self, value: float) -> None:
        """Take one measurement in; negative ones (a clock set back) count as 0."""
        value = max(value, 0.0)
        self.value = value if self.value is None else self.value + _WEIGHT_OF_NEWEST * (value - self.value)

    def get(self, default: float = 0.0) -> float:
        return default if self.value is None else self.value


class Pace:
    """What the run has measured of itself, and the two decisions that follow from it."""

    def __init__(self, config: SyncerConfig) -> None:
        self._config = config
        self.quorum_seconds = Average()  # from opening to quorum
        self.sync_seconds = Average()  # from closing to applied
        self.round_seconds = Average()  # from opening to merged

    def grace_seconds(self, *, step_seconds: float, slowest_seconds: float) -> float:
        """Eq. 3 with a floor.

        Without the floor the slack is negative as soon as a return trip takes tau steps, and everybody merges alone.

        Args:
            step_seconds: inner step of the learner that sets the pace.
            slowest_seconds: the floor: the longest inner step plus return trip among those who may still answer.
        """
        by_eq_3 = grace_seconds(
            step_seconds=step_seconds,
            quorum_seconds=self.quorum_seconds.get(),
            sync_seconds=self.sync_seconds.get(),
            overlap_steps=self._config.overlap_steps,
            grace_fraction=self._config.grace_fraction,
            max_grace_seconds=self._config.max_grace_seconds,
        )
        return min(max(by_eq_3, slowest_seconds), self._config.max_grace_seconds)

    def most_open_rounds(self, step_seconds: float, interval: float, limit: int = MOST_OPEN_ROUNDS) -> int:
        """As many as fragments fall due while one round lasts, at least tau; fewer would stretch H.

        Args:
            step_seconds: inner step of the learner that sets the pace.
            interval: steps between two merges of one fragment, as they are due now.
            limit: upper bound from flow control.
        """
        due_every_seconds = step_seconds * interval / self._config.num_fragments
        if self.round_seconds.get() >= limit * due_every_seconds:
            return limit
        rounds = math.ceil(self.round_seconds.get() / due_every_seconds)
        return min(max(rounds, self._config.overlap_steps), limit)


@dataclass
class Clock:
    """g of a learner; all its ranks move it alike."""

    global_step: int = 0
    total_steps: int = 0

    def step(self) -> None:
        """An inner step is done; who joins at the end makes one more."""
        self.global_step = min(self.global_step + 1, self.total_steps)

    def keep_up(self, outer_step: int) -> None:
        """The model holds a version of this outer step, or the syncer's clock says it on a new link."""
        self.global_step = max(self.global_step, min(outer_step, self.total_steps))


if not TYPE_CHECKING:
    __getattr__ = moved_attributes(__name__)
