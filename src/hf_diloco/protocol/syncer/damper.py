"""Chooses the learners' rate factor from the size of their updates, and the blocks that the syncer has time to whiten.

The equations are in algorithm/rules/default.py.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass
from typing import NamedTuple

from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.matrix_shapes import BLOCK_ROWS, typical_width
from hf_diloco.algorithm.rules import rule_of
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Hello
from hf_diloco.protocol.syncer.member_states import Connection
from hf_diloco.protocol.syncer.members import Member, Members

# Each change of the factor costs a message to every learner, so it only takes the powers of this number.
_LEVEL = 2**-0.25
_HYSTERESIS = 0.75  # levels
# Damping begins only at this level, which is a size of 0.057. A run whose updates stay smaller, as in most fine-tuning,
# is limited by the length of its steps, and would only lose from a lower rate.
_FIRST_LEVEL = 3
_USABLE_SHARE = 0.5  # of the syncer's spare time
COST_RATIO = 4  # A damped merge with small blocks takes about this many times as long as an undamped one.


class MergeMeasures(NamedTuple):
    """What a shard has measured in a merge."""

    size: float | None = None  # This is ‖Δ‖ / ‖Θ‖, or None if the merge took no step of the default rule.
    merge_seconds: float = 0.0
    update_seconds: float = 0.0  # Checking and adding the updates took this long.


@dataclass
class _Fragment:
    # These two count from the fragment's previous merge.
    num_steps: int = 0
    sum_of_factors: float = 0.0
    # These describe its latest merge.
    size_correction: float = 0.0  # This converts its size to that of a whole interval at the script's own rate.
    num_blocks: int | None = None  # A typical matrix was split into this many. It is None without damping.
    measures: MergeMeasures | None = None
    pace: tuple[float, float] = (0.0, 0.0)  # the interval, and the seconds of a step
    has_time: bool = True  # for damping
    wanted_factor: float | None = None


def may_damp(config: SyncerConfig, width: int, *, has_adapter: bool, uses_muon: bool) -> bool:
    """Return whether a run's settings, model and optimizer allow damping.

    Adapters and narrow matrices have little to whiten, and the updates of Muon are white already.
    """
    is_wanted = rule_of(config).damps and config.damping != "off"
    return is_wanted and not (has_adapter or uses_muon) and width > BLOCK_ROWS


def llama_width(num_parameters: int) -> float:
    """Estimate the width of a Llama with this many parameters."""
    return 2048 * math.pow(num_parameters / 1e9, 1 / 3)


def real_width(hello: Hello) -> float:
    """Return the width of a learner's model, or that of a Llama of the size that it stands for in a simulation."""
    width = typical_width(shape for _, shape in hello.shapes)
    return max(width, llama_width(hello.stands_for))


def merge_budget_seconds(config: SyncerConfig, interval: float, step_seconds: float, update_seconds: float) -> float:
    """Return how long a merge may take without lengthening the interval, if adding its updates takes a given time."""
    period_seconds = interval * step_seconds * config.syncer_shards / config.num_fragments
    # A merge delays its own result, and the coordinator answers no learner meanwhile.
    max_delay_seconds = min(config.overlap_steps * step_seconds, config.link_timeout_seconds)
    return _USABLE_SHARE * min(period_seconds - update_seconds, max_delay_seconds)


