"""Finds out whether a loop's learning rate decays by a count of steps that falls behind the run.

Learners that divide the batch take about the steps of the recipe, so such a rate is usually right. But all counts fall
behind if the learners cannot divide the batch, and :mod:`hf_diloco.integrations.shared.lagging_rate` then stops them.

A rate may also follow the epochs, which the learners share, so that fewer steps do no harm to it. It then jumps when a
pass begins, or it depends on ``len(dataloader)``. Within a pass, that length is an estimate, which is doubled for one
step to test the latter. Only a rate that depends on it rises, either in that step or when the length returns.
"""

from hf_diloco.integrations.loop.budget import StepBudget
from hf_diloco.integrations.loop.data import LoopData
from hf_diloco.integrations.shared.lagging_rate import LaggingRate
from hf_diloco.integrations.shared.membership import Membership

_NUM_FIRST_UPDATES = 2  # of a pass. A script may set its rate before or after each step.
_NUM_TEST_UPDATES = _NUM_FIRST_UPDATES + 1
_MIN_JUMP = 1.5  # times the previous change. It is 2 for a count that skips one step.


class OwnCount:
    """Compares the steps that a loop has taken in this process with those of the run."""

    def __init__(self, member: Membership, budget: StepBudget, data: LoopData | None) -> None:
        self._member = member
        self._rate = member.learner.script_rate
        self._data = data if member.position.is_by_epochs else None
        self._num_tolerated = budget.max_lead
        self._lagging_rate = LaggingRate(member, budget.max_lead)
        self._own_step = member.position.script_step
        self._previous_change = 0.0
        self._follows_epochs = self._has_fallen_by_itself = False
        self._num_test_updates_left = 0
        self._needs_test = self._data is not None

    def after_updates(self, num_updates: int) -> None:
        """Record optimizer steps that the run has counted. Call this on all ranks.

        Raises:
            UnsupportedError: The rates of all learners have been behind the run for too many steps.
        """
        rate = self._rate
        self._own_step += num_updates
        num_lacking = self._member.position.script_step - self._own_step
        rate.lacks_steps = num_lacking > self._num_tolerated
        # The test begins early, so that it does not delay a stop. A single learner is never tested.
        self._observe(rate.change, may_test=num_lacking > self._num_tolerated / 2)
        rate.is_tested = self._num_test_updates_left > 0
        may_follow_epochs = self._follows_epochs or self._needs_test or rate.is_tested
        rate.falls_by_steps = self._has_fallen_by_itself and not may_follow_epochs
        self._lagging_rate.check()

    def _observe(self, change: float, *, may_test: bool) -> None:
        previous, self._previous_change = self._previous_change, change
        data = self._data
        if data is not None and self._num_test_updates_left:
            self._continue_test(data, change)
        elif data is not None and data.num_updates_in_pass <= _NUM_FIRST_UPDATES:
            self._follows_epochs |= abs(change) > _MIN_JUMP * abs(previous)
        elif change < 0:
            self._has_fallen_by_itself |= not self._rate.has_followed_step
            if data is not None and self._needs_test and may_test and not self._follows_epochs:
                self._num_test_updates_left = _NUM_TEST_UPDATES
                data.doubles_length = True

    def _continue_test(self, data: LoopData, change: float) -> None:
        self._follows_epochs |= change > 0
        self._num_test_updates_left -= 1
        if data.doubles_length:
            data.doubles_length = False
            # At the ends of a pass, the length is exact or has no effect.
            self._needs_test = data.is_at_break or data.num_updates_in_pass <= _NUM_FIRST_UPDATES
