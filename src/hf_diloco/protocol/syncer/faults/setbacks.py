"""Decides when a recipe diverges, so that training its lost work again would never end. Performs no I/O.

Only the work that resets discard counts, because crashes and preemptions say nothing about the recipe. Each merged step
makes up for several discarded ones. A run that goes on therefore takes at most a fixed multiple of its steps.
"""

from collections.abc import Set
from typing import NamedTuple

_LOST_PER_MERGED_STEP = 9
# Per learner. A stretch of bad examples also causes resets, so there is time to get past it.
_MIN_RESETS = 8
_MIN_LOST_INTERVALS = 8


class Setbacks(NamedTuple):
    """The resets since the run last made up for all of its discarded steps. They outlast a restart of the syncer.

    Attributes:
        num_resets: The number of those resets.
        first_step: The step of the global model at the first of them.
        num_lost_steps: The discarded steps that the run has yet to make up for.
        learner_ids: The learners that were reset.
        stop_reason: What was wrong with the last update, once the run must stop.
    """

    num_resets: int = 0
    first_step: int = 0
    num_lost_steps: float = 0.0
    learner_ids: tuple[int, ...] = ()
    stop_reason: str = ""

    def after_reset(self, learner_id: int, num_steps: int, outer_step: int) -> Setbacks:
        """Count a reset that discards a learner's steps."""
        return Setbacks(
            num_resets=self.num_resets + 1,
            first_step=self.first_step if self.num_resets else outer_step,
            num_lost_steps=self.num_lost_steps + num_steps,
            learner_ids=tuple(sorted({*self.learner_ids, learner_id})),
        )

    def after_progress(self, num_steps: float) -> Setbacks:
        """Count merged steps, as a mean over the fragments. They do not revoke the decision to stop."""
        num_lost_steps = self.num_lost_steps - _LOST_PER_MERGED_STEP * num_steps
        return self._replace(num_lost_steps=num_lost_steps) if num_lost_steps > 0 or self.stop_reason else Setbacks()

    def is_hopeless(self, working_ids: Set[int], sync_every: int) -> bool:
        """Return whether the run must stop. While any learner trains without resets, the others are at fault."""
        num_learners = max(len(working_ids), 1)
        has_lasted = self.num_lost_steps >= num_learners * _MIN_LOST_INTERVALS * sync_every
        return has_lasted and self.num_resets >= num_learners * _MIN_RESETS and working_ids <= set(self.learner_ids)
