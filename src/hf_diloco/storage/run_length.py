"""The length of a run.

In a run by steps, those that the fastest learner loses in a crash or a reset still use up the schedule. In a run by
tokens, lost work is trained again, unless it is lost after the last step. The tokens of a learner that was cut off
count gradually, so a late return can exceed the budget.

The last step of a learner in a run by tokens is an estimate during an outage. The learner continues if the syncer then
finds that tokens are missing.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple


class Unit(Enum):
    """A unit of length. The value of its :attr:`given` unit is the option that sets a length in it."""

    EPOCHS = "--epochs"  # of distributed data; epochs that each learner counts by itself are converted to steps
    STEPS = "--total-steps"
    TOKENS = "--total-tokens"
    # With `recipe_learners`, all learners together train the examples of the recipe's steps.
    RECIPE_STEPS = "recipe steps"

    @property
    def given(self) -> Unit:
        """The unit in which the user gives such a length."""
        return Unit.STEPS if self is Unit.RECIPE_STEPS else self

    @property
    def follows_tokens(self) -> bool:
        """Whether the progress is measured by the tokens that all learners have trained."""
        return self in (Unit.TOKENS, Unit.RECIPE_STEPS)


class RunLength(NamedTuple):
    """How much a run trains. The amount can change when the run resumes, but the unit cannot."""

    unit: Unit
    amount: float

    def __str__(self) -> str:
        name = self.unit.given.name.lower()
        return f"{self.amount:,.15g} {name.removesuffix('s') if self.amount == 1 else name}"
