"""Lets the ranks of a preempted learner stop together, without waiting for the end of a long step."""

import time
from collections.abc import Callable

from hf_diloco.learner.ranks.agreement import Ranks

_SHORT_STEPS_PER_VOTE = 16  # to notice that steps have become long


class StopVote:
    """Agrees on the batch after which all ranks stop. All ranks must call the same methods in the same order.

    The header that ranks exchange after each step also carries stop requests, but takes up to two steps to do so. That
    suffices for short steps, so the ranks vote at every step and micro-batch only while their steps are long.

    Args:
        ranks: The ranks of the learner.
        requested: Returns whether this rank must stop.
        short_step_seconds: The duration up to which a step is completed rather than abandoned.

    Attributes:
        has_passed: Whether the ranks have agreed to stop.
    """

    def __init__(self, ranks: Ranks, requested: Callable[[], bool], short_step_seconds: float) -> None:
        self.has_passed = False
        self._ranks = ranks
        self._requested = requested
        self._short_step_seconds = short_step_seconds
        self._began_at = time.monotonic()
        self._was_long = False  # the last step, on any rank
        self._num_steps = 0
        self._pending: Callable[[], list[bool]] | None = None

    def begin_step(self) -> None:
        """Start timing a step."""
        self._began_at = time.monotonic()

    def after_micro_batch(self) -> bool:
        """Return whether to abandon the current step.

        Several ranks read the result one micro-batch later, so that uneven batches do not make them wait.
        """
        self._collect()
        if not self.has_passed and self._votes_in_this_step:
            self._pending = self._ranks.start_vote([self._requested() and (self._was_long or self._is_long)])
            if self._ranks.size == 1:
                self._collect()
        return self.has_passed

    def after_step(self) -> None:
        """Vote after an optimizer step. This blocks, but the ranks have just synchronized their gradients."""
        self._collect()
        if self._votes_in_this_step:
            stops, self._was_long = self._ranks.start_vote([self._requested(), self._is_long])()
            self.has_passed = self.has_passed or stops
        self._num_steps += 1

    def after_prediction(self) -> None:
        """Vote after an evaluation batch. This blocks, but the ranks have just gathered their predictions."""
        self._collect()
        self._pending = self._ranks.start_vote([self._requested()])
        self._collect()

    @property
    def _is_long(self) -> bool:
        return time.monotonic() - self._began_at > self._short_step_seconds

    @property
    def _votes_in_this_step(self) -> bool:
        return self._ranks.size == 1 or self._was_long or self._num_steps % _SHORT_STEPS_PER_VOTE == 0

    def _collect(self) -> None:
        pending, self._pending = self._pending, None
        if pending is not None and pending()[0]:
            self.has_passed = True
