"""The batch of a recipe, which converts the examples that the learners count into the recipe's steps."""

from typing import NamedTuple

from hf_diloco.protocol.schedule import StepSpec


class RecipePosition(NamedTuple):
    """How far a run had trained its recipe when a learner saved a checkpoint."""

    step: float
    batch_size: int


class RecipeBatch(NamedTuple):
    """The batch of a run's recipe. Runs store it by the order of its fields, so new fields go last.

    A loop may accumulate more batches than it declares, which shows only after its first steps. That changes ``size``,
    but must not move the run. The learners therefore keep counting in declared steps, and :attr:`counted_size` stays.

    Attributes:
        size: The examples of one step of the recipe.
        first_step: The recipe's step at a count of 0 examples. It moves when the size changes during the run.
        learner_id: The learner whose script has this batch, or None if ``recipe_batch_size`` states it.
        is_settled: False until that learner has completed a step of a known size.
        is_known: False if that learner does not know its batch. Each step of any learner then counts as one example.
        steps_per_token: Set only until ``storage/migrations/recipe.py`` has found the position of a converted run.
        num_by_hand: The accumulation that ``size`` has been multiplied by, or 0 while no learner has shown it.
        count_varies: The recipe changes its accumulation over time, so that of a later learner says nothing about it.
    """

    size: int
    first_step: float = 0.0
    learner_id: int | None = None
    is_settled: bool = True
    is_known: bool = True
    steps_per_token: float | None = None
    num_by_hand: int = 0
    count_varies: bool = False

    @classmethod
    def proposed_by(cls, learner_id: int, step: StepSpec, recipe_learners: int, first_step: float) -> RecipeBatch:
        """Return the batch of a recipe for ``recipe_learners`` learners with the given step."""
        size = recipe_learners * (step.num_examples or 1)
        batch = cls(size, first_step, learner_id, is_settled=False, is_known=step.num_examples > 0)
        return batch.accumulated(step.num_by_hand if batch.is_known else 1)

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
        """Change the size after ``num_examples``. As when a script resumes with another batch, the step is kept.

        A size that no learner has proposed may still be multiplied by a loop's accumulation.
        """
        num_by_hand = 0 if learner_id is None else self.num_by_hand
        batch = RecipeBatch(size, 0.0, learner_id, num_by_hand=num_by_hand, count_varies=self.count_varies)
        return batch._replace(first_step=self.step_after(num_examples) - batch.step_after(num_examples))

    def examples_of(self, step: StepSpec, recipe_learners: int) -> int:
        """Return the examples of a learner's whole step. What is unknown is taken to be like the recipe's."""
        if not (self.is_known and step.num_examples):
            return max(round(self.size / recipe_learners), 1)
        # While the batch may still be multiplied, a step that is multiplied already would count for several.
        num_by_hand = step.num_by_hand if self.is_settled and not self.count_varies else 0
        return step.num_examples * (num_by_hand or self.examples_per_count)
