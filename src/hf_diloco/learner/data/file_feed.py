"""Supplies the training loop with batches from the shards of a stream that the syncer leased to this learner."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import NamedTuple

import torch.distributed as dist
from torch import Tensor

from hf_diloco.core.data_records import SHARD_SIZE, DataFault, ShardLease
from hf_diloco.core.spans import Spans, SpanSet, positions_of
from hf_diloco.data.readers.batch import Batch
from hf_diloco.data.readers.files.reader import ShardBatch, ShardReader
from hf_diloco.data.sources.source import Source
from hf_diloco.learner.data.feed import DataFeed, RankError, describe
from hf_diloco.learner.follower import Follower
from hf_diloco.learner.leader import Leader

_MAX_NAMED_LEASES = 1 << 14


class _RankState(NamedTuple):
    """What one rank tells the others after trying to load a batch."""

    spans: Spans | None  # of its batch; None if it needs more shards first
    epoch: int
    wanted: tuple[int, ...]  # shards of each component
    empty: Spans  # positions beyond the end of a shard
    faults: tuple[DataFault, ...]
    checks: tuple[tuple[int, int], ...]


class ShardFeed(DataFeed):
    """Loads the batches of one rank from its own shards. The ranks exchange their positions once per batch."""

    def __init__(
        self, source: Source, learner: Leader | Follower, group: dist.ProcessGroup | None, parameters: Iterable[Tensor]
    ) -> None:
        super().__init__(source, learner, group, parameters)
        self._reader = ShardReader(source, self._plan)
        self._epoch = 0  # of the last batch that the loop received
        self._leases: dict[int, ShardLease] = {}  # by base position, those of all ranks, to name their examples

    @property
    def is_at_break(self) -> bool:
        return self._ahead is None or self._ahead.epoch > self._epoch

    @property
    def next_epoch(self) -> int:
        return -1 if self._ahead is None else self._ahead.epoch

    def epoch_size(self, batch: Batch) -> int:
        """Return 0, because every break in such a stream is the end of an epoch."""
        return 0

    def refill(self) -> bool:
        if self._ahead is None:
            self._ahead = self._load()
        return self._ahead is not None

    def next_batch(self) -> Batch | None:
        if not self.refill():
            return None
        batch = self._ahead
        assert batch is not None
        self._epoch = batch.epoch
        batch = self._on_device(batch)
        self._ahead = self._load()
        self._read.extend(batch.spans)
        self._announce(tuple(self._read))
        return batch

    def close(self) -> None:
        super().close()
        self._reader.close()

    def _load(self) -> Batch | None:
        """Load the next batch on every rank. Return None if training ends while a rank waits for a shard."""
        own: ShardBatch | None = None
        while True:
            error = None
            try:
                own = own or (self._reader.next_batch() if self._leases else None)
            except Exception as raised:
                if not self._reader.loading:
                    self.fail(raised)
                    raise
                error = raised
            states = self._gather(self._state(own, error))
            for state in states:
                self._dropped.extend(state.empty)
                self._checks += state.checks
                for fault in state.faults:
                    if fault.kind != "load":
                        self._report(fault)
                    elif not self._sets_aside(fault, may_continue=self._is_watched(fault.spans)):
                        raise error or RankError(fault)
            has_dealt = any(any(state.wanted) for state in states) and self._deal([one.wanted for one in states])
            if own is not None and all(state.spans is not None for state in states):
                spans = SpanSet.of(span for state in states for span in state.spans or ())
                return Batch(own.inputs, max(self._epoch, min(state.epoch for state in states)), tuple(spans), 0)
            is_starved = any(state.spans is None and not state.faults for state in states)
            if is_starved and not has_dealt and not self._learner.wait_for_data():
                return None

    def _is_watched(self, spans: Spans) -> bool:
        """Return, on all ranks, whether some of the positions may have caused a failure before."""
        return self._all_gather(isinstance(self._learner, Leader) and bool(self._learner.data.watched(spans)))[0]

    def _state(self, batch: ShardBatch | None, error: Exception | None) -> _RankState:
        """Describe this rank's batch or the error in collating it, and take the findings of its reader."""
        reader = self._reader
        faults = [
            DataFault("row", ((lease.base + offset, lease.base + offset + 1),), (file,), text, is_fatal=False)
            for lease, offset, file, text in reader.skipped
        ]
        for lease, offset, file, text in reader.failed:
            rest = SpanSet.of(lease.spans).common([(lease.base + offset, lease.base + SHARD_SIZE)])
            faults.append(DataFault("shard", tuple(rest), (file,), text, is_fatal=False))
        if error is not None:
            faults.append(self._fault("load", tuple(SpanSet.of(reader.loading)), describe(error)))
            reader.loading = ()
        state = _RankState(
            spans=batch and tuple((lease.base + start, lease.base + stop) for lease, start, stop in batch.reads),
            epoch=batch.epoch if batch else 0,
            wanted=reader.wanted,
            empty=tuple((lease.base + length, lease.base + SHARD_SIZE) for lease, length in reader.ended),
            faults=tuple(faults),
            checks=tuple(reader.checks),
        )
        for findings in (reader.ended, reader.failed, reader.skipped, reader.checks):
            findings.clear()
        return state

    def _deal(self, wanted: Sequence[tuple[int, ...]]) -> bool:
        """Give leases to the ranks in turn, up to the number that each one wants. Return whether there were any."""
        totals = tuple(map(sum, zip(*wanted, strict=True)))
        allotment = self._share(lambda data: data.allot_shards(totals))
        for number in range(len(totals)):
            # Ranks that hold parts of one model have the same data rank, and receive the same leases.
            turns = zip_longest(*([rank] * counts[number] for rank, counts in enumerate(wanted)))
            ranks = (rank for turn in turns for rank in turn if rank is not None)
            for rank, lease in zip(ranks, (one for one in allotment.shards if one.component == number), strict=False):
                self._leases.pop(lease.base, None)
                self._leases[lease.base] = lease
                if rank == self.source.rank:
                    self._reader.add(lease)
        while len(self._leases) > _MAX_NAMED_LEASES:
            del self._leases[next(iter(self._leases))]
        return bool(allotment.shards)

    def _gather(self, own: _RankState) -> list[_RankState]:
        """Return the state of each data rank."""
        by_rank = dict(reversed(self._all_gather((self.source.rank, own))))
        return [by_rank[rank] for rank in sorted(by_rank)]

    def _names(self, spans: Spans) -> tuple[str, ...]:
        assert self.source.split is not None
        names = []
        for position in positions_of(spans):
            offset = position % SHARD_SIZE
            lease = self._leases.get(position - offset)
            file = self.source.split.components[lease.component].shards[lease.key].label if lease else "?"
            names.append(f"{file}:{offset}")
        return tuple(names)
