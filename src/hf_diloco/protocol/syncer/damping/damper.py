"""Decides whether the merges of a run are whitened, and whether its learners are damped, which lowers their rate.

A run of several learners is whitened if it trains from scratch, or while it is damped. Both need these:

- Its settings, model and optimizer can gain from whitening (`may_whiten`). Only the default merge rule whitens, and an
  explicit outer setting turns `damping` off.
- The syncer has the time for it (`plan_whitening` in control.py).

Damping also needs these:

- Its matrices are wider than a block of the orthogonalization.
- Its updates are noisy enough (`RateLevel` in control.py).
- Every connected learner can lower its rate (protocol/damping_obstacle.py lists why one may not).

algorithm/rules/default.py has the equations.
"""

import math
import statistics
from collections.abc import Collection
from dataclasses import dataclass

from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.matrix_shapes import BLOCK_ROWS, typical_width
from hf_diloco.algorithm.rules import rule_of
from hf_diloco.algorithm.weighting import update_weight
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.messages import Hello, Update
from hf_diloco.protocol.schedule import TrainingSpec
from hf_diloco.protocol.syncer.damping.control import (
    MergeMeasures,
    MergeTime,
    RateLevel,
    WhiteningPlan,
    block_counts,
    is_damped,
    merge_load,
    plan_whitening,
)
from hf_diloco.protocol.syncer.membership.member_states import Connection
from hf_diloco.protocol.syncer.membership.members import Member, Members

# The threshold of damping suits this many learners. From scratch, a larger fleet gains from a lower rate at less noise.
_USUAL_NUM_LEARNERS = 4


@dataclass
class _Fragment:
    """Describes the latest merge of a fragment."""

    outer_step: int
    size_correction: float = 0.0  # This converts its size to that of a whole interval at the script's own rate.
    block_rows: float = 0  # of the model that a simulated one stands for, or 0 without whitening
    time: MergeTime | None = None


def _wants_damping(config: SyncerConfig) -> bool:
    return rule_of(config).damps and config.damping != "off"


def may_whiten(config: SyncerConfig, training: TrainingSpec | None, *, has_adapter: bool) -> bool:
    """Return whether a run's settings, model and optimizer can gain from whitening.

    Adapters have little to whiten. The updates of Muon are nearly white already, so whitening only lengthens them,
    which harms a run at its best rate.
    """
    return _wants_damping(config) and not has_adapter and not (training and training.uses_muon)


def llama_width(num_parameters: int) -> float:
    """Estimate the width of a Llama with this many parameters."""
    return 2048 * math.pow(num_parameters / 1e9, 1 / 3)


def real_width(hello: Hello) -> float:
    """Return the width of a learner's model, or that of a Llama of the size that it stands for in a simulation."""
    width = typical_width(shape for _, shape in hello.shapes)
    return max(width, llama_width(hello.stands_for))


def _mean_factor(updates: Collection[Update]) -> float:
    """Return the rate factor of a merged update, with the weights that its parts have in it."""
    weights = [update_weight(update.tokens, update.steps, is_diverged=False) for update in updates]
    total = math.fsum(weight * update.rate_factor for weight, update in zip(weights, updates, strict=True))
    return total / math.fsum(weights)


