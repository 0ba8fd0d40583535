"""Supplies the training loop with batches from the files of a stream that the syncer leased to this learner."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch.distributed as dist
from torch import Tensor

from hf_diloco.core.spans import Spans, SpanSet, positions_of
from hf_diloco.data.readers.batch import Batch
from hf_diloco.data.readers.files.reader import FileBatch, FileReader
from hf_diloco.data.sources.source import Source
from hf_diloco.learner.data.feed import DataFeed, RankError, describe, is_blameless
from hf_diloco.learner.follower import Follower
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.gathering import all_gather
from hf_diloco.protocol.data_records import FILE_SIZE, Check, DataFault, FileEnd, Lease, Need, RowCount, rest_of_file
from hf_diloco.storage.migrations.file_keys import with_key_version

_MAX_NAMED_LEASES = 1 << 14


class _RankState(NamedTuple):
    """What one rank tells the others after trying to load a batch."""

    spans: Spans | None  # of its batch; None if it needs more files first
    epoch: int
    needs: tuple[Need, ...]
    ends: tuple[FileEnd, ...]
    empty: Spans  # positions beyond the end of a file
    faults: tuple[DataFault, ...]
    checks: tuple[Check, ...]
    rows: tuple[RowCount, ...]


class FileFeed(DataFeed):
    """Loads the batches of one rank from its own files. The ranks exchange their positions once per batch."""

    def __init__(
        self, source: Source, learner: Leader | Follower, group: dist.ProcessGroup | None, parameters: Iterable[Tensor]
    ) -> None:
        super().__init__(source, learner, group, parameters)
        assert source.split is not None
        if group is not None:  # rank 0 may have hashed more files while it joined
            shared = [source.split.digests]
            dist.broadcast_object_list(shared, src=0, group=group)
            source.split.digests.update(shared[0])
        assert self._plan.spec.shards is not None
        self._reader = FileReader(with_key_version(source, self._plan.spec.shards.version), self._plan)
        self.sizes = self._reader.sizes
        self._is_due = False  # a step has ended since the readers were last given their new windows
        self._epoch = 0  # of the last batch that the loop received
        self._leases: dict[int, Lease] = {}  # by base position, those of all ranks, to name their examples

    @property
    def is_at_break(self) -> bool:
        return self._ahead is None or self._ahead.epoch > self._epoch

    @property
    def next_epoch(self) -> int:
        return -1 if self._ahead is None else self._ahead.epoch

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
        batch = self._hand_over(batch)
        self._ahead = self._load()
        self._read.extend(batch.spans)
        self._announce(tuple(self._read))
        return batch

    def commit(self, *, is_step: bool) -> None:
        super().commit(is_step=is_step)
        self._is_due = True

    def close(self) -> None:
        super().close()
        self._reader.close()

    def _load(self) -> Batch | None:
        """Load the next batch on every rank. Return None if training ends while a rank waits for a file."""
        own: FileBatch | None = None
        while True:
            error = None
            try:
                own = own or (self._reader.next_batch() if self._leases else None)
            except Exception as raised:
                if not self._reader.loading or is_blameless(raised):
                    self.fail(raised)
                    raise
                error = raised
            states = self._gather(self._state(own, error))
            for state in states:
                if state.ends and isinstance(self._learner, Leader):
                    self._learner.data.end_files(state.ends)
                self._dropped.extend(state.empty)
                self._checks += state.checks
                self._rows += state.rows
                for fault in state.faults:
                    if fault.kind != "load":
                        self._report(fault)
                    else:
                        self._set_aside(fault, error or RankError(fault))
            has_dealt = self._deal([state.needs for state in states])
            if own is not None and all(state.spans is not None for state in states):
                spans = SpanSet.of(span for state in states for span in state.spans or ())
                epoch = max(self._epoch, min(state.epoch for state in states))
                return Batch(own.inputs, epoch, tuple(spans), 0, own.part)
            is_starved = any(state.spans is None and not state.faults for state in states)
            if is_starved and not has_dealt and not self._learner.wait_for_data():
                return None

    def _set_aside(self, fault: DataFault, error: Exception) -> None:
        """Continue without a batch that a rank could not collate, or else raise the error."""
        is_watched = self._is_watched(fault.spans)
        if not is_watched:
            self.report_part_failure(error)
        if not self._sets_aside(fault, may_continue=is_watched):
            raise error

    def _is_watched(self, spans: Spans) -> bool:
        """Return, on all ranks, whether some of the positions may have caused a failure before."""
        return all_gather(isinstance(self._learner, Leader) and bool(self._learner.data.watched(spans)), self._group)[0]

    def _state(self, batch: FileBatch | None, error: Exception | None) -> _RankState:
        """Describe this rank's batch or the error in collating it, and take the findings of its reader."""
        reader = self._reader
        faults = []
        for lease, offset, file, text in reader.failed:
            faults.append(DataFault("shard", (rest_of_file(lease.base + offset),), (file,), text, is_fatal=False))
        if error is not None:
            faults.append(self._fault("load", tuple(SpanSet.of(reader.loading)), describe(error)))
            reader.loading = ()
        state = _RankState(
            spans=batch and tuple((lease.base + start, lease.base + stop) for lease, start, stop in batch.reads),
            epoch=batch.epoch if batch else 0,
            needs=reader.needs,
            ends=tuple(reader.ends),
            empty=tuple(rest_of_file(lease.base + length) for lease, length in reader.ended),
            faults=tuple(faults),
            checks=tuple(reader.checks),
            rows=tuple(reader.rows),
        )
        for findings in (reader.ends, reader.ended, reader.failed, reader.rows, reader.checks):
            findings.clear()
        return state

    def _deal(self, needs: Sequence[tuple[Need, ...]]) -> bool:
        """Pass new leases to the readers, once per step or if one has run out. Return whether there were any."""
        if not (self._is_due or any(needs)):
            return False
        self._is_due = False
        allotment = self._share(lambda data: data.allot_files([need for own in needs for need in own]))
        self._reader.revoke(allotment.revoked)
        for lease in allotment.shards:
            self._leases.pop(lease.base, None)
            self._leases[lease.base] = lease
            self._reader.add(lease)
        while len(self._leases) > _MAX_NAMED_LEASES:
            del self._leases[next(iter(self._leases))]
        return bool(allotment.shards)

    def _gather(self, own: _RankState) -> list[_RankState]:
        """Return the state of each data rank."""
        by_rank = dict(reversed(all_gather((self.source.rank, own), self._group)))
        return [by_rank[rank] for rank in sorted(by_rank)]

    def _names(self, spans: Spans) -> tuple[str, ...]:
        names = []
        for position in positions_of(spans):
            offset = position % FILE_SIZE
            lease = self._leases.get(position - offset)
            file = self._reader.split.components[lease.component].shards[lease.key].label if lease else "?"
            names.append(f"{file}:{offset}")
        return tuple(names)
