"""The records by which all learners of a run follow one learning rate schedule.

A learner describes its optimizer in a :class:`TrainingSpec` when it joins. The syncer answers with a :class:`Schedule`,
and replaces it whenever it is outdated. Runs store both by the order of their fields, so new fields go last.

After a rollback, a branch or a change of length, the first learner to start sets the schedule again.
"""

import math
from typing import NamedTuple

from hf_diloco.algorithm.part_sizes import MIN_PART_SIZE, SizeRange, sizes_around

LENGTH_TOLERANCE = 0.05  # fraction of the run's steps, because shards differ slightly in size
NEGLIGIBLE_SHARE = LENGTH_TOLERANCE / 2  # of the run's work, for which its end is not delayed by much
NO_RATE_LIMIT = 0.0
RATE_IS_BEHIND = -1.0  # A learner offers this instead of a limit if its script's count is behind the run.


class TrainingSpec(NamedTuple):
    """The settings of a training script that all learners should share. An empty value is unknown."""

    optimizer: str = ""
    peak_rates: tuple[float, ...] = ()  # the distinct values of the parameter groups, largest first
    weight_decays: tuple[float, ...] = ()  # likewise
    scheduler: str = ""  # without one, the script may set other rates than `peak_rates` by itself
    warmup_steps: int = 0
    warmup_share: float = 0.0  # of the script's length
    is_decay_scalable: bool = False  # `Schedule.decay_factor` has an effect
    decay_steps: int = 0  # of a final decay that takes a fixed number of steps
    curve: tuple[float, ...] = ()  # shares of the peak rate, evenly spaced over that decay or after the warm-up
    uses_muon: bool = False  # for at least one parameter group
    optimizer_label: str = ""  # Unlike `optimizer`, this names the variant, in which learners may differ.
    script_rate: float = 0.0  # The optimizer was created with this rate. Unlike `peak_rates`, no checkpoint changes it.
    num_steps: int = 0  # The script's own length
    scheduled_steps: int = 0  # The length of its schedule. Unlike `num_steps`, this never counts a loop's batches.
    options: tuple[tuple[str, str], ...] | None = None  # of a schedule of Transformers, apart from its steps


class StepSpec(NamedTuple):
    """The optimizer step of a training script, and the ways in which it can adapt to a recipe.

    Attributes:
        num_examples: The examples of the step that the script declares, over all ranks, or 0 if that is unknown.
        num_parts: The batches that it accumulates, or 1 if none of them can be left out.
        is_scalable: Whether the optimizer may be scaled with the combined batch.
        may_shrink: Whether the script lowers its batch when it runs out of memory.
        device_batch: The examples of a batch on one device, or 0 if that is unknown.
        num_by_hand: How many declared steps a loop accumulates by its own count, or 0 until the learner has seen that.
        counts_by_itself: Whether a loop decides when to step, instead of ``accelerator.accumulate``.
        count_varies: Whether the loop has changed that count while it trained, as in a warm-up of the batch.
        divides_batch: Whether the learner can train a part of a device batch. With None, it expects to, but trains
            whole ones until it has checked that.
    """

    num_examples: int = 0
    num_parts: int = 1
    is_scalable: bool = False
    may_shrink: bool = False
    unused: bool = False  # Runs store these fields by position, so the later ones must keep their place.
    device_batch: int = 0
    num_by_hand: int = 1
    counts_by_itself: bool = False
    count_varies: bool = False
    divides_batch: bool | None = False

    @property
    def num_divisible_parts(self) -> int:
        """The batches, of which the run can leave out all but one. A loop that counts them has a single part."""
        return 1 if self.counts_by_itself else self.num_parts

    @property
    def num_slices(self) -> int:
        """The examples per rank in each of those parts, or 1 if the run cannot divide them."""
        return 1 if self.divides_batch is False or self.device_batch <= MIN_PART_SIZE else self.device_batch

    @property
    def is_divisible(self) -> bool:
        """Whether the run may shorten the step in either way."""
        return self.num_divisible_parts * self.num_slices > 1

    def num_units(self, batch_share: float) -> int:
        """Return the units in which a learner counts its step: whole batches if they suffice, and otherwise slices."""
        num_parts = self.num_divisible_parts
        return (
            num_parts * self.num_slices if self.divides_batch and round(num_parts * batch_share, 9) < 1 else num_parts
        )

    def units_around(self, batch_share: float) -> SizeRange:
        """Return how many of those units the learner's steps have."""
        num_units = self.num_units(batch_share)
        if num_units > self.num_divisible_parts:
            return sizes_around(num_units * batch_share, self.num_slices)
        mean = Schedule(batch_share=batch_share).mean_part(num_units)
        return SizeRange(math.floor(mean), mean, math.ceil(mean))


