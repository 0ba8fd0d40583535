"""Keeps a loop's own count of steps with the run, whatever the unit of its length. All ranks agree.

Trainer's ``max_steps`` can be moved, but the ``if step >= max_steps: break`` of a loop cannot. A loop that lags catches
up by empty steps, whose number :class:`Pace` chooses. One that is ahead cannot wait, so :class:`StepBudget` gives it
longer steps. That happens if another learner slows down, leaves or loses its work.
"""

import copy
import math

from hf_diloco.protocol.learner.position import Position
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, Schedule

# A step has at most this many times the script's batches, because the model would learn little from the others.
MAX_SHARE = 4.0
# A difference is spread over this part of the remaining steps, so that little of it is left at the end.
_CATCH_UP_SHARE = 0.25
# At the largest share, these steps repeat what a learner usually holds unmerged when it crashes.
_MAX_RESERVE_STEPS = 8
_MIN_TOLERATED_STEPS = 2
# A learner only estimates the progress of the run, so it may find itself this many steps further ahead.
_MARGIN_STEPS = 2
# A count that sets the rate trails by at most this part of the remaining steps, besides that margin.
_MAX_TRAILING_SHARE = 0.25


class StepBudget:
    """The optimizer steps that a script takes before it leaves its loop.

    Args:
        num_steps: All of them.
        num_taken: Those that it has taken, including before it resumed.
        epoch_step: The count of a resumed script that derives it from its epoch, as Transformers' examples can.

    Attributes:
        has_longer_steps: Whether a step can be longer than the script's, which takes gradient accumulation. Otherwise,
            a loop that is left alone cannot catch up, so it stays ahead by the work that the others may lose.
        sets_rate: Whether the learning rate may follow this count. The loop then uses up that reserve toward the end
            of the run, so that it trains through its whole decay.
    """

    def __init__(self, num_steps: int, num_taken: int, epoch_step: int = 0) -> None:
        self.num_steps = num_steps
        self.num_taken = num_taken
        self.has_longer_steps = True
        self.sets_rate = False
        self._has_divided = False
        self._num_doubtful = max(epoch_step - num_taken, 0)

    @classmethod
    def in_run(cls, position: Position, num_taken: int, epoch_share: float, *, has_peers: bool) -> StepBudget:
        """Return the budget of a loop that has just joined, and whose checkpoint's epoch is at ``epoch_share``."""
        num_steps = position.num_planned_steps or 1
        if position.has_fixed_steps and position.num_script_steps and has_peers:
            # Another site may need more steps for its epochs.
            num_steps = min(num_steps, position.num_script_steps)
        return cls(num_steps, num_taken, round(num_steps * epoch_share))

    def in_updates(self, num_steps: int) -> StepBudget:
        """Return the budget of a loop that was planned in batches, and accumulates them by hand."""
        budget = StepBudget(num_steps, self.num_taken)
        budget.has_longer_steps, budget.sets_rate = False, self.sets_rate
        return budget

    def until_end_of(self, position: Position, *, is_upper_bound: bool = False) -> StepBudget:
        """Return the steps that the script would count alone until the run ends, an estimate by tokens."""
        if position.has_script_length:
            return self
        estimate = position.schedule.recipe_steps * (1 + LENGTH_TOLERANCE if is_upper_bound else 1)
        budget = copy.copy(self)
        budget.num_steps = min(self.num_steps, max(math.ceil(estimate), 1))
        return budget

    @property
    def _num_tolerated(self) -> int:
        return max(math.ceil(LENGTH_TOLERANCE * self.num_steps), _MIN_TOLERATED_STEPS)

    @property
    def num_left(self) -> int:
        """The steps until the script's last one. It is negative if the script has continued beyond that."""
        return self.num_steps - self.num_taken

    @property
    def num_surely_left(self) -> int:
        """The steps that are left even if the script has derived its count from the epoch of its checkpoint."""
        return self.num_left - self._num_doubtful

    @property
    def may_be_spent(self) -> bool:
        """Whether the script has taken its last step, if it has derived its count from the epoch of its checkpoint."""
        return self.num_surely_left <= 0

    @property
    def is_nearly_spent(self) -> bool:
        """Whether so few steps are left that a complete run should wait for them, and for a save at the last one."""
        return 0 < self.num_left <= self._num_tolerated

    @property
    def max_lead(self) -> float:
        """The most steps by which the run is ahead of a loop that keeps pace with it, because of the loop's reserve."""
        return MAX_SHARE * min(self._num_tolerated, _MAX_RESERVE_STEPS) + self._num_tolerated

    def wanted_share(self, position: Position, num_by_hand: int) -> float:
        """Return the share of the script's step to train next, for a loop that accumulates this many by hand."""
        schedule, budget = position.schedule, self
        if position.is_by_epochs:
            budget = self.in_updates(self.num_steps // num_by_hand) if num_by_hand > 1 else self
            share = budget.share_with_reserve(schedule, position.share)
        elif position.counts_recipe_steps:
            # Before this process has had another share, `count_examples` would take a short step for a whole one.
            self._has_divided |= schedule.batch_share != 1
            share = self.share_until_last_step(schedule, has_divided=self._has_divided)
        else:
            return schedule.batch_share
        return max(share, budget.min_share(position.share))

    def min_share(self, progress: float) -> float:
        """Return the smallest share of the next step with which the loop cannot run out of steps before the run."""
        num_spare = self.num_surely_left - (1 - progress) * self.num_steps
        return 0.0 if self.has_longer_steps or num_spare >= _MARGIN_STEPS else 1.0

    def share_with_reserve(self, schedule: Schedule, progress: float) -> float:
        """Return the share of the next step for a loop that ends with the run, as it does in a run by epochs."""
        num_reserved = max(min(self._num_tolerated, _MAX_RESERVE_STEPS), self._num_ahead(schedule))
        num_reserved = self.kept_of(num_reserved, progress)
        num_left = self.num_surely_left
        num_missing = (1 - progress) * schedule.recipe_steps + num_reserved - num_left
        return _corrected(schedule, max(num_missing, 0), num_left)

    def share_until_last_step(self, schedule: Schedule, *, has_divided: bool = False) -> float:
        """Return the share of the next step in a run by steps, whose examples should last until the loop's end."""
        num_run_steps = (1 - schedule.progress) * schedule.recipe_steps
        # The run does not wait for a loop that is far behind.
        num_left = self.num_left if self.num_left <= num_run_steps + self._num_tolerated else num_run_steps
        # Such a loop has steps to spare, which serve as its reserve.
        num_wanted_ahead = self.kept_of(self._num_ahead(schedule), schedule.progress)
        num_ahead = min(self.num_left - num_left, num_wanted_ahead)
        num_missing = num_run_steps - num_left + num_wanted_ahead - num_ahead
        # A learner that has always trained alone keeps the steps of plain training. One whose peers have just finished
        # also gets the whole batch, but must not delay the end with it.
        if schedule.batch_share == 1 and not has_divided:
            num_missing = max(num_missing, 0)
        return _corrected(schedule, num_missing, num_left)

    def num_reserved(self, schedule: Schedule) -> float:
        """Return the steps by which the count should trail the run, to repeat work that other learners may lose."""
        if not schedule.recipe_steps:  # Such a run repeats no work.
            return 0.0
        own_share = schedule.recipe_steps / self.num_steps * schedule.batch_share / max(schedule.batch_growth, 1)
        return self._num_ahead(schedule._replace(batch_share=min(own_share, 1)))

    def kept_of(self, num_reserved: float, progress: float) -> float:
        """Return how much of a reserve the loop still keeps at a share of the run."""
        if not self.sets_rate:
            return num_reserved
        return min(num_reserved, _MAX_TRAILING_SHARE * max(1 - progress, 0) * self.num_steps)

    def _num_ahead(self, schedule: Schedule) -> float:
        if self.has_longer_steps:
            return 0.0
        return (1 - schedule.batch_share) * MAX_SHARE * min(self._num_tolerated, _MAX_RESERVE_STEPS)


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

    def num_due(self, budget: StepBudget, schedule: Schedule, share: float, first_count: int) -> int:
        """Return the empty steps that a loop lacks when the run has reached ``share``, which may be negative.

        ``first_count`` is the loop's count when it joined. The reserve stays when others leave, because a learner may
        hear that it is alone before it hears what they have lost.
        """
        self._num_reserved = max(self._num_reserved, budget.num_reserved(schedule))
        share = min(share, 1)
        target = share * budget.num_steps - self._num_still_missed(budget.num_steps, share, first_count)
        count = budget.num_steps - budget.num_surely_left
        return math.floor(target - _MARGIN_STEPS - budget.kept_of(self._num_reserved, share) - count)

    def _num_still_missed(self, num_steps: int, share: float, first_count: int) -> float:
        missed_share = self._first_share - first_count / num_steps
        catch_up_share = min(missed_share, 1 - self._first_share)
        if catch_up_share <= 0:
            return 0.0
        closed = max(share - self._first_share, 0) / catch_up_share
        return num_steps * missed_share * max(1 - closed, 0)


def _corrected(schedule: Schedule, num_missing: float, num_left: float) -> float:
    if num_left <= 0:
        return schedule.batch_share
    factor = 1 + num_missing / max(_CATCH_UP_SHARE * num_left, 1)
    return min(schedule.batch_share * max(factor, 0), MAX_SHARE)
