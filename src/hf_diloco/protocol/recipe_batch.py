"""The batch of a recipe, which converts the examples that the learners count into the recipe's steps."""

from typing import NamedTuple

from hf_diloco.protocol.schedule import StepSpec


class RecipePosition(NamedTuple):
    """How far a run had trained its recipe when a learner saved a checkpoint."""

    step: float
    batch_size: int  # 0 if it is unknown
    examples_per_count: int = 1  # see `RecipeBatch`


class RecipeBatch(NamedTuple):
    """The batch of a run's recipe. Runs store it by the order of its fields, so new fields go last.

    A loop may accumulate more batches than it declares, which shows only after its first steps. That changes ``size``,
    but must not move the run. The learners therefore keep counting in declared steps, and :attr:`counted_size` stays.
    A size that the user has stated stays instead, and :attr:`counted_size` then becomes smaller.

    Attributes:
        size: The examples of one step of the recipe.
        first_step: The recipe's step at a count of 0 examples. It moves when the size changes during the run.
        learner_id: The learner whose script has this batch, or None if the user or a checkpoint has given it.
        is_settled: False until that learner has completed a step of a known size.
        is_known: False if that learner does not know its batch. Each step of any learner then counts as one example.
        steps_per_token: Set only until ``storage/migrations/recipe.py`` has found the position of a converted run.
        num_by_hand: The loop's own accumulation that ``size`` includes, or 0 while no learner has shown it.
        count_varies: The recipe changes its accumulation over time, so that of a later learner says nothing about it.
        is_whole: The user has stated ``size`` with all accumulation, so it is never multiplied.
        fails_on_parts: The script has failed on a part of its device batch, so all learners keep theirs whole.
        may_have_surplus: Like ``steps_per_token``, set only until the position of a converted run is found.
    """

    size: int
    first_step: float = 0.0
    learner_id: int | None = None
    is_settled: bool = True
    is_known: bool = True
    steps_per_token: float | None = None
    num_by_hand: int = 0
    count_varies: bool = False
    is_whole: bool = False
    fails_on_parts: bool = False
    may_have_surplus: bool = False

    @classmethod
    def proposed_by(cls, learner_id: int, step: StepSpec, recipe_learners: int, first_step: float) -> RecipeBatch:
        """Return the batch of a recipe for ``recipe_learners`` learners with the given step."""
        size = recipe_learners * (step.num_examples or 1)
        batch = cls(size, first_step, learner_id, is_settled=False, is_known=step.num_examples > 0)
        return batch.accumulated(step.num_by_hand if batch.is_known else 1)

    @classmethod
    def continuing(cls, saved: RecipePosition) -> RecipeBatch:
        """Return the batch of the run that saved a checkpoint. A count of 1 may mean that it had yet to see a step."""
        num_by_hand = saved.examples_per_count if saved.examples_per_count > 1 else 0
        return cls(saved.batch_size, saved.step, num_by_hand=num_by_hand)

    @property
    def is_provisional(self) -> bool:
        """Whether the size is what a loop declares, which has yet to show its steps."""
        return not self.is_settled and not self.num_by_hand

    @property
    def examples_per_count(self) -> int:
        """The examples that learners count as one."""
        return self.num_by_hand or 1

    @property
    def counted_size(self) -> float:
        """What learners count for one step of the recipe."""
        return self.size / self.examples_per_count

    def accumulated(self, num_by_hand: int) -> RecipeBatch:
        """Return the batch with an accumulation that its size has left out."""
        return self._replace(size=self.size * (num_by_hand or 1), num_by_hand=num_by_hand)

    def step_after(self, num_examples: float) -> float:
        """Return the recipe's step once the run has counted ``num_examples``."""
        return self.first_step + num_examples / self.counted_size

    def resized(self, size: int, num_examples: float, learner_id: int | None = None) -> RecipeBatch:
        """Change the size after ``num_examples``. As when a script resumes with another batch, the step is kept."""
        batch = RecipeBatch(size, learner_id=learner_id, count_varies=self.count_varies, is_whole=learner_id is None)
        batch = batch._replace(num_by_hand=self.num_by_hand, fails_on_parts=self.fails_on_parts)
        return self._followed_by(batch, num_examples)

    def including(self, num_by_hand: int, num_examples: float) -> RecipeBatch:
        """Return the batch with an accumulation that its size has included, and keep the step at ``num_examples``."""
        return self._followed_by(self._replace(num_by_hand=num_by_hand), num_examples)

    def _followed_by(self, batch: RecipeBatch, num_examples: float) -> RecipeBatch:
        return batch._replace(first_step=self.step_after(num_examples) - num_examples / batch.counted_size)

    def examples_of(self, step: StepSpec, recipe_learners: int) -> int:
        """Return the examples of a learner's whole step. What is unknown is taken to be like the recipe's."""
        if not (self.is_known and step.num_examples):
            return max(round(self.size / recipe_learners), 1)
        # While the batch may still be multiplied, a step that is multiplied already would count for several.
        num_by_hand = step.num_by_hand if self.is_settled and not self.count_varies else 0
        return step.num_examples * (num_by_hand or self.examples_per_count)
