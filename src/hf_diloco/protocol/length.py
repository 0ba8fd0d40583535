"""The length of a run, with one class for each unit, and the work that counts towards it.

The amount of a length can change when the run resumes, but its unit cannot.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import ClassVar, NamedTuple

from hf_diloco.protocol.schedule import Schedule
from hf_diloco.protocol.wait_reason import Wait

# The progress grows this many times as fast as training, until it includes the work of an outage.
CATCH_UP_FACTOR = 2


class Unit(Enum):
    """A unit of length. The value of its :attr:`given` unit is the option that sets a length in it."""

    EPOCHS = "--epochs"
    STEPS = "--total-steps"
    TOKENS = "--total-tokens"
    RECIPE_STEPS = "recipe steps"

    @property
    def given(self) -> Unit:
        """The unit in which the user gives such a length."""
        return Unit.STEPS if self is Unit.RECIPE_STEPS else self

    @property
    def follows_tokens(self) -> bool:
        """Whether the progress is measured by the tokens or examples that all learners have trained."""
        return self in (Unit.TOKENS, Unit.RECIPE_STEPS)


class Count(NamedTuple):
    """A number of tokens or examples.

    Attributes:
        merged: Those in the global model.
        pending: By learner, those that it has trained and still holds.
        limit: The most that count so far. Work that a learner did while it was cut off enters the total gradually.
    """

    merged: float = 0.0
    pending: Mapping[int, float] = {}
    limit: float = math.inf

    @property
    def total(self) -> float:
        """The number that counts towards the length."""
        return min(self.merged + sum(self.pending.values()), self.limit)

    def with_pending(self, pending: Mapping[int, float]) -> Count:
        """Return the count with new values for some of the learners."""
        return Count(self.merged, {**self.pending, **pending}, self.limit)

    def without(self, learner_ids: Iterable[int]) -> Count:
        """Return the count without what these learners hold."""
        return self.with_pending(dict.fromkeys(learner_ids, 0.0))


class DataRead(NamedTuple):
    """How far the learners have read the data that the syncer distributes. The shares refer to a run by epochs.

    Attributes:
        datasets: By learner, the name of its dataset. It is empty if the learners sample their data by themselves.
        share: The share of the run that is merged or awaits its merge.
        shares_left: By dataset, what its rest adds to ``share``.
        share_per_example: What one example adds to it.
        is_complete: Whether all epochs are merged, or no remaining learner can train on the rest.
        waits: What the learners that are out of data wait for.
        expired: The ids of the learners whose examples were released to the others.
    """

    datasets: Mapping[int, str] = {}
    share: float = 0.0
    shares_left: Mapping[str, float] = {}
    share_per_example: float = 0.0
    is_complete: bool = False
    waits: tuple[Wait, ...] = ()
    expired: frozenset[int] = frozenset()


class WorkDone(NamedTuple):
    """What a run has trained. Each unit of length reads one of the first four fields.

    Attributes:
        step_examples: By learner, the examples of one of its steps, if the length depends on them.
    """

    global_step: int = 0
    tokens: Count = Count()
    examples: Count = Count()
    data: DataRead = DataRead()
    step_examples: Mapping[int, float] = {}


@dataclass(frozen=True)
class RunLength(ABC):
    """How much a run trains. Amounts of work are shares of this length, from 0 to 1."""

    amount: float
    unit: ClassVar[Unit]

    def __str__(self) -> str:
        name = self.unit.given.name.lower()
        return f"{self.amount:,.15g} {name.removesuffix('s') if self.amount == 1 else name}"

    @abstractmethod
    def reached(self, done: WorkDone) -> float:
        """Return the position of the run in this unit."""

    @abstractmethod
    def share_of_step(self, done: WorkDone, num_tokens: float, num_examples: float) -> float:
        """Return how far a learner's step of the given size advances the run."""

    def share(self, done: WorkDone) -> float:
        """Return the share of the run that is done."""
        share = self.reached(done) / self.amount
        # Merged work is a sum of fractions, whose rounding error must not leave a complete run just below 1.
        return 1.0 if math.isclose(share, 1.0, rel_tol=1e-12) else min(share, 1.0)

    def share_left(self, done: WorkDone, learner_id: int) -> float:
        """Return the untrained share of the run that a learner could work on."""
        return 1 - self.share(done)

    def share_behind(self, done: WorkDone, global_step: int) -> float:
        """Return what a learner whose clock shows ``global_step`` has to train before it advances the run."""
        return 0.0

    def completion(self, done: WorkDone, last_step: int) -> float:
        """Return the share of the run that is complete, now that a learner has finished at global ``last_step``."""
        return self.share(done)

    def combined(self, shares: Iterable[float]) -> float:
        """Return how far learners advance the run together, given how far each would advance it alone."""
        return sum(shares)

    def position(self, done: WorkDone, extrapolated: Schedule, *, is_paused: bool) -> Schedule:
        """Return the part of the run's progress and speed that a learner cannot count by itself."""
        return extrapolated


