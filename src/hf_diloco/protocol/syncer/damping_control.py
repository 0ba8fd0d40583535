"""Chooses the learners' rate factor from the size of their updates, and the blocks that the syncer has time to whiten.

The merge rule gives the factor for a size. damper.py applies these decisions to the learners and the merges of a run.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass
from typing import NamedTuple

from hf_diloco.algorithm.rules import rule_of
from hf_diloco.core.settings import SyncerConfig

# Each change of the factor costs a message to every learner, so it only takes the powers of this number.
_LEVEL = 2**-0.25
_HYSTERESIS = 0.75  # levels
_USABLE_SHARE = 0.5  # of the syncer's spare time
COST_RATIO = 4  # A damped merge with small blocks takes about this many times as long as an undamped one.


class MergeMeasures(NamedTuple):
    """What a shard has measured in a merge."""

    size: float | None = None  # This is ‖Δ‖ / ‖Θ‖, or None if the merge took no step of the default rule.
    merge_seconds: float = 0.0
    update_seconds: float = 0.0  # Checking and adding the updates took this long.


def is_damped(rate_factor: float) -> bool:
    """Return whether a factor is far enough below 1 for a merge to make up for it."""
    return _level_of(rate_factor) > 0


def _level_of(rate_factor: float) -> int:
    return round(math.log(rate_factor, _LEVEL))


def merge_budget_seconds(config: SyncerConfig, interval: float, step_seconds: float, update_seconds: float) -> float:
    """Return how long a merge may take without lengthening the interval, if adding its updates takes a given time."""
    period_seconds = interval * step_seconds * config.syncer_shards / config.num_fragments
    # A merge delays its own result, and the coordinator answers no learner meanwhile.
    max_delay_seconds = min(config.overlap_steps * step_seconds, config.link_timeout_seconds)
    return _USABLE_SHARE * min(period_seconds - update_seconds, max_delay_seconds)


class RateLevel:
    """The rate factor that suits the size of the updates, starting from ``rate_factor``."""

    def __init__(self, config: SyncerConfig, rate_factor: float) -> None:
        self._rule = rule_of(config)
        self._level = _level_of(rate_factor)
        self._wanted_factors: list[float | None] = [None] * config.num_fragments

    @property
    def _factor(self) -> float:
        return round(math.pow(_LEVEL, self._level), 3)

    def factor_for(self, num_learners: float) -> float:
        """Return the factor for a number of learners, whatever their optimizers and the syncer's time allow."""
        return max(self._factor, round(1 / math.sqrt(num_learners), 3)) if self._level else 1.0

    def record(self, index: int, size: float) -> None:
        """Follow the size that a fragment's update would have after a whole interval at the script's own rate."""
        self._wanted_factors[index] = self._rule.rate_factor(size)
        factors = [factor or self._factor for factor in self._wanted_factors]
        wanted = statistics.median(factors)
        level = math.log(wanted, _LEVEL)
        may_begin = self._level > 0 or wanted < self._rule.first_rate_factor
        if may_begin and abs(level - self._level) > _HYSTERESIS:
            self._level = round(level)


@dataclass
class _LatestMerge:
    num_blocks: int | None = None  # A typical matrix was split into this many. It is None without damping.
    measures: MergeMeasures | None = None
    pace: tuple[float, float] = (0.0, 0.0)  # the interval, and the seconds of a step
    has_time: bool | None = None  # for damping; None until a merge was measured


class WhiteningTime:
    """Fits whitening into the syncer's spare time.

    Attributes:
        has_time: Whether the syncer can afford damping.
        max_blocks: The number of the smallest blocks in a typical matrix.
    """

    def __init__(self, config: SyncerConfig) -> None:
        self.has_time = True
        self.max_blocks = 1
        self._config = config
        self._latest = [_LatestMerge() for _ in range(config.num_fragments)]

    def begin_undamped(self, index: int, pace: tuple[float, float]) -> None:
        """Record that a fragment is merged without whitening, given the interval and the seconds of a step."""
        self._latest[index].pace = pace
        self._latest[index].num_blocks = None

    def begin_damped(self, index: int, pace: tuple[float, float], *, has_deadline: bool) -> int:
        """Return the number of blocks into which a fragment's next merge splits a typical matrix."""
        latest = self._latest[index]
        latest.pace = pace
        latest.num_blocks = self.max_blocks if has_deadline else self._num_blocks(latest)
        return latest.num_blocks

    def record(self, index: int, measures: MergeMeasures) -> None:
        """Follow the duration of a fragment's merge."""
        latest = self._latest[index]
        if measures.size is None:
            latest.measures = None
            return
        latest.measures = measures
        latest.has_time = self._leaves_time(latest, measures)
        self.has_time = statistics.median_high(one.has_time for one in self._latest if one.has_time is not None)

    def _leaves_time(self, latest: _LatestMerge, measures: MergeMeasures) -> bool:
        """Return whether the syncer can afford damping, judging by a merge that has just ended."""
        budget = merge_budget_seconds(self._config, *latest.pace, measures.update_seconds)
        if latest.num_blocks is None:
            return COST_RATIO * measures.merge_seconds <= budget
        # It ends only if the smallest blocks exceed all the spare time, so that it does not switch back and forth.
        return latest.num_blocks < self.max_blocks or measures.merge_seconds <= budget / _USABLE_SHARE

    def _num_blocks(self, latest: _LatestMerge) -> int:
        """Return the number of blocks for a typical matrix, given how long the fragment's previous merge took."""
        if latest.measures is None:
            return self.max_blocks
        budget = merge_budget_seconds(self._config, *latest.pace, latest.measures.update_seconds)
        # A part of each merge does not depend on the blocks, so it takes a few merges to reach the best number.
        whole_seconds = (latest.num_blocks or self.max_blocks) * latest.measures.merge_seconds
        if whole_seconds >= self.max_blocks * budget:
            return self.max_blocks
        return max(math.ceil(whole_seconds / budget), 1)
