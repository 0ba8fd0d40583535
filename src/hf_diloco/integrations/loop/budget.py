"""Fits the share of a loop's steps to the number of steps that its script counts.

Trainer's ``max_steps`` can be moved, but the ``if step >= max_steps: break`` of a loop cannot. A divided step should
advance the run by one step of the recipe. It does less if another learner slows down, leaves or loses its work, so the
loop then takes longer steps until it has caught up.
"""

import math

from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, Schedule

# A step has at most this many times the script's batches, because the model would learn little from the others.
MAX_SHARE = 4.0
# A difference is spread over this part of the remaining steps, so that little of it is left at the end.
_CATCH_UP_SHARE = 0.25
# At the largest share, these steps repeat what a learner usually holds unmerged when it crashes.
_MAX_RESERVE_STEPS = 8
_MIN_TOLERATED_STEPS = 2


class StepBudget:
    """The optimizer steps that a script takes before it leaves its loop.

    Args:
        num_steps: All of them.
        num_taken: Those that it has taken, including before it resumed.
        epoch_step: The count of a resumed script that derives it from its epoch, as Transformers' examples can.

    Attributes:
        has_longer_steps: Whether a step can be longer than the script's, which takes gradient accumulation. Otherwise,
            a loop that is left alone cannot catch up, so it stays ahead by the work that the others may lose.
    """

    def __init__(self, num_steps: int, num_taken: int, epoch_step: int = 0) -> None:
        self.num_steps = num_steps
        self.num_taken = num_taken
        self.has_longer_steps = True
        self._num_doubtful = max(epoch_step - num_taken, 0)
        self._num_tolerated = max(math.ceil(LENGTH_TOLERANCE * num_steps), _MIN_TOLERATED_STEPS)

    @property
    def num_left(self) -> int:
        """The steps until the script's last one. It is negative if the script has continued beyond that."""
        return self.num_steps - self.num_taken

    @property
    def may_be_spent(self) -> bool:
        """Whether the script has taken its last step, if it has derived its count from the epoch of its checkpoint."""
        return self.num_left <= self._num_doubtful

    @property
    def is_nearly_spent(self) -> bool:
        """Whether so few steps are left that a complete run should wait for them, and for a save at the last one."""
        return 0 < self.num_left <= self._num_tolerated

    @property
    def max_lead(self) -> float:
        """The most steps by which the run is ahead of a loop that keeps pace with it, because of the loop's reserve."""
        return MAX_SHARE * min(self._num_tolerated, _MAX_RESERVE_STEPS) + self._num_tolerated

    def share_with_reserve(self, schedule: Schedule, progress: float) -> float:
        """Return the share of the next step for a loop that ends with the run, as it does in a run by epochs."""
        num_reserved = max(min(self._num_tolerated, _MAX_RESERVE_STEPS), self._num_ahead(schedule))
        num_left = self.num_left - self._num_doubtful
        num_missing = (1 - progress) * schedule.recipe_steps + num_reserved - num_left
        return _corrected(schedule, max(num_missing, 0), num_left)

    def share_until_last_step(self, schedule: Schedule, *, has_divided: bool = False) -> float:
        """Return the share of the next step in a run by steps, whose examples should last until the loop's end."""
        num_run_steps = (1 - schedule.progress) * schedule.recipe_steps
        # The run does not wait for a loop that is far behind.
        num_left = self.num_left if self.num_left <= num_run_steps + self._num_tolerated else num_run_steps
        # Such a loop has steps to spare, which serve as its reserve.
        num_wanted_ahead = self._num_ahead(schedule)
        num_ahead = min(self.num_left - num_left, num_wanted_ahead)
        num_missing = num_run_steps - num_left + num_wanted_ahead - num_ahead
        # A learner that has always trained alone keeps the steps of plain training. One whose peers have just finished
        # also gets the whole batch, but must not delay the end with it.
        if schedule.batch_share == 1 and not has_divided:
            num_missing = max(num_missing, 0)
        return _corrected(schedule, num_missing, num_left)

    def _num_ahead(self, schedule: Schedule) -> float:
        if self.has_longer_steps:
            return 0.0
        return (1 - schedule.batch_share) * MAX_SHARE * min(self._num_tolerated, _MAX_RESERVE_STEPS)


def _corrected(schedule: Schedule, num_missing: float, num_left: float) -> float:
    if num_left <= 0:
        return schedule.batch_share
    factor = 1 + num_missing / max(_CATCH_UP_SHARE * num_left, 1)
    return min(schedule.batch_share * max(factor, 0), MAX_SHARE)
