"""Decides when a recipe diverges, so that training its lost work again would never end. Performs no I/O.

Only the work that resets discard counts, because crashes and preemptions say nothing about the recipe. Each merged step
makes up for several discarded ones. A run that goes on therefore takes at most a fixed multiple of its steps.
"""

from collections.abc import Set

_LOST_PER_MERGED_STEP = 9
# Per learner. A stretch of bad examples also causes resets, so there is time to get past it.
_MIN_RESETS = 8
_MIN_LOST_INTERVALS = 8


class Setbacks:
    """Follows the resets since the run last made up for all of its discarded steps.

    Attributes:
        num_resets: The number of those resets.
        first_step: The step of the global model at the first of them.
    """

    def __init__(self, sync_every: int) -> None:
        self.num_resets = 0
        self.first_step = 0
        self._sync_every = sync_every
        self._num_lost_steps = 0.0
        self._learner_ids: set[int] = set()

    def record_reset(self, learner_id: int, num_steps: int, outer_step: int) -> None:
        """Count a reset that discards a learner's steps."""
        if not self.num_resets:
            self.first_step = outer_step
        self.num_resets += 1
        self._num_lost_steps += num_steps
        self._learner_ids.add(learner_id)

    def record_progress(self, num_steps: float) -> None:
        """Count merged steps, as a mean over the fragments."""
        self._num_lost_steps -= _LOST_PER_MERGED_STEP * num_steps
        if self._num_lost_steps <= 0:
            self.num_resets, self._num_lost_steps = 0, 0.0
            self._learner_ids.clear()

    def is_hopeless(self, working_ids: Set[int]) -> bool:
        """Return whether the run must stop. While any learner trains without resets, the others are at fault."""
        num_learners = max(len(working_ids), 1)
        has_lasted = self._num_lost_steps >= num_learners * _MIN_LOST_INTERVALS * self._sync_every
        return has_lasted and self.num_resets >= num_learners * _MIN_RESETS and working_ids <= self._learner_ids
