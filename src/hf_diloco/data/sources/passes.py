"""Starts any epoch of a stream whose order depends on its earlier passes.

A learner does not read its epochs one after the other. It may join in a later epoch, leave the end of an epoch to
others, or go back for the examples of a failed learner. It must still find the same order as all other learners.

A restarted learner reads such a stream again from the start of the epoch, and shows its progress if that takes long. If
the stream carries a cursor or a generator over from one pass to the next, it reads all earlier epochs too. To avoid
this, give the dataset a `set_epoch` method, and compute the order from the epoch number.
"""

from collections.abc import Callable, Sequence
from typing import Any

from hf_diloco.data.sources.dataset_state import Attribute, DatasetState


class CountedPasses:
    """The passes of a stream that derives its order from counters, which increase by one with each pass."""

    def __init__(self, counters: Sequence[Attribute]) -> None:
        self._counters = counters

    def set_counters(self, epoch: int) -> None:
        """Give the counters the values that they have after ``epoch`` passes."""
        for counter in self._counters:
            setattr(counter.owner, counter.name, counter.value + epoch)

    def go_to(self, epoch: int, start_pass: Callable[[int], None], finish_pass: Callable[[], None]) -> None:
        """Start an epoch directly."""
        self.set_counters(epoch)
        start_pass(epoch)


class CumulativePasses:
    """The passes of a stream that carries a cursor, a buffer or a generator over from each pass to the next."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self._epoch = -1  # of the current pass
        self._starts: dict[int, DatasetState] = {}  # of the first epoch and the two latest ones

    def go_to(self, epoch: int, start_pass: Callable[[int], None], finish_pass: Callable[[], None]) -> None:
        """Start an epoch by reading up to it, from the current position or from the saved start of an earlier epoch."""
        if epoch <= self._epoch:
            self._epoch = max(known for known in self._starts if known <= epoch)
            self._starts[self._epoch].restore()
            start_pass(self._epoch)
        while self._epoch < epoch:
            finish_pass()
            self._starts = {known: state for known, state in self._starts.items() if known in (0, self._epoch)}
            self._epoch += 1
            self._starts[self._epoch] = DatasetState(self._dataset)
            start_pass(self._epoch)


Passes = CountedPasses | CumulativePasses
