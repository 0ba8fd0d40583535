"""Divides the batch of a recipe among the learners that are working. algorithm/batch_scaling.py has the equations."""

import math
from dataclasses import dataclass, field

from hf_diloco.algorithm.batch_scaling import Contributor, Scaling, batch_growth, divide_batch, scaling_for
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.pace import StepTimer
from hf_diloco.protocol.recipe_batch import RecipeBatch
from hf_diloco.protocol.schedule import Schedule, StepSpec
from hf_diloco.protocol.syncer.membership.member_states import Activity, Connection, Instruction
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.progress.throughput import CombinedWork

# Step times vary with the length of the examples, so only a larger change of a learner's speed divides the batch again.
_SPEED_TOLERANCE = 0.2
# G changes by at most this factor per step, which is about as fast as a learner that joins warms up.
_MAX_CHANGE_PER_STEP = 1.07
# After this many equal steps, a moving average no longer depends on the earlier ones.
_MAX_AVERAGED_STEPS = 256


@dataclass
class _Learner:
    spec: StepSpec
    held_share: float
    wanted_share: float
    num_steps: int = 0
    # Its clock counts shares instead of seconds, so it averages them exactly as the learner averages its step times.
    share_timer: StepTimer = field(default_factory=StepTimer)


class Recipe:
    """Chooses each learner's share of its script's batch, and follows the growth G that remains. Performs no I/O.

    Args:
        config: The run's settings.
        members: The run's learners.
        batch: The batch of the recipe.

    Attributes:
        growth: The current G.
    """

    def __init__(self, config: SyncerConfig, members: Members, batch: RecipeBatch) -> None:
        self._config = config
        self._members = members
        self._recipe_learners = config.recipe_learners
        self._batch = batch
        self._declared: dict[int, StepSpec] = {}
        self._with_whole_batches: set[int] = set()  # This outlasts a connection.
        self.growth = self._target_growth = 1.0
        self._learners: dict[int, _Learner] = {}
        self._planned_speeds: dict[int, float] = {}
        self._num_settled = 0
        self._is_corrected = False  # G was computed for a step that a learner does not take.
        self._reviewed_step: int | None = None
        # This is the largest number of learners that were connected at once. A resumed run begins with its fleet.
        self._fleet_size = len(members.fleet)

    def set_batch(self, batch: RecipeBatch) -> None:
        """Replace the batch of the recipe, which is divided again at the next global step."""
        self._is_corrected |= batch.examples_per_count != self._batch.examples_per_count
        self._batch = batch
        self._planned_speeds = {}
        for who, learner in self._learners.items():
            learner.spec = self._sized(self._declared[who])

    def _sized(self, spec: StepSpec) -> StepSpec:
        num_examples = self._batch.examples_of(spec, self._recipe_learners)
        return spec._replace(num_examples=num_examples, num_parts=spec.num_divisible_parts)

    def join(self, learner_id: int, spec: StepSpec, held: Schedule | None) -> None:
        """Register a connection. ``held`` is the schedule of a process that was connected before."""
        self._declared[learner_id] = spec
        self._record_division(learner_id, spec)
        spec = self._sized(spec)
        share = held.batch_share if held and spec.is_divisible else 1.0
        learner = self._learners[learner_id] = _Learner(spec, share, share)
        self._fleet_size = max(self._fleet_size, len(self._learners))
        self._planned_speeds = {}
        growth = held.batch_growth if held else self._plan_first_step(learner_id, learner)
        if self._reviewed_step is None:
            self.growth = self._target_growth = growth

    def _record_division(self, learner_id: int, spec: StepSpec) -> None:
        """Correct G at once if a learner that has kept its device batch is restarted to divide it."""
        if spec.divides_batch is False:
            self._with_whole_batches.add(learner_id)
        elif spec.divides_batch and learner_id in self._with_whole_batches:
            self._with_whole_batches.remove(learner_id)
            self._is_corrected = True

    def _plan_first_step(self, learner_id: int, learner: _Learner) -> float:
        """Give a new process the share that it has if it is as fast as the others, and return the initial G."""
        num_expected = self._config.expected_learners if self._reviewed_step is None else 1
        # Learners that lost their machines together tend to return together. A share that is too small costs a few
        # short steps, whereas a whole step would keep this learner out of the others' first merges.
        num_remaining = sum(member.connection is not Connection.LEFT for member in self._members.fleet)
        fleet = self._equally_fast(learner_id, max(num_expected, min(self._fleet_size, num_remaining)))
        learner.wanted_share = divide_batch(self._batch.size, fleet)[0] / learner.spec.num_parts
        # A rate that is too high would do harm, so G does not count on their return.
        expected = self._equally_fast(learner_id, num_expected)
        return _rounded(batch_growth(self._batch.size, expected, divide_batch(self._batch.size, expected)))

    def _equally_fast(self, learner_id: int, min_learners: int) -> list[Contributor]:
        """Return a learner, the other connected ones, and as many more like it as ``min_learners`` requires."""
        own = self._learners[learner_id].spec
        others = [other.spec for who, other in self._learners.items() if who != learner_id]
        missing = [own] * (min_learners - len(self._learners))
        return [_contributor(spec, 1.0) for spec in (own, *others, *missing)]

    def forget(self, learner_id: int) -> None:
        """Forget a learner that has disconnected."""
        self._learners.pop(learner_id, None)
        self._declared.pop(learner_id, None)

    def acknowledge(self, learner_id: int, schedule: Schedule) -> None:
        """Record the share that a learner now trains."""
        learner = self._learners[learner_id]
        learner.held_share = schedule.batch_share if learner.spec.is_divisible else 1.0
        units = learner.spec.units_around(schedule.batch_share)
        self._members[learner_id].step_spread = units.largest / units.smallest

    def observe(self, learner_id: int, spec: StepSpec) -> None:
        """Record the step that a learner has found its loop to take."""
        self._declared[learner_id] = spec
        self._record_division(learner_id, spec)
        learner, spec = self._learners[learner_id], self._sized(spec)
        if spec.num_parts != learner.spec.num_parts or spec.num_slices != learner.spec.num_slices:
            self._is_corrected |= spec.num_slices != learner.spec.num_slices
            self._learners[learner_id] = _Learner(spec, 1.0, 1.0)
            self._planned_speeds = {}
        if spec.num_examples != learner.spec.num_examples:
            self._is_corrected = True
            self._planned_speeds = {}
        learner.spec = spec

    def count_per_step(self, learner_id: int) -> float:
        """Return the examples that a learner counts for an average step, or 0 if it is not connected."""
        learner = self._learners.get(learner_id)
        return learner.held_share * learner.spec.num_examples / self._batch.examples_per_count if learner else 0.0

    def record_steps(self, learner_id: int, num_steps: int) -> None:
        """Record that a learner's process has taken ``num_steps`` in all, the new ones with its present share."""
        learner = self._learners[learner_id]
        num_new = num_steps - learner.num_steps if learner.num_steps else min(num_steps, 2)
        learner.num_steps = num_steps
        for _ in range(min(num_new, _MAX_AVERAGED_STEPS)):
            learner.share_timer.begin(0.0)
            learner.share_timer.step(learner.held_share)

    def step_time_factor(self, learner_id: int) -> float:
        """Return a learner's present step time relative to the average that it reports, which lags behind its share."""
        learner = self._learners.get(learner_id)
        if learner is None or not learner.share_timer.step_seconds:
            return 1.0
        return learner.held_share / learner.share_timer.step_seconds

    def review(self, outer_step: int) -> None:
        """Follow the learners and their speeds, once per global step, and at once after a correction."""
        if outer_step == self._reviewed_step and not self._is_corrected:
            return
        is_reconnecting = self._members.awaits_reports
        if is_reconnecting or not (speeds := self._relative_speeds()):
            return
        # The first steps give only a rough speed, whose error would otherwise stay within the tolerance for good.
        num_settled = sum(self._members[who].throughput.is_settled for who in speeds)
        if self._has_changed(speeds) or num_settled != self._num_settled:
            self._plan(speeds)
            self._num_settled = num_settled
        num_steps = 1 if self._reviewed_step is None else outer_step - self._reviewed_step
        self._reviewed_step = outer_step
        change = math.log(self._target_growth / self.growth)
        max_change = num_steps * math.log(_MAX_CHANGE_PER_STEP)
        if abs(change) <= max_change or self._is_corrected:
            self.growth = self._target_growth
            self._is_corrected = False
        else:
            self.growth *= math.exp(math.copysign(max_change, change))

    def adapt(self, learner_id: int, schedule: Schedule) -> Schedule:
        """Return a learner's schedule with its share of the batch and the scaling of its optimizer."""
        learner = self._learners[learner_id]
        scaling = scaling_for(self.growth) if learner.spec.is_scalable else Scaling()
        return schedule._replace(
            rate_factor=schedule.rate_factor * scaling.rate_factor,
            decay_factor=schedule.decay_factor * scaling.decay_factor,
            momentum_power=scaling.momentum_power,
            batch_share=learner.wanted_share,
            batch_growth=self.growth,
            keeps_batch=float(self._batch.fails_on_parts),
            recipe_batch=float(self._batch.size),
            step_examples=float(learner.spec.num_examples),
            examples_per_count=float(self._batch.examples_per_count),
        )

    def _relative_speeds(self) -> dict[int, float]:
        """Return each learner's share of the combined speed. One that is taking its first step counts as average.

        A step has a fixed cost, so a learner with a small part trains fewer examples per second than it could. The
        learners are therefore compared at the parts that they would have if they were equally fast.
        """
        training = [*self._members.working, *filter(_is_in_first_step, self._members.connected())]
        known = [member for member in training if member.learner_id in self._learners]
        if not known:
            return {}
        equals = [_contributor(self._learners[member.learner_id].spec, 1.0) for member in known]
        speeds = {}
        for member, equal, count in zip(known, equals, divide_batch(self._batch.size, equals), strict=True):
            speeds[member.learner_id] = self._examples_per_second(member, count * equal.part_size)
        rates = CombinedWork.of(speeds).rates
        total = sum(rates.values())
        return {who: rate / total for who, rate in rates.items()}

    def _examples_per_second(self, member: Member, step_examples: float) -> float:
        """Return a learner's speed in the unit of the batch, because its examples may be longer than the others'."""
        if not member.steps:
            return 0.0
        speed = member.throughput.examples_per_second_with(step_examples / self._batch.examples_per_count)
        return speed or self.count_per_step(member.learner_id) / member.step_seconds

    def _has_changed(self, speeds: dict[int, float]) -> bool:
        planned = self._planned_speeds
        if speeds.keys() != planned.keys():
            return True
        return not all(math.isclose(speeds[who], planned[who], rel_tol=_SPEED_TOLERANCE) for who in speeds)

    def _plan(self, speeds: dict[int, float]) -> None:
        self._planned_speeds = speeds
        contributors = [_contributor(self._learners[who].spec, speed) for who, speed in speeds.items()]
        counts = divide_batch(self._batch.size, contributors)
        for who, count in zip(speeds, counts, strict=True):
            self._learners[who].wanted_share = count / self._learners[who].spec.num_parts
        self._target_growth = _rounded(batch_growth(self._batch.size, contributors, counts))


def _contributor(spec: StepSpec, speed: float) -> Contributor:
    return Contributor(speed, spec.num_examples / spec.num_parts, spec.num_parts, spec.num_slices)


def _is_in_first_step(member: Member) -> bool:
    is_training = member.instruction is Instruction.TRAIN and member.activity is Activity.ACTIVE
    return is_training and member.can_help and not member.steps


def _rounded(growth: float) -> float:
    """Keep three digits, so that learners which match the recipe train with exactly its values."""
    return float(f"{growth:.3g}")
