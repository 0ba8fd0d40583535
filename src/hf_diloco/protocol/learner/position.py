"""A learner's clock: its position in a run, whether that counts steps, tokens, epochs or the steps of a recipe.

:class:`Position` converts each unit into the steps of the script. Two modules say what a learner does with the result:
``script_steps`` for a count that can be set, as Trainer's can, and ``step_budget`` for the count of a loop.
"""

import math
from collections.abc import Callable

from hf_diloco.protocol.data_records import DataPlan, DataSpec
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.messages import Welcome
from hf_diloco.protocol.pace import Clock
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, Schedule

# The schedule goes back if the lost work exceeds both of these. Otherwise it pauses.
_MAX_PAUSE_SHARE = 0.02
_MAX_PAUSE_STEPS = 48
TOLERATED_STEPS = 3  # between a script's own count and the run's step


class Position:
    """Says how far the run is, where the script's scheduler belongs, and whether a step is left. All ranks agree."""

    def __init__(self, clock: Clock, schedule: Callable[[], Schedule]) -> None:
        self.unit = Unit.STEPS
        self.length = 0  # in that unit, except that epochs are counted in positions of the data
        self.num_script_steps = 0  # that the script takes on its own, if it has declared them
        self.num_scheduled_steps = 0  # that its scheduler is built for, if that is known
        self.phases = (0, 0)  # the steps of its warm-up and final decay, or 0 for a phase that is a share of the run
        self.num_by_hand = 1  # See `StepSpec`. A loop updates this while it counts its first batches.
        self.num_read = 0  # positions that the whole run has read, according to this learner's leases
        self._clock = clock
        self._schedule = schedule
        self._step_by_data = 0
        self._num_skipped = 0

    def begin(self, welcome: Welcome) -> None:
        """Adopt the length of the run."""
        self._clock.total_steps = welcome.total_steps
        if self._clock.own_step is None:
            self._clock.own_step = welcome.own_step
        if welcome.total_tokens:
            self.unit, self.length = Unit.TOKENS, welcome.total_tokens
        elif welcome.recipe_steps:
            self.unit, self.length = Unit.RECIPE_STEPS, welcome.recipe_steps
        elif not self.is_by_epochs:
            self.length = welcome.total_steps

    def begin_data(self, plan: DataPlan, own: DataSpec) -> None:
        """Record that the learner reads the run's data in the batches of ``own``."""
        self._plan, self._own = plan, own
        if plan.spec.num_epochs is not None:
            self.unit, self.length = Unit.EPOCHS, plan.spec.limit

    @property
    def schedule(self) -> Schedule:
        """The run's schedule as of the current step."""
        return self._schedule()

    @property
    def is_by_epochs(self) -> bool:
        """Whether the length of the run is set in epochs of distributed data. Such a run ends with its data."""
        return self.unit is Unit.EPOCHS

    @property
    def has_fixed_steps(self) -> bool:
        """Whether the number of global steps is known in advance. Otherwise, it depends on the learners' work."""
        return self.unit is Unit.STEPS

    @property
    def has_script_length(self) -> bool:
        """Whether the run's length is in the steps or epochs that a script counts. No script counts tokens."""
        return self.unit is not Unit.TOKENS

    @property
    def counts_recipe_steps(self) -> bool:
        """Whether the learners share the examples of the script's steps."""
        return self.unit is Unit.RECIPE_STEPS

    @property
    def shares_steps(self) -> bool:
        """Whether the run's length is a known number of the recipe's steps, which the learners take together."""
        return self.has_script_length and self._schedule().recipe_steps > 0

    @property
    def has_step_left(self) -> bool:
        """Whether the learner's step is below its limit, which only a run by steps reaches."""
        return self._clock.counted_step < self._clock.total_steps

    @property
    def num_clock_steps_left(self) -> int:
        """The steps until that limit."""
        return self._clock.total_steps - self._clock.counted_step

    @property
    def has_all_work(self) -> bool:
        """Whether the run has counted all of its tokens or examples, which only the syncer can confirm."""
        return self.unit.follows_tokens and self.share >= 1

    @property
    def expects_end(self) -> bool:
        """Whether the latest step was the learner's last one, unless the syncer finds more work for it."""
        schedule = self._schedule()
        is_complete = self.unit.follows_tokens and not schedule.has_step_left
        return self.has_step_left and (is_complete or bool(schedule.stands_by))

    @property
    def latest_num_read(self) -> int:
        """The positions that the whole run has read. After a pause, the schedule tells this before the next lease."""
        schedule = self._schedule()
        announced = round(schedule.progress * self.length) if schedule.num_datasets == 1 else 0
        return max(self.num_read, announced, int(schedule.num_read))

    @property
    def share(self) -> float:
        """The share of the run that all learners have trained."""
        if self.unit.follows_tokens:
            return self._schedule().progress
        reached = self.latest_num_read if self.is_by_epochs else self._clock.counted_step
        return reached / max(self.length, 1)

    @property
    def share_of_steps(self) -> float:
        """The same share, counted in whole steps of this script if the run counts epochs."""
        if self.is_by_epochs:
            return self._own.steps_until(self.latest_num_read) / max(self._own.steps_until(self.length), 1)
        return self.share

    @property
    def counted_share(self) -> float:
        """The share that a script's own count follows. With several datasets, only the syncer knows it."""
        schedule = self._schedule()
        return schedule.progress if schedule.num_datasets > 1 else self.share_of_steps

    @property
    def recipe_position(self) -> float:
        """The steps of the recipe that the run has trained, with the fraction of an incomplete one."""
        schedule = self._schedule()
        progress = self.share if self.is_by_epochs and schedule.num_datasets <= 1 else schedule.progress
        return min(progress, 1) * schedule.recipe_steps

    @property
    def num_planned_steps(self) -> int:
        """The steps that the script would take if it trained the whole run alone."""
        return self.length if self.unit.given is Unit.STEPS else self.num_script_steps or self._clock.total_steps

    @property
    def num_run_steps(self) -> int:
        """The length of the run, in steps that do not depend on this learner's speed or on when it joined."""
        if recipe_steps := self._schedule().recipe_steps:
            return max(round(recipe_steps), 1)
        return self._plan.spec.steps_until(self.length) if self.is_by_epochs else self.num_planned_steps

    @property
    def run_step(self) -> int:
        """The step of the recipe that all learners have reached together."""
        if not self.shares_steps:
            return self._clock.global_step
        return round(min(self.share_of_steps, 1) * self._schedule().recipe_steps)

    def named_step(self, own_step: int) -> int:
        """Return the script's own count while it is close to :attr:`run_step`, because its logs show that count."""
        if not self.shares_steps:
            return own_step
        run_step = self.run_step
        is_close = abs(own_step - run_step) <= max(TOLERATED_STEPS, LENGTH_TOLERANCE * run_step)
        return own_step if is_close else run_step

    @property
    def schedule_step(self) -> int:
        """The step of the script's learning rate scheduler that matches the progress of the run."""
        schedule, total = self._schedule(), self.num_script_steps
        if self.is_by_epochs:
            return self._step_by_data
        if self.unit is Unit.RECIPE_STEPS:
            step = round(schedule.progress * schedule.recipe_steps * schedule.stretch)
            return self._with_phases(step, total) if schedule.stretch < 1 else step
        if self.unit is Unit.TOKENS and total:
            return min(self._with_phases(round(schedule.progress * total), total), total - 1)
        return round(self._clock.counted_step * schedule.stretch)

    @property
    def script_step(self) -> int:
        """The optimizer steps that match :attr:`schedule_step`, which by epochs counts the steps that were declared."""
        step, by_hand = self.schedule_step, self.num_by_hand
        if not self.is_by_epochs or by_hand == 1:
            return step
        # The scheduler's length shows whether the last batches of each epoch make a step of their own.
        spec = self._plan.spec
        assert spec.epoch_size is not None
        assert spec.num_epochs is not None
        num_declared, num_updates = self._own.steps_until(spec.epoch_size), self.num_scheduled_steps / spec.num_epochs
        if num_updates not in (num_declared // by_hand, math.ceil(num_declared / by_hand)) or not num_updates:
            return step // by_hand
        num_epochs, offset = divmod(step, num_declared)
        return num_epochs * int(num_updates) + offset // by_hand

    @property
    def shown_step(self) -> int:
        """:attr:`script_step` for a script that computes its rate from it, which beyond the end could be negative."""
        if not self.counts_recipe_steps:
            return self.script_step
        schedule = self._schedule()
        return min(self.script_step, round(schedule.recipe_steps * schedule.stretch))

    def follow_data(self, recorded_step: int, *, was_skipped: bool = False) -> int:
        """Move :attr:`schedule_step` to the data that the run has read, and return the step to record for a replay.

        As in DDP, skipped optimizer steps do not advance the schedule. It pauses while lost work is repeated. After a
        large loss it goes back instead, so that the work is not repeated at the low rate that it has led to.
        """
        self._num_skipped += was_skipped
        step = self._step_by_epochs() if self.is_by_epochs and self._plan.script is None else recorded_step
        step = max(step - self._num_skipped, 0)
        if step > self._step_by_data or self._is_large_loss(self._step_by_data - step):
            self._step_by_data = step
        return self._step_by_data + self._num_skipped

    def _is_large_loss(self, num_steps: int) -> bool:
        if num_steps <= _MAX_PAUSE_STEPS:
            return False
        return num_steps > _MAX_PAUSE_SHARE * self._own.steps_until(self.length)

    def _step_by_epochs(self) -> int:
        schedule = self._schedule()
        reached = round(schedule.progress * self.length)
        # With one dataset, the rate follows the leases, as the script's epoch does.
        if schedule.num_datasets <= 1:
            reached = max(reached, self.num_read)
        step, total = self._own.steps_until(reached), self._own.steps_until(self.length)
        by_hand = self.num_by_hand
        # The only learner repeats the rates of the steps that it has lost.
        if schedule.num_datasets or schedule.recipe_steps or self._clock.global_step * by_hand < step:
            step = by_hand * self._with_phases(step // by_hand, total // by_hand) + step % by_hand
        return max(min(step, total - 1), 0)

    def _with_phases(self, step: int, total: int) -> int:
        """Give each phase its number of global or recipe steps, as under DDP. The rest makes up the difference."""
        schedule = self._schedule()
        warmup_steps, decay_steps = self.phases
        if not any(self.phases) or step >= total:
            return step
        global_step = step * schedule.recipe_steps / total if schedule.recipe_steps else self._clock.global_step
        if schedule.recipe_steps and self.is_by_epochs and self.num_by_hand > 1:
            # The syncer counts too many steps until it has heard of the accumulation.
            global_step *= schedule.step_examples / (self._own.step_size * self.num_by_hand)
        if global_step <= warmup_steps:
            return int(global_step)
        rate = step / global_step  # steps of the scheduler per global step
        warmed_up_at, decays_at = rate * warmup_steps, total - rate * decay_steps
        if step >= decays_at:
            return total - math.ceil((total - step) / rate)
        num_stable = total - warmup_steps - decay_steps
        return warmup_steps + int((step - warmed_up_at) * num_stable / (decays_at - warmed_up_at))
