"""Stops a loop whose learning rate decays by its own count of steps, if no learner's count keeps up with the run.

Learners that divide the batch take about the steps of the recipe, so such a rate is usually right. One that is slow or
has restarted takes the rate of the most advanced. See :mod:`hf_diloco.learner.optimizer.script_rate`. But all counts
fall behind if the learners cannot divide the batch, or if all of them have started again at step 0.

A rate may also follow the epochs, which the learners share. It then jumps when a pass begins, or the script reads the
length of the pass at each step. Fewer steps do no harm to such a rate.
"""

from typing import Any

from hf_diloco.errors import UnsupportedError
from hf_diloco.integrations.loop.budget import StepBudget
from hf_diloco.integrations.loop.data import LoopData
from hf_diloco.integrations.loop.loaders import was_length_read
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.protocol.schedule import RATE_IS_BEHIND

_NUM_FIRST_UPDATES = 2  # of a pass. A script may set its rate before or after each step.
_MIN_JUMP = 1.5  # times the previous change. It is 2 for a count that skips one step.


class OwnCount:
    """Compares the steps that a loop has taken in this process with those of the run."""

    def __init__(self, member: Membership, budget: StepBudget, data: LoopData | None, dataloader: Any) -> None:
        self._member = member
        self._rate = member.learner.script_rate
        self._data = data
        self._dataloader = dataloader
        self._num_tolerated = budget.max_lead
        self._own_step = self._covered_until = member.position.script_step
        self._previous_change = 0.0
        self._follows_epochs = self._falls_by_steps = False

    def after_updates(self, num_updates: int) -> None:
        """Record optimizer steps that the run has counted. Call this on all ranks.

        Raises:
            UnsupportedError: The rates of all learners have been behind the run for too many steps.
        """
        member, rate = self._member, self._rate
        run_step = member.position.script_step
        self._own_step += num_updates
        self._observe(rate.own_change)
        rate.lacks_steps = run_step - self._own_step > self._num_tolerated
        rate.falls_by_steps = self._falls_by_steps and not self._follows_epochs
        if not member.learner.schedule.are_rates_behind:
            self._covered_until = run_step
        elif run_step - self._covered_until > self._num_tolerated and self._is_behind():
            raise UnsupportedError(
                "The learning rate decays by the script's own count, and no learner's count has kept up with the run, "
                f"which is at step {run_step:,}. The rate would therefore stay too high. Compute it from "
                "hf_diloco.recipe_step(step), or use a scheduler such as LambdaLR that steps with the optimizer, and "
                "resume the run."
            )

    def _is_behind(self) -> bool:
        # Rank 0 may read the run's step or the length of a pass for its log, so the ranks can differ.
        return all(self._member.data.gather(self._rate.offer == RATE_IS_BEHIND))

    def _observe(self, change: float) -> None:
        previous, self._previous_change = self._previous_change, change
        if self._data is None or not self._member.position.is_by_epochs:
            self._falls_by_steps |= change < 0
        elif was_length_read(self._dataloader):
            return
        elif self._data.num_updates_in_pass <= _NUM_FIRST_UPDATES:
            self._follows_epochs |= abs(change) > _MIN_JUMP * abs(previous)
        else:
            self._falls_by_steps |= change < 0