class Damper:
    """Follows the merges of a run that is at ``outer_step``, and whose latest merge had ``rate_factor``.

    Attributes:
        merged_factor: The rate factor of the latest merge. A restarted syncer assumes that the learners have kept it.
    """

    def __init__(self, config: SyncerConfig, members: Members, outer_step: int, rate_factor: float = 1.0) -> None:
        self.merged_factor = rate_factor
        self._config = config
        self._members = members
        self._counted_until = outer_step
        self._level = round(math.log(rate_factor, _LEVEL))
        self._fragments = [_Fragment() for _ in range(config.num_fragments)]
        self._has_time = True
        self._width = self._max_blocks = 1

    def introduce(self, member: Member, hello: Hello) -> None:
        """Take note of the model and the optimizer of a learner that joins."""
        self._width = typical_width(shape for _, shape in hello.shapes)
        self._max_blocks = math.ceil(real_width(hello) / BLOCK_ROWS)
        uses_muon = bool(hello.training and hello.training.uses_muon)
        is_allowed = may_damp(self._config, self._width, has_adapter=bool(hello.adapters), uses_muon=uses_muon)
        member.may_damp = is_allowed and hello.step.is_scalable  # Other optimizers may not follow the learning rate.
        if not member.may_damp:
            self._level = 0

    @property
    def _wanted_factor(self) -> float:
        """The rate factor that suits the size of the updates, whatever the learners and the time allow."""
        return round(math.pow(_LEVEL, self._level), 3)

    @property
    def rate_factor(self) -> float:
        """The factor by which the learners should multiply their learning rate now."""
        if not (self._level and self._has_time):
            return 1.0
        return max(self._wanted_factor, round(1 / math.sqrt(self._members.work.num_learners), 3))

    def begin_merge(self, index: int, outer_step: int, interval: float, step_seconds: float) -> Damping | None:
        """Return the choices for a merge of fragment ``index``, or None if its learners trained at their own rate."""
        self._count_steps(outer_step)
        fragment = self._fragments[index]
        num_steps = fragment.num_steps
        mean_factor = fragment.sum_of_factors / num_steps if num_steps else self.rate_factor
        fragment.num_steps, fragment.sum_of_factors = 0, 0.0
        # Like a random walk, an update grows with the square root of its steps.
        fragment.size_correction = math.sqrt(interval / num_steps) / mean_factor if num_steps else 0.0
        fragment.pace = interval, step_seconds
        if round(math.log(mean_factor, _LEVEL)) == 0:
            self.merged_factor = 1.0
            fragment.num_blocks = None
            return None
        self.merged_factor = round(mean_factor, 3)
        has_deadline = any(member.connection is Connection.LEAVING for member in self._members.values())
        fragment.num_blocks = self._max_blocks if has_deadline else self._num_blocks(fragment)
        return Damping(self.merged_factor, math.ceil(self._width / fragment.num_blocks))

    def end_merge(self, index: int, outer_step: int, measures: MergeMeasures) -> None:
        """Adapt the rate factor to a merge that is complete."""
        fragment = self._fragments[index]
        fragment.measures = None if measures.size is None else measures
        if not self._suits_learners() or measures.size is None or not fragment.size_correction:
            return
        self._count_steps(outer_step)
        fragment.wanted_factor = rule_of(self._config).rate_factor(measures.size * fragment.size_correction)
        factors = [one.wanted_factor or self._wanted_factor for one in self._fragments]
        level = math.log(statistics.median(factors), _LEVEL)
        if abs(level - self._level) > (_HYSTERESIS if self._level else _FIRST_LEVEL):
            self._level = round(level)
        fragment.has_time = self._leaves_time(fragment, measures)
        self._has_time = statistics.median_high(one.has_time for one in self._fragments)

    def _suits_learners(self) -> bool:
        connected = self._members.connected()
        return bool(connected) and all(member.may_damp for member in connected)

    def _count_steps(self, outer_step: int) -> None:
        num_steps, factor = max(outer_step - self._counted_until, 0), self.rate_factor
        self._counted_until = outer_step
        for fragment in self._fragments:
            fragment.num_steps += num_steps
            fragment.sum_of_factors += num_steps * factor

    def _leaves_time(self, fragment: _Fragment, measures: MergeMeasures) -> bool:
        """Return whether the syncer can afford damping, judging by a merge that has just ended."""
        budget = merge_budget_seconds(self._config, *fragment.pace, measures.update_seconds)
        if fragment.num_blocks is None:
            return COST_RATIO * measures.merge_seconds <= budget
        # It ends only if the smallest blocks exceed all the spare time, so that it does not switch back and forth.
        return fragment.num_blocks < self._max_blocks or measures.merge_seconds <= budget / _USABLE_SHARE

    def _num_blocks(self, fragment: _Fragment) -> int:
        """Return the number of blocks for a typical matrix, given how long the fragment's previous merge took."""
        if fragment.measures is None:
            return self._max_blocks
        budget = merge_budget_seconds(self._config, *fragment.pace, fragment.measures.update_seconds)
        # A part of each merge does not depend on the blocks, so it takes a few merges to reach the best number.
        whole_seconds = (fragment.num_blocks or self._max_blocks) * fragment.measures.merge_seconds
        if whole_seconds >= self._max_blocks * budget:
            return self._max_blocks
        return max(math.ceil(whole_seconds / budget), 1)
