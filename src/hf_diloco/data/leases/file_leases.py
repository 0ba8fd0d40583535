"""Chooses the shards that the syncer leases, and keeps a learner's stock of them."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Sequence
from itertools import islice

from hf_diloco.core.data_records import SHARD_SIZE, ShardLease
from hf_diloco.core.spans import Span, Spans, SpanSet
from hf_diloco.data.leases.catalog import span_of
from hf_diloco.data.leases.state import DatasetState, Reader

_NUM_SPARE = 32  # shards per learner and component, for an outage of the syncer
_MAX_STOCK = 64  # shards per component


def pick_shards(
    data: DatasetState, taken: SpanSet, readers: dict[int, Reader], learner_id: int, counts: Sequence[int], trial: Spans
) -> tuple[tuple[ShardLease, ...], tuple[ShardLease, ...]]:
    """Return the next shards for a learner, and spare ones that no other learner is offered.

    Shards that cannot be read, because they were removed or quarantined, are closed as their turn comes.

    Args:
        data: A stream that is leased by shard.
        taken: Its positions that are not free.
        readers: The active learners that share it.
        learner_id: The one that asks.
        counts: The number of shards that it wants of each component.
        trial: Suspect positions to lease first.
    """
    catalog, reader = data.catalog, readers[learner_id]
    assert catalog is not None
    assert data.spec.shards is not None
    lists = {catalog.newest, *(one.shards for one in readers.values())}
    turn = list(readers).index(learner_id)
    # Resuming a shard means reading its start again, so a new process opens only one such shard per reader.
    num_resumable = math.inf if reader.num_records else 0 if reader.held else data.spec.shards.num_readers
    picked: list[ShardLease] = []
    spare: list[ShardLease] = []
    for number, (component, count) in enumerate(zip(catalog.components, counts, strict=False)):
        listed = component.listed[reader.shards]
        suspects = catalog.shards_in(SpanSet.of([span_of(number)]).common(trial) if count else ())
        own = [shard for index, shard in suspects if index in listed]
        offered: list[ShardLease] = []
        free = data.quarantine.withheld.missing(reader.failed_twice.missing(taken.missing([span_of(number)])))
        limit = len(free) + count + 2 * component.num_shards + _NUM_SPARE * len(readers)
        for index, whole in islice(catalog.shards_in(free), limit):
            is_listed = any(index in component.listed[digest] for digest in lists)
            shard, rest = _cut(whole, component.readable.get(whole.key, SHARD_SIZE) if is_listed else 0)
            if rest and len(own) < count:
                data.close(rest, is_empty=True)
                taken.add(rest)
            if not shard.offsets or index not in listed:
                continue
            is_resumed = shard.offsets[0][0] > 0
            if len(own) < count and (num_resumable > 0 or not is_resumed):
                own.append(shard)
                num_resumable -= is_resumed
            elif not is_resumed and shard.base // SHARD_SIZE % len(readers) == turn:
                offered.append(shard)
            if len(offered) == _NUM_SPARE:
                break
        picked += own
        # Within an epoch, the shards that connected learners are about to receive come last.
        spare += sorted(offered, key=lambda shard: (shard.epoch, -shard.base))
    return tuple(picked), tuple(spare)


def _cut(shard: ShardLease, offset: int) -> tuple[ShardLease, Spans]:
    """Split a lease into the part before an offset, and the positions from there on."""
    if offset == SHARD_SIZE:
        return shard, ()
    before = SpanSet.of([(0, offset)])
    rest = shard._replace(offsets=tuple(before.missing(shard.offsets)))
    return shard._replace(offsets=tuple(before.common(shard.offsets))), rest.spans


class ShardStock:
    """The shards that a learner has leased and not yet given to its readers."""

    def __init__(self, num_components: int) -> None:
        self._leased: list[deque[ShardLease]] = [deque() for _ in range(num_components)]
        self._spare: list[ShardLease] = []
        self._num_missing = [1] * num_components  # that the readers wanted and did not get
        self._num_ended = self._ended_size = 0

    @property
    def spans(self) -> list[Span]:
        return [span for queue in self._leased for shard in queue for span in shard.spans]

    def add(self, shards: Collection[ShardLease], spare: Collection[ShardLease]) -> None:
        for shard in shards:
            self._leased[shard.component].append(shard)
        self._spare = list(spare)

    def take(self, counts: Sequence[int]) -> tuple[ShardLease, ...]:
        """Remove and return up to the given number of shards of each component."""
        self._num_missing = [max(count - len(queue), 0) for count, queue in zip(counts, self._leased, strict=True)]
        pairs = zip(counts, self._leased, strict=True)
        return tuple(queue.popleft() for count, queue in pairs for _ in range(min(count, len(queue))))

    def has_missing(self, *, uses_spare: bool) -> bool:
        """Return whether a shard that the readers are waiting for is in stock."""
        for number, queue in enumerate(self._leased):
            if uses_spare and self._num_missing[number] and not queue:
                queue.extend(islice((shard for shard in self._spare if shard.component == number), 1))
                self._spare = [shard for shard in self._spare if shard not in queue]
        return any(count and queue for count, queue in zip(self._num_missing, self._leased, strict=True))

    def record_ends(self, empty: Spans) -> None:
        """Learn the typical length of a shard from the positions that turned out to be empty."""
        self._num_ended += len(empty)
        self._ended_size += sum(start % SHARD_SIZE for start, _ in empty)

    def wanted(self, lead: int) -> tuple[int, ...]:
        """Return how many shards of each component to request, to have about ``lead`` examples in stock."""
        target = min(max(math.ceil(lead * self._num_ended / max(self._ended_size, 1)), 1), _MAX_STOCK)
        pairs = zip(self._num_missing, self._leased, strict=True)
        return tuple(max(target + missing - len(queue), 0) for missing, queue in pairs)
