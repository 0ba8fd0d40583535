"""Decides whether the updates of a run need damping, and whether its syncer has the time to whiten them.

`RateLevel` gives the learners' rate factor. It is 1 for one learner, for two that train from scratch, and while the
noise in an update is below about 2.5 % of the weights.

`plan_whitening` fits the merges into the syncer's time. First, it makes the frequent early merges rarer, but never more
so than `sync_every` or the links do. Then it splits the matrices into halves or quarters. Finally it lengthens the
interval by up to a third. If that is not enough, the run is neither whitened nor damped.

damper.py applies both decisions, and adds the conditions on the learners.
"""

import math
import statistics
from collections.abc import Collection
from typing import NamedTuple

from hf_diloco.algorithm.matrix_shapes import BLOCK_ROWS
from hf_diloco.algorithm.rules import rule_of
from hf_diloco.core.settings import SyncerConfig

# Each change of the factor costs a message to every learner, so it only takes the powers of this number.
_LEVEL = 2**-0.25
_HYSTERESIS = 0.75  # levels

USABLE_SHARE = 0.75  # of the syncer's time; the rest is left for messages, checkpoints and joining learners
# At a recipe's best rate, whitened merges beat plain ones up to about 1.75 times the interval. At a third of that rate,
# any longer interval costs a little, so a run only begins to whiten well within the limit.
_MAX_STRETCH = 4 / 3
_TOLERATED_EXCESS = 1.3
_BLOCK_COUNTS = (2, 4)  # Smaller blocks can train worse than no whitening.
_FIXED_ROWS = 256  # A plain merge takes about as long as whitening adds with blocks of this many rows.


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

    def factor_for(self, num_learners: float, *, is_from_scratch: bool) -> float:
        """Return the factor for a number of learners, whatever their optimizers and the syncer's time allow."""
        if not self._level:
            return 1.0
        # Such a run is whitened anyway, and two learners then lose more than they gain from a lower rate.
        lowest = 2 / num_learners if is_from_scratch else 1 / math.sqrt(num_learners)
        return max(self._factor, round(min(lowest, 1.0), 3))

    def record(self, index: int, size: float) -> None:
        """Follow the size that a fragment's update would have after a whole interval at the script's own rate."""
        self._wanted_factors[index] = self._rule.rate_factor(size)
        factors = [factor or self._factor for factor in self._wanted_factors]
        wanted = statistics.median(factors)
        level = math.log(wanted, _LEVEL)
        if abs(level - self._level) > _HYSTERESIS:
            self._level = round(level)


class WhiteningPlan(NamedTuple):
    """How a run fits whitening into the syncer's time."""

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
    """Return the numbers of blocks that are worth whitening with, from the best to the fastest."""
    return [1, *(count for count in _BLOCK_COUNTS if width / count >= _FIXED_ROWS)]


class MergeLoad(NamedTuple):
    """What whitened merges demand of a syncer."""

    interval: float  # It can merge each fragment once in this many steps.
    timeout_share: float  # A merge takes this share of the time for which the coordinator may answer no learner.

    def excess(self, max_interval: float) -> float:
        """Return how many times faster the syncer would have to be. It has enough time up to 1."""
        return max(self.interval / max_interval, self.timeout_share)


def merge_load(config: SyncerConfig, times: Collection[MergeTime], block_rows: float, step_seconds: float) -> MergeLoad:
    """Estimate the load of merges whose blocks have ``block_rows`` rows."""
    update_seconds = statistics.median_low(time.update_seconds for time in times)
    merge_seconds = statistics.median_low(time.merge_seconds_with(block_rows) for time in times)
    merges_per_shard = math.ceil(config.num_fragments / config.syncer_shards)
    interval = merges_per_shard * (update_seconds + merge_seconds) / (USABLE_SHARE * step_seconds)
    return MergeLoad(interval, 2 * merge_seconds / config.link_timeout_seconds)


def plan_whitening(
    config: SyncerConfig,
    times: Collection[MergeTime],
    width: float,
    step_seconds: float,
    link_interval: float = 0.0,
    *,
    is_whitening: bool = False,
) -> WhiteningPlan | None:
    """Choose the blocks and the interval, or return None if the syncer is too slow to whiten.

    Args:
        config: The run's settings, with the number of its fragments.
        times: The latest merge of each fragment that has had one.
        width: The shorter side of a typical matrix.
        step_seconds: The run's step time.
        link_interval: The shortest interval that the links allow.
        is_whitening: Whether the run whitens now. It then tolerates more, so that it does not switch back and forth.
    """
    if width <= BLOCK_ROWS:  # Whitening then costs no more than the orthogonalization that it replaces.
        return WhiteningPlan(1, min_interval=0.0)
    usual_interval = max(config.sync_every, link_interval)
    for num_blocks in block_counts(width):
        load = merge_load(config, times, width / num_blocks, step_seconds)
        if load.excess(usual_interval) <= 1:
            return WhiteningPlan(num_blocks, load.interval)
    max_interval = max(_MAX_STRETCH * config.sync_every, link_interval)
    if load.excess(max_interval) <= (_TOLERATED_EXCESS if is_whitening else 1):
        return WhiteningPlan(num_blocks, load.interval)
    return None
