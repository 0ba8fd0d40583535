"""Supplies an Accelerate loop with the batches that the syncer assigns to this learner."""

import copy
import math
from collections import deque
from collections.abc import Generator
from contextlib import closing
from typing import Any, Protocol

from hf_diloco.data.readers.batch import Batch
from hf_diloco.errors import UnsupportedError
from hf_diloco.integrations.loop.loaders import set_pass_length
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.learner.data.feed import SpanFeed


class Padding(Protocol):
    """The source of the batches that a loop receives again, for its empty steps."""

    def batches_that_are_due(self) -> Generator[Any]:
        """Yield the batches that follow the latest new one."""

    def before_batch(self, batch: Any) -> None:
        """Record a new batch."""

    def num_expected_batches(self, end_share: float, num_new_batches: int) -> int:
        """Estimate how many batches it adds until the run reaches ``end_share``."""


class LoopData:
    """Splits the batches assigned to this learner into dataloader passes, one per ``for batch in dataloader`` loop.

    If the run length is set in epochs, a pass covers this learner's share of one epoch, and ``len(dataloader)``
    describes that share. If it is set in steps, a pass keeps its length, so that the script reaches its planned steps.
    A stream without a length ends each pass when the run has read all of it, as it does under DDP.

    Batches that are fetched at the start of a pass but not trained on are yielded again later. As a result, no data is
    lost if a script inspects a batch before training, or skips batches when it resumes from a checkpoint.

    Args:
        accelerator: The learner's accelerator.
        dataloader: The prepared training dataloader.
        member: The learner's ``Membership``. The run must use data distribution.
        first_epoch: The epoch to resume at. The first pass also repeats any steps that were lost in earlier epochs.

    Attributes:
        may_skip: Whether the script may skip batches. If True, the first step's batches repeat until it trains on them.
        counts_passes: Whether the script is known to start at the first epoch of the run. If True, a pass that would be
            empty uses one step of data from the next epoch, so that the script's epoch counter stays correct.
    """

    def __init__(self, accelerator: Any, dataloader: Any, member: Membership, first_epoch: int = 0) -> None:
        assert member.feed is not None
        self.may_skip = member.learner.global_step > 0
        self.counts_passes = False
        self.epoch = first_epoch  # the index of the epoch that the latest pass has read
        self.batch: Batch | None = None  # the latest one that the loop has received
        self._accelerator = accelerator
        self._loader = dataloader
        self._own_length = len(dataloader) if member.position.is_by_epochs else 0
        self._member = member
        self._feed = member.feed
        self._untrained: list[Batch] = []  # served in a pass that has not trained yet
        self._returned: deque[Batch] = deque()  # to serve again
        self._is_probing = True  # the loop has not trained in the current pass
        self._is_reading_ahead = False  # the loop has not trained on the last batch
        self._has_stepped = False  # since the last batch
        self._is_in_pass = False
        self._has_completed_pass = False  # The loop has read the latest pass to its end.
        self._has_checked_reads = False

    @property
    def num_untrained(self) -> int:
        """The number of batches fetched in this pass before the loop started training, or 0 once it has."""
        return len(self._untrained)

    @property
    def is_at_break(self) -> bool:
        """Whether the previous batch was the last one in its epoch or in the data assigned to this learner."""
        return self._feed.is_at_break and not self._returned

    @property
    def has_batches_left(self) -> bool:
        """Whether the loop has left a pass before its end, or the script's length is known to include another pass."""
        spec = self._feed.source.spec
        if not self._has_completed_pass:
            return True
        if self._member.position.is_by_epochs:
            return self.epoch + 1 < (spec.num_epochs or 0)
        return spec.order != "stream"

    @property
    def resume_epoch(self) -> int:
        """The latest epoch at which the script could resume from a checkpoint saved now."""
        return max(self.epoch + (self.counts_passes and not self._is_in_pass), self._feed.next_epoch)

    @property
    def _ends_with_stream(self) -> bool:
        """Whether a pass of a run by steps ends with the run's epoch, rather than after ``len(dataloader)`` batches."""
        spec = self._feed.source.spec
        is_alone = self._feed.num_readers == 1  # as in plain training, where the length of a stream may be inexact
        return (
            not self._member.position.is_by_epochs and spec.order == "stream" and (spec.epoch_size is None or is_alone)
        )

    def mark_trained(self) -> None:
        """Record that the loop has computed gradients."""
        self._untrained.clear()
        self._is_probing = self._is_reading_ahead = False

    def after_batch(self, *, has_stepped: bool) -> None:
        """Record that a batch has been trained on."""
        self.mark_trained()
        self._has_stepped |= has_stepped
        self.may_skip = False

    def check_reads(self) -> None:
        """Raise ``UnsupportedError`` if the first batch of the loop has not come from the expected dataloader."""
        if not self._has_checked_reads and not self._feed.has_read:
            raise UnsupportedError(
                "The loop is not reading the dataloader given to DiLoCo, so the learners would not divide its data. "
                "Iterate over that dataloader inside the `with` block."
            )
        self._has_checked_reads = True

    def check_previous_pass(self) -> None:
        """Raise ``UnsupportedError`` if the loop has read its share of an epoch without training on it.

        The next step would report all of those batches as trained, so the run could end before they are.
        """
        has_only_read = self._has_completed_pass and self.num_untrained > self._accelerator.gradient_accumulation_steps
        if has_only_read and self._member.position.is_by_epochs and not self.may_skip:
            raise UnsupportedError(
                "The loop has read the dataloader given to DiLoCo to its end without training, which uses up one of "
                "the run's epochs. Put such a pass, including its `for` line, inside `with torch.no_grad():`."
            )

    def batches(self, num_skipped: int = 0, padding: Padding | None = None) -> Generator[Any]:
        """Yield one dataloader pass. If the run length is set in steps, the pass is ``num_skipped`` batches shorter."""
        if not self.counts_passes:
            self.epoch = max(self.epoch, self._feed.next_epoch)
        elif not self._is_probing:
            self.epoch += 1
        self._put_back()
        self._is_probing = self._is_in_pass = True
        self._has_completed_pass = False
        self._loader.begin()
        try:
            number = num_skipped
            while True:
                number += 1
                if (batch := self._next_batch()) is None:
                    return
                if self._ends_with_stream and batch.epoch > self.epoch:
                    if number == num_skipped + 1:
                        self.epoch = batch.epoch
                    else:  # another learner has read the end of the stream
                        self._returned.appendleft(batch)
                        self._has_completed_pass = True
                        return
                is_last = self._is_last(number)
                self._loader.end_of_dataloader = is_last  # accelerator.accumulate then completes the step
                if self._member.position.is_by_epochs:
                    num_left = self._num_batches_after(batch, number)
                    if padding is not None and num_left:
                        num_left += padding.num_expected_batches(self._end_share(batch), num_left + 1)
                    # A script that only inspects a batch may still compute its length from the dataloader.
                    set_pass_length(self._loader, None if self._is_probing and num_left else number + num_left)
                self.batch = batch
                self._has_stepped = False
                self._is_reading_ahead = True
                if self._is_probing:
                    self._untrained.append(batch)
                if padding is not None:
                    padding.before_batch(batch.inputs)
                yield copy.copy(batch.inputs) if self._is_probing else batch.inputs  # the loop may pop its labels
                if self._ends_pass(is_last, number):
                    self._has_completed_pass = True
                    return
                if padding is not None:
                    number = yield from self._repeated_batches(padding, number)
                    if self._has_completed_pass:
                        return
        finally:
            self._is_in_pass = False
            self._loader.end()

    def _repeated_batches(self, padding: Padding, number: int) -> Generator[Any, None, int]:
        """Yield the batches of the empty steps that follow batch ``number`` of the pass, and return the last number."""
        has_fixed_length = not (self._member.position.is_by_epochs or self._ends_with_stream)
        with closing(padding.batches_that_are_due()) as batches:
            for inputs in batches:
                number += 1
                is_last = self._loader.end_of_dataloader = has_fixed_length and number >= len(self._loader)
                if self._member.position.is_by_epochs:  # A new batch follows.
                    set_pass_length(self._loader, max(len(self._loader), number + 1))
                yield inputs
                if is_last:
                    self._has_completed_pass = True
                    break
        return number

    def _end_share(self, batch: Batch) -> float:
        """Return the share of a run by epochs at which the epoch of a batch ends."""
        spec = self._feed.spec
        assert spec.epoch_size is not None
        return min((batch.epoch + 1) * spec.epoch_size / spec.limit, 1)

    def _put_back(self) -> None:
        self._returned.extendleft(reversed(self._untrained))
        self._untrained.clear()

    def _next_batch(self) -> Batch | None:
        if self.may_skip and self.num_untrained >= self._accelerator.gradient_accumulation_steps:
            self._put_back()
        if self._returned and not self._member.has_ended:
            return self._returned.popleft()
        return self._member.next_batch()

    def _num_batches_after(self, batch: Batch, number: int) -> int:
        """Estimate how many batches follow in this pass. The estimate is 0 only at the last batch."""
        feed = self._feed
        if batch.epoch > self.epoch:  # the pass borrows one step
            return 0 if self.is_at_break else -number % self._accelerator.gradient_accumulation_steps
        if self.is_at_break and not 0 <= feed.next_epoch <= self.epoch:
            return 0
        assert feed.spec.epoch_size is not None
        has_position = isinstance(feed, SpanFeed) and batch.spans
        position = batch.spans[-1][1] if has_position else feed.position.num_read + feed.sizes.largest
        num_left = min((batch.epoch + 1) * feed.spec.epoch_size, feed.spec.limit) - position
        return max(math.ceil(num_left / (feed.sizes.largest * feed.num_readers)), 1)

    def _is_last(self, number: int) -> bool:
        if self._member.position.is_by_epochs:
            return self.is_at_break
        if self._ends_with_stream:
            return self.is_at_break and self._feed.next_epoch > self.epoch
        return number >= len(self._loader)

    def _ends_pass(self, is_last: bool, number: int) -> bool:
        if not self._member.position.is_by_epochs:
            return is_last
        if self.may_skip and self._is_probing:
            return number >= self._own_length
        if is_last and self._is_reading_ahead and self._feed.has_read and self._feed.next_epoch < 0:
            return True  # waiting for more data would end the run before the loop trains on its prefetched batches
        return self._feed.next_epoch > self.epoch and (is_last or self._has_stepped)
