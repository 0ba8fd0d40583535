"""Finds out how a training loop takes its optimizer steps, which may differ from what its accelerator declares."""

from typing import Any

from hf_diloco.integrations.shared.membership import Membership

_MAX_OBSERVED_UPDATES = 8
_NUM_LASTING_UPDATES = 3  # The last update of a pass and the first of the next may be short in any loop.


class ObservedStep:
    """Counts the batches between the optimizer steps of a loop, and tells the run once their number is known.

    Attributes:
        num_batches: The batches that the loop has trained since its last optimizer step.
        num_by_hand: How many of the accelerator's steps the loop accumulates by its own count, as far as is known.
        implied_by_hand: The value at which the script's schedulers end with a run by epochs, or 0 if there is none.
        is_divided: Whether the run chooses the batches of each step, so that their number says nothing about the loop.
    """

    def __init__(self, accelerator: Any, member: Membership) -> None:
        self.num_batches = self.implied_by_hand = 0
        self.num_by_hand = 1
        self.is_divided = False
        self._accelerator = accelerator
        self._member = member
        self._may_be_cut = member.learner.global_step > 0
        self._is_known = self._uses_accumulate = self._is_out_of_step = False
        # An optimizer reports a skipped step until its next one, so the batches between the two cannot be counted.
        self._follows_skip = False
        self._num_updates = self._previous_count = self._num_other_counts = 0

    @property
    def is_known(self) -> bool:
        """Whether the loop has shown how many batches it accumulates."""
        return self._is_known

    @property
    def count_varies(self) -> bool:
        """Whether the loop has since changed that number, as in a warm-up of the batch."""
        return self._num_other_counts == _NUM_LASTING_UPDATES

    def count_in(self, num_batches: int) -> int:
        """Return how many of the accelerator's steps an update with this many batches has."""
        return 1 if self.is_divided else max(num_batches // int(self._accelerator.gradient_accumulation_steps), 1)

    def keep_whole(self) -> None:
        """Record that the loop has not ended a step when the accelerator did, so that its steps cannot be divided."""
        self.is_divided = False
        self._is_out_of_step = True
        self._report()

    def after_batch(self, *, has_stepped: bool, was_skipped: bool) -> None:
        """Record a trained batch. ``was_skipped`` says whether fp16 loss scaling has skipped its optimizer step."""
        self.num_batches += 1
        if not self._is_known:
            self._uses_accumulate |= self._accelerator.step > 0  # only `accumulate` raises this count
            if has_stepped and not self._follows_skip:
                self._observe(self.count_in(self.num_batches))
            # The script may read its step before the first updates have shown their size.
            at_least = self.count_in(self.num_batches + 1) if self._num_updates < 2 and not has_stepped else 1
            self._member.position.num_by_hand = max(self.num_by_hand, at_least)
        elif has_stepped and not self._follows_skip and self._num_other_counts < _NUM_LASTING_UPDATES:
            is_other = self.count_in(self.num_batches) != self.num_by_hand
            self._num_other_counts = self._num_other_counts + 1 if is_other else 0
            if self._num_other_counts == _NUM_LASTING_UPDATES:
                self._report()
        if has_stepped or was_skipped:
            self.num_batches = 0
            self._follows_skip = not has_stepped

    def _observe(self, count: int) -> None:
        """Take the accumulation from the first two updates, or from two later ones that agree.

        ``if step % n == 0`` makes the first update a short one. A loop that joins late or resumes may also begin near
        the end of its pass, which cuts one update in two. So does the end of a slow learner's first lease.
        """
        is_at_end = self._accelerator.gradient_state.end_of_dataloader
        self._num_updates += 1
        if self._num_updates <= 2:
            self.num_by_hand = max(self.num_by_hand, count)
        if self._num_updates == 2 and self.num_by_hand == 1 and not self._uses_accumulate:
            self._may_be_cut |= is_at_end and self._has_longer_epoch()
        if not self._may_be_cut:
            self._is_known = self._num_updates == 2
        elif self._num_updates > 2 and count == self._previous_count and not is_at_end:
            self.num_by_hand = count
            self._is_known = True
        elif count > 1:
            self.num_by_hand = max(self.num_by_hand, self.implied_by_hand)
        self._previous_count = 0 if is_at_end else count
        self._is_known |= self._num_updates == _MAX_OBSERVED_UPDATES
        if self._is_known:
            self._report()

    def _has_longer_epoch(self) -> bool:
        """Return whether the syncer leases an epoch that cannot have ended after two steps."""
        spec = self._member.feed.spec if self._member.feed else None
        return spec is not None and (spec.epoch_size or 0) > 2 * spec.step_size

    def _report(self) -> None:
        counts_by_itself = self._is_out_of_step or self.num_by_hand > 1 or not self._uses_accumulate
        num_by_hand = self.num_by_hand if self._is_known else 0
        self._member.learner.record_observed_step(num_by_hand, counts_by_itself, self.count_varies)
