"""Finds the examples of skipped batches in other epochs, so that a bad example makes learners fail only in one.

The syncer knows only positions, because the order of an epoch can depend on the data. Learners map them to indices.
"""

from collections.abc import Callable, Sequence

from hf_diloco.core.spans import Spans, SpanSet, positions_of
from hf_diloco.protocol.data_records import DataSpec


class BadExamples:
    """The indices of the bad examples of a map-style dataset.

    Args:
        spec: The run's description of the dataset.
        order: Returns the order of an epoch, as ``epoch_order`` does.
    """

    def __init__(self, spec: DataSpec, order: Callable[[int], Callable[[int], int]]) -> None:
        self._spec = spec
        self._order = order
        self._indices: set[int] = set()
        self._num_batches = 0

    def find(self, bad_batches: Sequence[Spans], spans: Spans) -> Spans:
        """Return the positions among ``spans`` that hold an example of ``bad_batches``, a list that may only grow."""
        for batch in bad_batches[self._num_batches :]:
            self._indices.update(map(self._index_at, positions_of(batch)))
        self._num_batches = len(bad_batches)
        # If a tiny dataset has no other examples, the search for the next batch would never end.
        if not 0 < len(self._indices) < (self._spec.epoch_size or 0):
            return ()
        found = (position for position in positions_of(spans) if self._index_at(position) in self._indices)
        return tuple(SpanSet.of((position, position + 1) for position in found))

    def _index_at(self, position: int) -> int:
        epoch, (first, _) = self._spec.epoch_at(position)
        return self._order(epoch)(position - first)
