"""Decides whether the updates of a run need damping, and whether its syncer has the time to whiten them.

`RateLevel` gives the learners' rate factor. It is 1 for one learner, and while the noise in an update is below about
2.5 % of the weights.

`plan_whitening` fits the merges into the syncer's time. First, it makes the frequent early merges rarer, but never more
so than `sync_every` or the links do. Then it splits the matrices into halves or quarters. If these do not fit either,
the run is not damped.

damper.py applies both decisions, and adds the conditions on the learners.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection
from typing import NamedTuple

from hf_diloco.algorithm.rules import rule_of
from hf_diloco.core.settings import SyncerConfig

# Each change of the factor costs a message to every learner, so it only takes the powers of this number.
_LEVEL = 2**-0.25
_HYSTERESIS = 0.75  # levels

USABLE_SHARE = 0.75  # of the syncer's time; the rest is left for messages, checkpoints and joining learners
_TOLERATED_EXCESS = 1.5
_BLOCK_COUNTS = (2, 4)  # Smaller blocks can train worse than no damping.
_FIXED_ROWS = 256  # An undamped merge takes about as long as whitening adds with blocks of this many rows.


class MergeMeasures(NamedTuple):
    """What a shard has measured in a merge."""

    size: float | None = None  # This is `Rule.size`, or None if the merge took no step of the default rule.
    merge_seconds: float = 0.0
    update_seconds: float = 0.0  # Checking and adding the updates took this long.


def is_damped(rate_factor: float) -> bool:
    """Return whether a factor is far enough below 1 for a merge to make up for it."""
    return _level_of(rate_factor) > 0


def _level_of(rate_factor: float) -> int:
    return round(math.log(rate_factor, _LEVEL))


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
        if abs(level - self._level) > _HYSTERESIS:
            self._level = round(level)


class WhiteningPlan(NamedTuple):
    """How a run fits damping into the syncer's time."""

    num_blocks: int  # A typical matrix is split into this many.
    min_interval: float  # Merges that are more frequent would queue up.


class MergeTime(NamedTuple):
    """The time of one merge, from which follows that of a merge with other blocks."""

    update_seconds: float
    merge_seconds: float
    block_rows: float = 0  # This is 0 without whitening.

    def merge_seconds_with(self, block_rows: float) -> float:
        return self.merge_seconds * (_FIXED_ROWS + block_rows) / (_FIXED_ROWS + self.block_rows)


def block_counts(width: float) -> list[int]:
    """Return the numbers of blocks that are worth damping with, from the best to the fastest."""
    return [1, *(count for count in _BLOCK_COUNTS if width / count >= _FIXED_ROWS)]


def plan_whitening(
    config: SyncerConfig,
    times: Collection[MergeTime],
    width: float,
    step_seconds: float,
    link_interval: float = 0.0,
    *,
    is_damping: bool = False,
) -> WhiteningPlan | None:
    """Choose the blocks and the interval, or return None if the syncer is too slow to damp.

    Args:
        config: The run's settings, with the number of its fragments.
        times: The latest merge of each fragment that has had one.
        width: The shorter side of a typical matrix.
        step_seconds: The run's step time.
        link_interval: The shortest interval that the links allow.
        is_damping: Whether the run damps now. It then tolerates more, so that it does not switch back and forth.
    """
    max_interval = max(config.sync_every, link_interval)
    update_seconds = statistics.median_low(time.update_seconds for time in times)
    merges_per_shard = math.ceil(config.num_fragments / config.syncer_shards)
    for num_blocks in block_counts(width):
        merge_seconds = statistics.median_low(time.merge_seconds_with(width / num_blocks) for time in times)
        interval = merges_per_shard * (update_seconds + merge_seconds) / (USABLE_SHARE * step_seconds)
        # The coordinator answers no learner during a merge.
        excess = max(interval / max_interval, 2 * merge_seconds / config.link_timeout_seconds)
        if excess <= 1:
            return WhiteningPlan(num_blocks, interval)
    return WhiteningPlan(num_blocks, max_interval) if is_damping and excess <= _TOLERATED_EXCESS else None
