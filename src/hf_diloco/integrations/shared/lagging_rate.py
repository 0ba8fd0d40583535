"""Stops a script whose learning rate decays by its own count, if no learner's count keeps up with the run.

A learner that is slow or has restarted takes the rate of the most advanced one. See
:mod:`hf_diloco.learner.optimizer.script_rate`. If all counts are behind, none of them knows the right rate.
"""

from hf_diloco.errors import UnsupportedError
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.protocol.schedule import RATE_IS_BEHIND


class LaggingRate:
    """Counts the steps of the run during which the rates of all learners are behind it.

    Args:
        member: The learner, which has just joined the run.
        num_tolerated: The most of those steps in a row.
    """

    def __init__(self, member: Membership, num_tolerated: float) -> None:
        self._member = member
        self._num_tolerated = num_tolerated
        self._covered_until = member.position.script_step

    def check(self) -> None:
        """Raise ``UnsupportedError`` if there have been too many. Call this on all ranks after a step."""
        run_step = self._member.position.script_step
        if not self._member.learner.schedule.are_rates_behind:
            self._covered_until = run_step
        elif run_step - self._covered_until > self._num_tolerated and self._is_behind():
            raise UnsupportedError(
                "The learning rate decays by the script's own count, and no learner's count has kept up with the run, "
                f"which is at step {run_step:,}. The rate would therefore stay too high. Compute it from "
                "hf_diloco.recipe_step(step), or use a scheduler such as LambdaLR that steps with the optimizer, and "
                "resume the run."
            )

    def _is_behind(self) -> bool:
        # Rank 0 may read the run's step for its log, so the ranks can differ.
        return all(self._member.data.gather(self._member.learner.script_rate.offer == RATE_IS_BEHIND))
