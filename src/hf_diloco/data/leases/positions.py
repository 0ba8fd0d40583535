"""Position maps, which hold everything that the ledger needs to know about one kind of dataset."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from hf_diloco.core.spans import Span, Spans, SpanSet, size_of
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.leases.state import DatasetState, Reader
from hf_diloco.protocol.data_records import UNLIMITED, DataPlan, DataSpec, Lease, Spare
from hf_diloco.protocol.messages import DataRequest

_MAX_REWIND = 50_000  # examples that a learner re-reads from the start of a stream to fill a gap in mid-epoch


class Demand(NamedTuple):
    """A request, together with what the ledger knows about the dataset's other learners."""

    learner_id: int
    request: DataRequest
    readers: Mapping[int, Reader]  # the active learners of the dataset, and the one that asks
    taken: SpanSet  # the positions that are not free
    trial: Callable[[bool], Spans]  # returns suspect positions to lease first, given whether nothing else is left


class Offer(NamedTuple):
    """The answer to a :class:`Demand`. The fields are those of :class:`~hf_diloco.protocol.messages.DataLease`."""

    leases: tuple[Lease, ...]
    spare: tuple[Spare, ...]
    is_scarce: bool
    bookmark: str = ""
    bookmark_files: str = ""
    starts_pass_early: bool = False
    revoked: Spans = ()


class PositionMap(ABC):
    """Knows how the positions of one dataset map to examples, and so which of them a learner should read next."""

    def __init__(self, data: DatasetState) -> None:
        self.data = data

    @abstractmethod
    def join(self, learner_id: int, spec: DataSpec, readers: Mapping[int, Reader], num_learners: int) -> DataPlan:
        """Register a learner that has connected, and return how it must read the data."""

    @abstractmethod
    def offer(self, demand: Demand) -> Offer:
        """Choose the positions to lease."""

    @abstractmethod
    def free(self, reader: Reader, taken: SpanSet) -> list[Span]:
        """Return the positions that may be leased to a learner, in ascending order."""

    @abstractmethod
    def drop(self, spans: Spans) -> None:
        """Record positions that a reader has passed without finding an example to train on."""

    @abstractmethod
    def progress(self, taken: SpanSet, num_pending: Iterable[int]) -> int:
        """Count the examples that the run has read, given how many taken positions of each learner do not count."""

    @abstractmethod
    def coverage(self) -> Coverage:
        """Return how much of the dataset has been trained on."""

    def mark_trained(self, spans: Spans) -> None:
        """Record positions whose step has been merged in every fragment."""
        self.data.trained.add(spans)

    def _free_within(self, span: Span, reader: Reader, taken: SpanSet) -> list[Span]:
        excluded = SpanSet.of([*self.data.quarantine.withheld, *reader.failed_twice])
        return taken.missing(excluded.missing([span]))


class IndexedPositions(PositionMap):
    """The positions of a map-style dataset, which can be read in any order."""

    def join(self, learner_id: int, spec: DataSpec, readers: Mapping[int, Reader], num_learners: int) -> DataPlan:
        readers[learner_id].block_size = spec.block_size
        return DataPlan(self.data.spec, self.data.epoch_ends)

    def offer(self, demand: Demand) -> Offer:
        reader, count = demand.readers[demand.learner_id], demand.request.num_wanted
        free = self.free(reader, demand.taken)
        trial = demand.trial(not free and not reader.held) if count > 0 else ()
        if len(demand.readers) > 1:  # leases shrink towards the end, so that all learners finish together
            share = max(size_of(free) // (2 * len(demand.readers)), 2 * reader.step_size)
            count = min(count, share - size_of(reader.held))
        trial = () if free and self._out_of_reach(reader).common(trial) else trial
        spans = trial + self._first(count - size_of(trial), free, reader.block_size or reader.step_size)
        spare = self._spare(SpanSet.of([*demand.taken, *spans, *self.data.quarantine.withheld]))
        turn = sorted(demand.readers).index(demand.learner_id)
        return Offer(
            leases=(Lease.of(spans),) if spans else (),
            spare=(Spare(Lease.of(spare), turn, len(demand.readers)),),
            is_scarce=size_of(spans) < demand.request.num_wanted,
        )

    def free(self, reader: Reader, taken: SpanSet) -> list[Span]:
        free = self._free_within((0, self.data.spec.limit), reader, taken)
        return self._out_of_reach(reader).missing(free) or free

    def drop(self, spans: Spans) -> None:
        self.data.dropped.add(spans)

    def progress(self, taken: SpanSet, num_pending: Iterable[int]) -> int:
        return max(size_of(taken) - sum(num_pending), 0)

    def coverage(self) -> Coverage:
        data = self.data
        size = data.epoch_ends[0] if data.epoch_ends else data.spec.epoch_size
        num_unread = None
        if data.spec.num_epochs is not None:
            num_unread = data.unread((0, data.spec.limit))
        elif size is not None:
            # The most complete epoch contains the start of a trained range, or follows one that does.
            epochs = {data.epoch_span(start) for start, _ in data.trained}
            epochs |= {data.epoch_span(stop) for _, stop in epochs}
            num_unread = min(map(data.unread, {(0, size), *epochs}))
        return data.coverage(size, num_unread)

    def _out_of_reach(self, reader: Reader) -> SpanSet:
        """Return the positions that a learner is given only if no others are free."""
        return SpanSet()

    def _lease_limit(self, start: int) -> int:
        return self.data.epoch_span(start)[1]

    def _first(self, count: int, free: Sequence[Span], step_size: int) -> Spans:
        """Return the first ``count`` free positions, rounded up to whole steps within the last range and epoch."""
        spans = SpanSet()
        for start, stop in free:
            while count > 0 and start < stop:
                cut = min(stop, self._lease_limit(start), start + math.ceil(count / step_size) * step_size)
                spans.add([(start, cut)])
                count -= cut - start
                start = cut
        return tuple(spans)

    def _spare(self, taken: SpanSet) -> Spans:
        """Return what learners may read without a lease: the largest gap in ``taken``, and all later positions."""
        largest = sorted(taken.missing([(0, taken.stop)]), key=lambda gap: gap[0] - gap[1])[:1]
        return (*largest, (taken.stop, max(taken.stop, self.data.spec.limit)))


class SequentialPositions(IndexedPositions):
    """The positions of a stream that can only be read forwards from the start of an epoch."""

    def _out_of_reach(self, reader: Reader) -> SpanSet:
        cursor = max(reader.read_until, reader.held.stop)
        return SpanSet.of([(self.data.epoch_span(cursor)[0] + _MAX_REWIND, cursor)])

    def _lease_limit(self, start: int) -> int:
        return UNLIMITED

    def _spare(self, taken: SpanSet) -> Spans:
        return super()._spare(taken)[-1:]