class Schedule(NamedTuple):
    """How a learner adapts its script's batch, optimizer and gradient clipping to the run."""

    rate_factor: float = 1.0
    decay_factor: float = 1.0
    stretch: float = 1.0  # in a run by steps: steps of the script's scheduler per global step
    progress: float = 0.0  # in a run by tokens or epochs: the share that all learners have trained
    progress_per_step: float = 0.0  # what they add to it during one step of this learner
    num_clipped_together: float = 1.0  # see algorithm/clipping.py
    min_global_step: float = 0.0  # that the run reached while this learner paused
    steps_set_back: float = 0.0  # in total, because this process trained them while it was cut off from the run
    reserved: float = 0.0  # like `unused` below
    num_datasets: float = 0.0  # in a run by epochs that has several learners
    unused: float = 0.0  # The tape stores these fields by position, so the later ones must keep their place.
    # See algorithm/batch_scaling.py for the next four fields.
    batch_share: float = 1.0  # The learner trains this part of its script's step on average. See `BatchCounter`.
    batch_growth: float = 1.0
    momentum_power: float = 1.0
    recipe_steps: float = 0.0  # The recipe would take this many steps for the whole run. It is 0 if unknown.
    stands_by: float = 0.0  # With 1, the learner takes no more steps unless a later schedule needs it again.
    # The learner counts its examples by these sizes. See protocol/learner/step_examples.py.
    recipe_batch: float = 0.0
    step_examples: float = 0.0  # A whole step of its script has this many.
    vacant: float = 0.0  # like `unused` above
    # This limits a rate that the script sets itself. See learner/optimizer/script_rate.py.
    rate_limit: float = NO_RATE_LIMIT
    damping_factor: float = 1.0  # This is the part of `rate_factor` that the syncer makes up for.
    memory_factor: float = 1.0  # Adam's second moment spans this many times the steps. See algorithm/batch_scaling.py.
    examples_per_count: float = 1.0  # This is the unit in which the learner counts them. See `RecipeBatch`.
    are_rates_behind: float = 0.0  # With 1, a learner has offered `RATE_IS_BEHIND`, and none offers a limit.
    keeps_batch: float = 0.0  # With 1, a learner has failed on a part of its device batch.
    num_read: float = 0.0  # The run has read this many positions of the dataset, far more than the script has seen.

    @property
    def undamped_factor(self) -> float:
        """The part of ``rate_factor`` that a script sees. Damping would compound if a script reused its rate."""
        return self.rate_factor / self.damping_factor

    def mean_part(self, count: int) -> float:
        """Return how many of the batches or examples of its script's step the learner trains on average."""
        # The share is a quotient, whose rounding error must not turn a whole number into a fraction.
        return max(round(count * self.batch_share, 9), 1.0)

    def part_of(self, count: int) -> int:
        """Return the whole number that is nearest to :meth:`mean_part`."""
        return round(self.mean_part(count))

    def largest_part(self, num_batches: int) -> int:
        """Return how many of its script's batches the learner's longest steps have."""
        return math.ceil(self.mean_part(num_batches))

    @property
    def has_step_left(self) -> bool:
        """Whether another step would end closer to the end of the run."""
        return self.progress + self.progress_per_step / 2 < 1

    def after(self, num_steps: int) -> Schedule:
        """Return the schedule with the progress that is expected ``num_steps`` inner steps later."""
        return self._replace(progress=self.progress + num_steps * self.progress_per_step)

    def with_step_left(self) -> Schedule:
        """Return the schedule with its progress limited, so that it does not end training before the next step."""
        progress = min(self.progress, 1 - self.progress_per_step, math.nextafter(1, 0))
        return self._replace(progress=progress, stands_by=0.0)


class BatchCounter:
    """Turns a learner's share of the batch into whole batches, by carrying the remainder over to the next step.

    The counts depend only on the schedule of each step, so all ranks and a replay get the same ones.
    """

    def __init__(self) -> None:
        self._remainder = 0.5

    def take(self, schedule: Schedule, num_batches: int) -> int:
        """Return how many of its script's ``num_batches`` the next step has. Call this once per step."""
        count, self._remainder = divmod(round(self._remainder + schedule.mean_part(num_batches), 9), 1)
        return int(count)