@dataclass(frozen=True)
class Steps(RunLength):
    """Global steps, which follow the fastest learner. Those that it loses in a crash still use up the schedule.

    Epochs that each learner counts by itself are converted to this unit.
    """

    unit = Unit.STEPS

    def reached(self, done: WorkDone) -> float:
        return done.global_step

    def share_of_step(self, done: WorkDone, num_tokens: float, num_examples: float) -> float:
        return 1 / self.amount

    def share_behind(self, done: WorkDone, global_step: int) -> float:
        return max(done.global_step - global_step, 0) / self.amount

    def completion(self, done: WorkDone, last_step: int) -> float:
        # With a quorum above 1, the global step follows a slower learner.
        return max(self.share(done), last_step / self.amount)

    def combined(self, shares: Iterable[float]) -> float:
        return max(shares)

    def position(self, done: WorkDone, extrapolated: Schedule, *, is_paused: bool) -> Schedule:
        return Schedule()


@dataclass(frozen=True)
class Tokens(RunLength):
    """The tokens of all learners together. Lost work is trained again, unless it is lost after the last step.

    During an outage, a learner estimates its last step, and continues if the syncer then finds that tokens are missing.
    The tokens of a learner that was cut off count gradually, so a late return can exceed the budget. So can the first
    step of a process that joins at the very end, if its script reads its data by itself.
    """

    unit = Unit.TOKENS

    def reached(self, done: WorkDone) -> float:
        return done.tokens.total

    def share_of_step(self, done: WorkDone, num_tokens: float, num_examples: float) -> float:
        return num_tokens / self.amount


@dataclass(frozen=True)
class RecipeSteps(RunLength):
    """The steps of a recipe, whose examples all learners train together. Examples count as :class:`Tokens` do.

    Attributes:
        batch_size: The examples of one step of the recipe.
        first_step: The recipe's step before the first example that the run has counted.
    """

    batch_size: float
    first_step: float = 0.0
    unit = Unit.RECIPE_STEPS

    def reached(self, done: WorkDone) -> float:
        return self.first_step + done.examples.total / self.batch_size

    def share_of_step(self, done: WorkDone, num_tokens: float, num_examples: float) -> float:
        return num_examples / self.batch_size / self.amount


@dataclass(frozen=True)
class Epochs(RunLength):
    """Passes over the data that the syncer distributes. The run ends when that data is used up."""

    unit = Unit.EPOCHS

    def reached(self, done: WorkDone) -> float:
        return done.data.share * self.amount

    def share(self, done: WorkDone) -> float:
        return done.data.share

    def share_of_step(self, done: WorkDone, num_tokens: float, num_examples: float) -> float:
        return num_examples * done.data.share_per_example

    def share_left(self, done: WorkDone, learner_id: int) -> float:
        return done.data.shares_left[done.data.datasets[learner_id]]

    def completion(self, done: WorkDone, last_step: int) -> float:
        return 1.0 if done.data.is_complete else self.share(done)

    def position(self, done: WorkDone, extrapolated: Schedule, *, is_paused: bool) -> Schedule:
        if len(done.data.datasets) < 2:
            return Schedule()
        position = extrapolated._replace(num_datasets=float(len(done.data.shares_left)))
        if position.num_datasets > 1:
            return position
        # With one dataset, each lease has the exact count, so nothing is extrapolated.
        return position._replace(progress=position.progress if is_paused else 0.0, progress_per_step=0.0)
