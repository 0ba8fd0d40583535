"""The leases that a learner has received and not yet given to its dataloader."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import NamedTuple

from hf_diloco.core.spans import Span, SpanQueue, Spans, SpanSet, size_of
from hf_diloco.protocol.data_records import DataSpec, FileWant, Spare
from hf_diloco.protocol.messages import DataLease

_PROGRESS_UPDATES = 200  # how many times a learner refreshes the run's epoch during an epoch-based run


class Outlook(NamedTuple):
    """What a stock needs to know about training, to decide how much to request."""

    lead_steps: int  # for which the learner should hold data
    steps_left: int
    num_allotted: int  # positions in the dataloader
    num_new: int  # positions read since the last request
    step_seconds: float = 0.0


class Wanted(NamedTuple):
    """What to request. The fields are those of :class:`~hf_diloco.protocol.messages.DataRequest`."""

    num_wanted: int = 0
    is_waiting: bool = False
    file_wants: tuple[FileWant, ...] = ()
    file_ends: tuple[int, ...] = ()


class Stock(ABC):
    """Holds leases, and falls back on spare positions when the syncer does not answer in time."""

    def __init__(self, step_size: int) -> None:
        self.step_size = step_size
        self._unleased = SpanSet()  # taken from the spare positions since the last request

    @property
    @abstractmethod
    def spans(self) -> list[Span]:
        """The positions in stock."""

    @abstractmethod
    def add(self, lease: DataLease) -> None:
        """Add the syncer's answer to a request."""

    @abstractmethod
    def has_data(self, count: int, *, is_linked: bool, is_late: bool) -> bool:
        """Return whether anything is in stock, after using spare positions if that is allowed."""

    @abstractmethod
    def read(self, spans: Spans, dropped: Spans) -> int:
        """Record the positions of a step, and return by how many they advance the run's progress."""

    @abstractmethod
    def is_due(self, outlook: Outlook) -> bool:
        """Return whether it is time for a request."""

    @abstractmethod
    def is_denied(self, outlook: Outlook) -> bool:
        """Return whether the learner is out of data although the syncer has answered."""

    @abstractmethod
    def request(self, outlook: Outlook) -> Wanted:
        """Start a request."""


class RangeStock(Stock):
    """A queue of positions, which all ranks split between them batch by batch.

    Args:
        spec: The run's description of the dataset.
        step_size: This learner's examples per step.
    """

    def __init__(self, spec: DataSpec, step_size: int) -> None:
        super().__init__(step_size)
        self._spec = spec
        self._leased = SpanQueue()
        self._spare: Iterator[Span] = iter(())
        self._lease: DataLease | None = None

    @property
    def spans(self) -> list[Span]:
        return list(self._leased)

    def add(self, lease: DataLease) -> None:
        self._lease = lease
        self._leased = SpanQueue(SpanSet.of(lease.revoked).missing(self._leased))
        self._leased.extend(self._unleased.missing(lease.spans))
        used = SpanSet.of(self._unleased)
        self._spare = (span for spare in lease.spare for span in _own_share(spare, self._spec, used))

    def has_data(self, count: int, *, is_linked: bool, is_late: bool) -> bool:
        # Near the end of a run, spare positions would be read twice, so a connected learner waits for a lease.
        if not (is_linked and self._lease is not None and self._lease.is_scarce):
            while len(self._leased) < count and (span := next(self._spare, None)):
                self._leased.extend([span])
                self._unleased.add([span])
        return bool(self._leased)

    def take(self, count: int) -> Spans:
        """Remove and return up to ``count`` positions."""
        return self._leased.take(count)

    def read(self, spans: Spans, dropped: Spans) -> int:
        return size_of(spans + dropped)

    def is_due(self, outlook: Outlook) -> bool:
        num_learners = len(self._lease.readers) if self._lease else 1
        is_stale = outlook.num_new * num_learners * _PROGRESS_UPDATES >= self._spec.limit
        return is_stale or 2 * len(self._leased) < self._lead(outlook)

    def is_denied(self, outlook: Outlook) -> bool:
        is_empty = not self._leased and not outlook.num_allotted
        return is_empty and self._lease is not None and self._lease.is_scarce and not self._lease.leases

    def request(self, outlook: Outlook) -> Wanted:
        self._unleased = SpanSet()
        return Wanted(max(self._lead(outlook) - len(self._leased), 0), self.is_denied(outlook))

    def _lead(self, outlook: Outlook) -> int:
        return min(outlook.lead_steps * self.step_size, outlook.steps_left * self.step_size - outlook.num_allotted)


def _own_share(spare: Spare, spec: DataSpec, used: SpanSet) -> Iterator[Span]:
    """Yield the spare positions that this learner may read while it waits for the syncer to lease more.

    Blocks are split round-robin so that learners do not read the same data while the syncer is down. A shared epoch is
    read backwards to avoid the data that is still being leased to connected learners. Streams are read forwards.
    """
    size = spec.block_size or spec.step_size
    is_forwards = spec.order == "stream" or spare.num_turns == 1
    for start, stop in spare.lease.spans:
        while start < stop:
            epoch, (epoch_start, epoch_stop) = spec.epoch_at(start)
            cut = min(stop, epoch_stop)
            blocks = range(start - (start - epoch_start) % size, cut, size)
            for block in blocks if is_forwards else reversed(blocks):
                if ((block - epoch_start) // size + epoch) % spare.num_turns == spare.turn:
                    yield from used.missing([(max(block, start), min(block + size, cut))])
            start = cut
