"""Protects a run from a learning rate that starts again with each process.

Only schedulers that step with the optimizer can be moved to the run's position. A rate that the script writes into
``param_groups``, or that changes once per epoch, follows the script's own count, so a restart brings back its peak.

While such a rate decays, the most advanced process has the lowest. Each learner therefore offers its rate as a limit,
and a process that is late or slow stays below the lowest offer until its own rate gets there. The limit never raises a
rate, and a schedule that rises again after falling has none. Limits are multiples of the rate that the optimizer was
created with, so a script that is restarted with another peak keeps the ratio. If all processes are behind, none knows
the run's rate, and ``integrations/shared/lagging_rate.py`` stops them.

A loop may have to take two steps before it is known how its scheduler counts them. Its learners offer the scheduled
rate too, which limits only those steps of a later process.

A script can also compute its rate from ``recipe_step``. That explains a change only if it has read the step since the
previous rate, because it may read it for another purpose, such as a log. Only rank 0 may do so, so reading the step
affects the warning and the offer, but never whether a limit applies.
"""

import logging
import math
from collections.abc import Callable

from hf_diloco.protocol.schedule import NO_RATE_LIMIT, RATE_IS_BEHIND

logger = logging.getLogger(__name__)

# This stands for a rate of 0, because that value means no limit.
_MIN_LIMIT = 1e-12


class ScriptRate:
    """Watches the largest rate that a script gives its optimizer. All ranks come to the same factors.

    Attributes:
        offer: The limit that this process proposes, or None while it may be behind the run.
        awaits_scheduler: Whether the script has a scheduler that is yet to be moved to the run's position.
        lacks_steps: Whether the loop has taken far fewer steps than the run since it joined. All ranks must agree.
        falls_by_steps: Whether a rate that falls does so with those steps, because the run does not count epochs.
    """

    def __init__(self) -> None:
        self.offer: float | None = None
        self.awaits_scheduler = False
        self.lacks_steps = self.falls_by_steps = False
        self._has_awaited_scheduler = False
        self._follows_run: Callable[[], bool] = lambda: True
        self._is_late = False
        self._ignored_limit = NO_RATE_LIMIT
        self._num_steps = 0
        self._previous = 0.0
        self._has_fallen = self._is_cyclic = False
        self._has_read_step = False
        self._follows_own_count = self._was_limited = False
        self._is_first_rank = False

    def begin(
        self, follows_run: Callable[[], bool], limit: float, *, is_late: bool, has_resumed: bool, is_first_rank: bool
    ) -> None:
        """Start watching, after the learner has joined.

        Args:
            follows_run: A function that returns whether the current rate comes from a scheduler that follows the run.
            limit: The run's limit on joining.
            is_late: Whether the run has taken steps without this process.
            has_resumed: Whether the script has loaded a checkpoint.
            is_first_rank: Whether this rank speaks for the learner.
        """
        self._follows_run = follows_run
        self._is_late = is_late or limit != NO_RATE_LIMIT
        # A script that has restored its count may be the one that left this limit, and its rate may be due to rise.
        self._ignored_limit = limit if has_resumed else NO_RATE_LIMIT
        self._is_first_rank = is_first_rank

    def record_read(self) -> None:
        """Record that the script has read the run's step, from which it may compute its next rate."""
        self._has_read_step = True

    def step(self, rate: float, limit: float) -> float:
        """Record the script's rate for the next step, and return the factor that keeps it within the run's limit."""
        previous, self._previous = self._previous, rate
        has_followed_step, self._has_read_step = self._has_read_step, False
        self._num_steps += 1
        has_limit = (self._is_late or self.lacks_steps) and limit not in (NO_RATE_LIMIT, self._ignored_limit)
        if self.awaits_scheduler:
            self._has_awaited_scheduler = True
            return limit / rate if has_limit and rate > limit else 1.0
        if self._follows_run():
            if self._has_awaited_scheduler:
                self.offer = max(rate, _MIN_LIMIT)
            return 1.0
        # A script that sets the rate after each step takes the first one at the optimizer's initial rate.
        change = rate - previous if self._num_steps > 2 and not math.isclose(rate, previous) else 0.0
        self._is_cyclic |= self._has_fallen and change > 0
        self._has_fallen |= change < 0
        if change and not has_followed_step:
            self._warn_of_change()
            self._follows_own_count = True

        self.offer = self._offer(rate, limit)
        if has_limit and not self._is_cyclic and rate > limit:
            self._announce_limit()
            return limit / rate
        return 1.0

    def _offer(self, rate: float, limit: float) -> float | None:
        if self._is_cyclic:
            return NO_RATE_LIMIT
        if not (self._has_fallen and self._follows_own_count):
            return None if self._is_late else NO_RATE_LIMIT
        has_missed_decay = self._is_late and NO_RATE_LIMIT < limit < rate
        if has_missed_decay or (self.lacks_steps and self.falls_by_steps):
            return RATE_IS_BEHIND
        return max(rate, _MIN_LIMIT)

    def _warn_of_change(self) -> None:
        if self._is_first_rank and not self._follows_own_count:
            logger.warning(
                "The learning rate changes without a scheduler that follows the run. If it decays by the script's own "
                "count of steps or epochs, it can lag behind the run, above all after a restart. Compute it from "
                "hf_diloco.recipe_step(step), or use a scheduler such as LambdaLR that steps with the optimizer."
            )

    def _announce_limit(self) -> None:
        if self._is_first_rank and not self._was_limited:
            logger.warning(
                "The script's learning rate is above the one that the run has reached. This learner uses the run's "
                "until the script has caught up."
            )
        self._was_limited = True
