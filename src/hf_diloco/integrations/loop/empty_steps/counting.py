"""Puts empty steps between the batches of a loop, and after the last one of the run."""

import math
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from typing import Any

from hf_diloco.integrations.loop.empty_steps.steps import EmptySteps
from hf_diloco.integrations.loop.loaders import OwnBatches
from hf_diloco.integrations.loop.session import LoopSession
from hf_diloco.protocol.learner.script_steps import MAX_EMPTY_STEPS
from hf_diloco.protocol.learner.step_budget import Pace

# A script that fetches more batches before it trains is skipping them, or reads its whole pass into memory.
_MAX_BATCHES_AHEAD = 64


class LoopCount:
    """Keeps the count of a loop with the run. All ranks must make the same calls.

    Args:
        session: The connection to the run.
        steps: Records and repeats the steps of the loop.
        num_passes_left: Returns how many passes the script is known to begin after this one. Each needs a step.
        has_resumed: Whether the script has loaded a checkpoint, after which it may skip batches.
        is_count_known: Whether the script's count began where the budget says. Otherwise, it is taken for the run's.
    """

    def __init__(
        self,
        session: LoopSession,
        steps: EmptySteps,
        num_passes_left: Callable[[], int],
        *,
        has_resumed: bool,
        is_count_known: bool,
    ) -> None:
        self._session = session
        self._steps = steps
        self._num_passes_left = num_passes_left
        self._position = session.member.position
        self._first_share = self._position.counted_share
        self._pace = Pace(self._first_share)
        self._num_taken_before = session.budget.num_taken
        self._is_count_known = is_count_known
        self._may_skip = has_resumed
        self._may_lag = session.member.num_missed_steps > 0
        self._num_untrained = 0  # batches since the latest backward pass
        self._num_first = 0  # batches before the first backward pass of this pass
        self._is_measuring = self._is_queue_known = False
        self._num_updates = self._num_irregular_updates = 0
        self._is_irregular = self._reads_ahead = False
        session.keeps_pace = lambda: self.keeps_pace

    @property
    def follows_run(self) -> bool:
        """Whether the run's position can be converted into the script's count, as far as its batches have shown."""
        # A run by epochs is planned in batches, and they are counted by their backward passes.
        is_irregular = 2 * self._num_irregular_updates > self._num_updates or self._session.observed.count_varies
        return not (self._position.is_by_epochs and is_irregular)

    @property
    def keeps_pace(self) -> bool:
        """Whether empty steps can be put between the loop's batches."""
        return self.follows_run and not self._reads_ahead

    @property
    def num_left(self) -> int:
        """The steps that the script has left."""
        num_unseen = 0 if self._is_count_known or self._position.counts_recipe_steps else self._num_unseen()
        budget = self._session.budget_in_updates().until_end_of(self._position, is_upper_bound=True)
        return budget.num_left - num_unseen

    @property
    def num_left_in_pass(self) -> int:
        """The same steps, apart from those of the script's later passes."""
        return self.num_left - self._num_passes_left()

    @property
    def num_batches_per_step(self) -> int:
        """The batches of an empty step."""
        observed = self._session.observed
        num_declared = 1 if observed.is_divided else int(self._session.setup.accelerator.gradient_accumulation_steps)
        return num_declared * observed.num_by_hand

    def may_lag(self) -> bool:
        """Return False if this process has trained the whole run so far, and thus counts as in plain training."""
        member = self._session.member
        self._may_lag = self._may_lag or member.learner.schedule.batch_growth > 1 or member.has_peers()
        return self._may_lag

    def begin_pass(self, num_served: int = 0) -> None:
        """Record that the script reads the run's batches, after ``num_served`` on which it did not seem to train."""
        self._num_untrained = 0
        self._num_first, self._is_measuring = num_served, True
        self._steps.release()

    def before_batch(self, batch: Any) -> None:
        """Record a new batch of the run."""
        self._num_untrained += 1
        if not self._steps.is_needed and self.follows_run and self._num_due(self._position.counted_share) >= 0:
            self._steps.is_needed = self.may_lag()
        self._steps.record_batch(batch)

    def after_training(self) -> None:
        """Record that the script has computed gradients."""
        if self._num_updates or not self._may_skip:
            self._is_irregular |= self._num_untrained > 1
        if self._num_untrained and self._is_measuring:
            self._measure_queue()
        self._num_untrained = 0

    def _measure_queue(self) -> None:
        """Find out how many batches the script holds in reserve, which it fetches only at the start of a pass."""
        if not self._num_first and self._num_untrained > 1:
            self._num_first = self._num_untrained
            return
        num_held = max(self._num_first - self._num_untrained, 0)
        self._is_measuring, self._is_queue_known = False, True
        if num_held <= _MAX_BATCHES_AHEAD:
            self._steps.hold_batches(num_held)
        elif self._num_updates > 1 or not self._may_skip:
            self._reads_ahead = True

    def after_update(self) -> None:
        """Record an optimizer step of the run."""
        self._num_updates += 1
        self._num_irregular_updates += self._is_irregular
        self._is_irregular = False
        self._steps.record_update()

    def batches_that_are_due(self) -> Generator[Any]:
        """Yield the batches of the empty steps that the count lacks. Call this after each new batch."""
        session = self._session
        is_ready = not session.member.has_ended and session.observed.is_known and self._is_queue_known
        if not (is_ready and self._steps.can_repeat and self.keeps_pace):
            return
        for _ in range(min(self._num_due(self._position.counted_share), self.num_left_in_pass - 1, MAX_EMPTY_STEPS)):
            if not (yield from self._repeated_step()):
                return

    def num_expected_batches(self, end_share: float, num_new_batches: int) -> int:
        """Estimate the batches of the empty steps until the run reaches ``end_share``, after this many new ones."""
        if not (self._steps.is_needed and self.keeps_pace):
            return 0
        session = self._session
        num_declared = int(session.setup.accelerator.gradient_accumulation_steps)
        per_step = session.member.learner.schedule.mean_part(num_declared) if session.observed.is_divided else None
        num_new_steps = math.ceil(num_new_batches / (per_step or self.num_batches_per_step))
        return max(self._num_due(end_share) - num_new_steps, 0) * self.num_batches_per_step

    def last_batches(self, own_batches: OwnBatches) -> Generator[Any]:
        """Yield the batches of the steps that the script has left when the run has ended."""
        self._steps.is_needed = True
        while self.num_left_in_pass > 0:
            step = self._repeated_step() if self._steps.can_repeat else self._computed_step(own_batches)
            if not (yield from step):
                return

    def _repeated_step(self) -> Generator[Any, None, bool]:
        # The script may have stopped training, or may accumulate more batches than before.
        batches = (self._steps.repeat_batch() for _ in range(2 * (self.num_batches_per_step + 1)))
        return (yield from self._step(batches))

    def _computed_step(self, own_batches: OwnBatches) -> Generator[Any, None, bool]:
        """Take a step on the dataloader's own batches, which a pass that does not train reads to their end."""

        def recorded() -> Generator[Any]:
            for batch in own_batches():
                self._steps.record_batch(batch)
                yield batch

        with closing(recorded()) as batches:
            has_stepped = yield from self._step(batches)
        if has_stepped:  # Accelerate does this only after the last batch.
            self._session.setup.dataloader.end()
        return has_stepped

    def _step(self, batches: Iterator[Any]) -> Generator[Any, None, bool]:
        """Yield the batches of one empty step, and return whether the script has completed it."""
        self._steps.begin()
        try:
            for batch in batches:
                yield batch
                if not self._steps.is_active:
                    return True
            return False
        finally:
            self._steps.end()

    def _num_due(self, share: float) -> int:
        session = self._session
        budget, schedule = session.budget_in_updates().until_end_of(self._position), self._position.schedule
        num_unseen = 0 if self._is_count_known else self._num_unseen()
        return self._pace.num_due(budget, schedule, share, self._num_taken_before + num_unseen) - num_unseen

    def _num_unseen(self) -> int:
        """Return the steps that the script is assumed to have restored from a checkpoint of its own."""
        return round(self._first_share * self._session.budget_in_updates().until_end_of(self._position).num_steps)
