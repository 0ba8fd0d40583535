"""Decides how many empty steps keep a loop's count with the run. Performs no I/O, and all ranks agree."""

import math

from hf_diloco.integrations.loop.budget import StepBudget
from hf_diloco.protocol.schedule import Schedule

# The script's own code takes time, so a loop that is far behind keeps training while it catches up.
MAX_EMPTY_STEPS = 100
# A learner only estimates the progress of the run, so it may find itself this many steps further ahead.
_MARGIN_STEPS = 2


class LoopBudget(StepBudget):
    """The steps of a loop, which can catch up with the run by empty steps, but cannot wait for it."""

    @property
    def num_surely_left(self) -> int:
        """The steps that are left even if the script has derived its count from the epoch of its checkpoint."""
        return self.num_left - self._num_doubtful

    def num_reserved(self, schedule: Schedule) -> float:
        """Return the steps by which the count should trail the run, to repeat work that other learners may lose."""
        recipe_share = schedule.recipe_steps / self.num_steps if schedule.recipe_steps else 1.0
        own_share = min(recipe_share * schedule.batch_share / max(schedule.batch_growth, 1), 1)
        return _MARGIN_STEPS + self._num_ahead(schedule._replace(batch_share=own_share))

    def min_share(self, progress: float) -> float:
        """Return the smallest share of the next step with which the loop cannot run out of steps before the run."""
        num_spare = self.num_surely_left - (1 - progress) * self.num_steps
        return 0.0 if self.has_longer_steps or num_spare >= _MARGIN_STEPS else 1.0


class Pace:
    """Maps the progress of the run to the count that a loop should have.

    A process that joins with a lower count than the run's has *missed* the difference. It closes that gap by counting
    twice as fast as the run, or faster if the run ends sooner. Taking those steps at once would delay its training, and
    show its evaluations a model that does not improve.

    Args:
        first_share: The share of the run that was done when the process joined.
    """

    def __init__(self, first_share: float) -> None:
        self._first_share = first_share
        self._num_reserved = 0.0

    def num_due(self, budget: LoopBudget, schedule: Schedule, share: float, first_count: int) -> int:
        """Return the empty steps that a loop lacks when the run has reached ``share``, which may be negative.

        ``first_count`` is the loop's count when it joined. The reserve never shrinks, because a learner may hear that
        it is alone before it hears what the others have lost.
        """
        self._num_reserved = max(self._num_reserved, budget.num_reserved(schedule))
        share = min(share, 1)
        target = share * budget.num_steps - self._num_still_missed(budget.num_steps, share, first_count)
        count = budget.num_steps - budget.num_surely_left
        return math.floor(target - self._num_reserved - count)

    def _num_still_missed(self, num_steps: int, share: float, first_count: int) -> float:
        missed_share = self._first_share - first_count / num_steps
        catch_up_share = min(missed_share, 1 - self._first_share)
        if catch_up_share <= 0:
            return 0.0
        closed = max(share - self._first_share, 0) / catch_up_share
        return num_steps * missed_share * max(1 - closed, 0)
