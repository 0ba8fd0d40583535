"""The batch of a recipe, which converts the examples that the learners count into the recipe's steps."""

from __future__ import annotations

from typing import NamedTuple

from hf_diloco.protocol.schedule import StepSpec


class RecipePosition(NamedTuple):
    """How far a run had trained its recipe when a learner saved a checkpoint."""

    step: float
    batch_size: int


class RecipeBatch(NamedTuple):
    """The batch of a run's recipe. Runs store it by the order of its fields, so new fields go last.

    Attributes:
        size: The examples of one step of the recipe.
        first_step: The recipe's step at a count of 0 examples. It moves when the size changes during the run.
        learner_id: The learner whose script has this batch, or None if ``recipe_batch_size`` states it.
        is_settled: False until that learner has completed a step.
        is_known: False if that learner does not know its batch. Each step of any learner then counts as one example.
        steps_per_token: Set only while a run of format 7 is migrated. See ``syncer/history/recipe_position.py``.
    """

    size: int
    first_step: float = 0.0
    learner_id: int | None = None
    is_settled: bool = True
    is_known: bool = True
    steps_per_token: float | None = None

    @classmethod
    def proposed_by(cls, learner_id: int, step: StepSpec, recipe_learners: int, first_step: float) -> RecipeBatch:
        """Return the batch of a recipe for ``recipe_learners`` learners with the given step."""
        size = recipe_learners * (step.num_examples or 1)
        return cls(size, first_step, learner_id, is_settled=False, is_known=step.num_examples > 0)

    def step_after(self, num_examples: float) -> float:
        """Return the recipe's step once the run has trained ``num_examples``."""
        return self.first_step + num_examples / self.size

    def resized(self, size: int, num_examples: float, learner_id: int | None = None) -> RecipeBatch:
        """Change the size after ``num_examples``. As when a script resumes with another batch, the step is kept."""
        return RecipeBatch(size, self.step_after(num_examples) - num_examples / size, learner_id)

    def examples_of(self, step: StepSpec, recipe_learners: int) -> int:
        """Return the examples of a learner's whole step. Without both sizes, it is taken to be like the recipe's."""
        if self.is_known and step.num_examples:
            return step.num_examples
        return max(round(self.size / recipe_learners), 1)
