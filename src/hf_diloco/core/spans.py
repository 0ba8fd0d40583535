"""Sets and queues of integers, stored as half-open ranges."""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

Span = tuple[int, int]  # start, stop
Spans = tuple[Span, ...]


def size_of(spans: Iterable[Span]) -> int:
    """Return the total length of the given disjoint ranges."""
    return sum(stop - start for start, stop in spans)


def positions_of(spans: Iterable[Span]) -> Iterator[int]:
    """Yield the integers in the given ranges."""
    return (position for span in spans for position in range(*span))


@dataclass
class SpanSet:
    """A set of integers stored as ranges, so that memory use grows only with the number of gaps."""

    edges: list[int] = field(default_factory=list)  # increasing: start, stop, start, stop, ...

    @classmethod
    def of(cls, spans: Iterable[Span]) -> SpanSet:
        members = cls()
        members.add(spans)
        return members

    def __iter__(self) -> Iterator[Span]:
        return zip(self.edges[::2], self.edges[1::2], strict=True)

    def __bool__(self) -> bool:
        return bool(self.edges)

    def __contains__(self, number: int) -> bool:
        return bool(bisect_right(self.edges, number) % 2)

    @property
    def stop(self) -> int:
        """The exclusive upper bound of the set, or 0 if it is empty."""
        return self.edges[-1] if self.edges else 0

    def first_from(self, number: int) -> int | None:
        """Return the smallest member that is at least ``number``, if there is one."""
        index = bisect_right(self.edges, number)
        if index == len(self.edges):
            return None
        return number if index % 2 else self.edges[index]

    def add(self, spans: Iterable[Span]) -> None:
        self._assign(spans, is_member=True)

    def remove(self, spans: Iterable[Span]) -> None:
        self._assign(spans, is_member=False)

    def missing(self, spans: Iterable[Span]) -> list[Span]:
        """Return the parts of ``spans`` that are not in the set, in order."""
        return self._select(spans, is_member=False)

    def common(self, spans: Iterable[Span]) -> list[Span]:
        """Return the parts of ``spans`` that are in the set, in order."""
        return self._select(spans, is_member=True)

    def _select(self, spans: Iterable[Span], *, is_member: bool) -> list[Span]:
        parts: list[Span] = []
        for start, stop in spans:
            if start < stop:
                first = bisect_right(self.edges, start)
                last = bisect_left(self.edges, stop)
                cuts = [start, *self.edges[first:last], stop][(first + is_member) % 2 :]
                parts += zip(cuts[::2], cuts[1::2], strict=False)
        return parts

    def _assign(self, spans: Iterable[Span], *, is_member: bool) -> None:
        for start, stop in spans:
            if start < stop:
                first = bisect_left(self.edges, start)
                last = bisect_right(self.edges, stop)
                # An odd index lies inside a range. An edge is needed where the neighbour's membership differs.
                ends = ((start, first), (stop, last))
                self.edges[first:last] = [edge for edge, index in ends if bool(index % 2) != is_member]


class SpanQueue:
    """A first-in, first-out queue of integers."""

    def __init__(self, spans: Iterable[Span] = ()) -> None:
        self._spans: deque[Span] = deque()
        self._size = 0
        self.extend(spans)

    def __iter__(self) -> Iterator[Span]:
        return iter(self._spans)

    def __len__(self) -> int:
        return self._size

    @property
    def head(self) -> int:
        """The first integer in the queue, which must not be empty."""
        return self._spans[0][0]

    def extend(self, spans: Iterable[Span]) -> None:
        for start, stop in spans:
            self._size += stop - start
            continues = self._spans and self._spans[-1][1] == start
            self._spans.append((self._spans.pop()[0] if continues else start, stop))

    def take(self, count: int, within: Span | None = None) -> Spans:
        """Remove and return up to ``count`` integers from the front, stopping at the first one outside ``within``."""
        taken = []
        while count > 0 and self._spans and (within is None or within[0] <= self.head < within[1]):
            start, stop = self._spans.popleft()
            cut = min(stop, start + count, stop if within is None else within[1])
            if cut < stop:
                self._spans.appendleft((cut, stop))
            taken.append((start, cut))
            count -= cut - start
            self._size -= cut - start
        return tuple(taken)