class Damper:
    """Follows the merges of a run that is at ``outer_step``, and whose latest merge had ``rate_factor``.

    Attributes:
        merged_factor: The rate factor of the latest merge, from which a restarted syncer continues.
        is_from_scratch: Whether the run began with untrained weights.
    """

    def __init__(
        self,
        config: SyncerConfig,
        members: Members,
        outer_step: int,
        rate_factor: float = 1.0,
        *,
        is_from_scratch: bool = False,
    ) -> None:
        self.is_from_scratch = is_from_scratch
        self.merged_factor = rate_factor
        self._config = config
        self._members = members
        self._level = RateLevel(config, rate_factor)
        self._plan: WhiteningPlan | None = None  # This is None if the syncer is too slow to whiten.
        self._fragments = [_Fragment(outer_step) for _ in range(config.num_fragments)]
        self._usual_interval = float(config.sync_every)
        self._excess = 0.0  # of whole matrices at the usual interval
        self._may_whiten = False
        self._width = 1
        self._real_width = 1.0
        # This limits the outer step, whatever factor a learner claims.
        self._min_factor = rule_of(config).rate_factor(math.inf) if _wants_damping(config) else 1.0
        # Every report asks for the factor, so these two are only updated when a learner changes or a merge ends.
        self._may_gain = True
        self._learner_obstacle: DampingObstacle | None = None

    def introduce(self, member: Member, hello: Hello) -> None:
        """Take note of the model and the optimizer of a learner that joins."""
        self._width = typical_width(shape for _, shape in hello.shapes)
        self._real_width = real_width(hello)
        self._may_whiten = may_whiten(self._config, hello.training, has_adapter=bool(hello.adapters))
        if not any(fragment.time for fragment in self._fragments):
            self._plan = WhiteningPlan(block_counts(self._real_width)[-1], min_interval=0.0)
        # In narrow matrices, whitening cannot make up for a lower rate. Such a run misses nothing, and has no obstacle.
        member.may_damp = self._may_whiten and self._width > BLOCK_ROWS
        member.has_scalable_optimizer = hello.step.is_scalable
        member.damping_obstacle = hello.damping_obstacle
        self._review_learners()

    def record_obstacle(self, member: Member, obstacle: DampingObstacle | None) -> None:
        """Record what a learner reports about its steps."""
        if obstacle is not member.damping_obstacle:
            member.damping_obstacle = obstacle
            self._review_learners()

    def _review_learners(self) -> None:
        if connected := self._members.connected():
            self._may_gain = all(member.may_damp for member in connected)
            self._learner_obstacle = next(filter(None, map(_obstacle_of, connected)), None)

    @property
    def _wanted_factor(self) -> float:
        if not self._may_gain:
            return 1.0
        return self._level.factor_for(self._members.work.num_equals, is_from_scratch=self.is_from_scratch)

    def _always_whitens(self, num_learners: int) -> bool:
        return self.is_from_scratch and self._may_whiten and num_learners > 1

    @property
    def _is_always_whitened(self) -> bool:
        return self._always_whitens(self._members.work.num_learners)

    @property
    def _is_whitening(self) -> bool:
        return self._plan is not None and (self._is_always_whitened or is_damped(self.rate_factor))

    @property
    def obstacle(self) -> DampingObstacle | None:
        """Why the run cannot be whitened or damped now, if it needs that."""
        if self._is_always_whitened and self._plan is None:
            return DampingObstacle.BUSY_SYNCER
        if not is_damped(self._wanted_factor):
            return None
        return self._learner_obstacle or (None if self._plan else DampingObstacle.BUSY_SYNCER)

    @property
    def rate_factor(self) -> float:
        """The factor by which the learners should multiply their learning rate now."""
        return self._wanted_factor if self._plan and self._learner_obstacle is None else 1.0

    @property
    def missing_speedup(self) -> float | None:
        """How many times faster the syncer would have to be to whiten whole matrices, if it falls short now."""
        has_whole_matrices = self._plan is not None and self._plan.num_blocks == 1
        is_short = not has_whole_matrices or self.min_interval > self._usual_interval
        is_wanted = self._is_always_whitened or (is_damped(self._wanted_factor) and self._learner_obstacle is None)
        return self._excess if is_wanted and is_short and self._excess > 1 else None

    @property
    def min_interval(self) -> float:
        """The lower limit of the merge interval, in steps, that leaves the syncer the time to whiten."""
        return self._plan.min_interval if self._plan and self._is_whitening else 0.0

    def begin_merge(
        self, index: int, updates: Collection[Update], outer_step: int, interval: float, num_learners: int
    ) -> Damping | None:
        """Return the choices for a merge of fragment ``index``, or None if it is not whitened.

        ``num_learners`` is the M of its outer step, which also counts learners that have just finished.
        """
        fragment = self._fragments[index]
        num_steps = max(outer_step - fragment.outer_step, 0)
        fragment.outer_step = outer_step
        fragment.block_rows = 0
        # The model of a diverged learner is averaged in, and takes no part in the outer step.
        increments = [update for update in updates if update.diverged_at is None]
        if not increments:
            return None
        factor = max(_mean_factor(increments), self._min_factor)
        # Like a random walk, an update grows with the square root of its steps.
        fragment.size_correction = math.sqrt(interval / num_steps) / factor if num_steps else 0.0
        if self.is_from_scratch:
            fragment.size_correction *= num_learners / _USUAL_NUM_LEARNERS
        self.merged_factor = round(factor, 3) if is_damped(factor) else 1.0
        if not is_damped(factor) and not (self._plan and self._always_whitens(num_learners)):
            return None
        has_deadline = any(member.connection is Connection.LEAVING for member in self._members.values())
        num_blocks = self._plan.num_blocks if self._plan and not has_deadline else block_counts(self._real_width)[-1]
        fragment.block_rows = self._real_width / num_blocks
        mean_rate = statistics.fmean((update.min_rate + update.max_rate) / 2 for update in increments)
        rate_share = round(min(mean_rate, 1.0), 3)
        return Damping(self.merged_factor, math.ceil(self._width / num_blocks), self.is_from_scratch, rate_share)

    def end_merge(self, index: int, measures: MergeMeasures, step_seconds: float, link_interval: float) -> None:
        """Adapt the rate factor, the blocks and the interval to a merge that is complete."""
        self._review_learners()
        if measures.size is None:
            return
        # The first plan was made without measurements, so it has no claim to stay.
        is_whitening = self._is_whitening and any(one.time for one in self._fragments)
        fragment = self._fragments[index]
        fragment.time = MergeTime(measures.update_seconds, measures.merge_seconds, fragment.block_rows)
        times = [one.time for one in self._fragments if one.time]
        self._plan = plan_whitening(
            self._config, times, self._real_width, step_seconds, link_interval, is_whitening=is_whitening
        )
        self._usual_interval = max(self._config.sync_every, link_interval)
        self._excess = merge_load(self._config, times, self._real_width, step_seconds).excess(self._usual_interval)
        if fragment.size_correction:
            self._level.record(index, measures.size * fragment.size_correction)


def _obstacle_of(member: Member) -> DampingObstacle | None:
    return member.damping_obstacle if member.has_scalable_optimizer else DampingObstacle.OPTIMIZER
