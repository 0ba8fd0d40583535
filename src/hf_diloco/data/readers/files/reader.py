"""Loads the batches of one rank from the files of a stream that are leased to it."""

import logging
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import cycle
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from hf_diloco.core.spans import Spans, SpanSet
from hf_diloco.data.readers.batch import BatchSizes, Cut, Part
from hf_diloco.data.readers.files.mixer import Delivery, FileMixer, Mixed, Place
from hf_diloco.data.readers.files.open_file import ReadError
from hf_diloco.data.sources.source import Source
from hf_diloco.protocol.data_records import Check, DataPlan, FileEnd, Lease, Need, RowCount

logger = logging.getLogger(__name__)

Reads = tuple[tuple[Lease, int, int], ...]  # leases, each with the start and stop of a range of offsets


class FileBatch(NamedTuple):
    """The model inputs for one rank, and where they came from."""

    inputs: Any
    epoch: int  # never decreases
    reads: Reads
    part: Part | None = None


@dataclass
class _Worker:
    """What the main process knows of one mixer."""

    num_missing: list[int]  # leases, for each component
    num_wanted: list[int]
    unsent: Delivery = field(default_factory=Delivery)
    epoch: int | None = None


class FileReader:
    """Deals leases to the DataLoader workers of one rank, and returns their batches in turn.

    The batches depend only on the sequence of calls, never on timing, so that a run can be replayed. The caller clears
    the lists after each :meth:`next_batch`.

    The workers always mix whole batches. Divided ones are cut from those and collated here, because the ranks need
    equal sizes although their workers skip different turns.

    Attributes:
        split: The stream, with the keys that the run uses for its files.
        ends: Where files have ended or failed. Unlike the next two, they are known before the first example is read.
        ended: Leases whose file has ended, with its length.
        failed: Leases that cannot be read from some offset on.
        rows: Counts of the rows that were preprocessed, and of those that raised and were left out.
        checks: Digests of data on which all learners must agree.
        loading: The positions of a batch whose collation raised.
    """

    def __init__(self, source: Source, plan: DataPlan) -> None:
        assert source.split is not None
        self.split = source.split
        self.sizes = BatchSizes(source.batch_size, source.num_ranks)
        self.ends: list[FileEnd] = []
        self.ended: list[tuple[Lease, int]] = []
        self.failed: list[ReadError] = []
        self.rows: list[RowCount] = []
        self.checks: list[Check] = []
        self.loading: Spans = ()
        loader, num_components = source.loader, len(source.split.components)
        self._collate = source.collate
        self._num_ranks = source.num_ranks
        self._num_prefetched = loader.num_workers * (loader.prefetch_factor or 0)
        self._num_collated_ahead = 0  # The workers may have been asked to collate this many of the next batches.
        self._cut: Cut | None = None  # of the batch that is being loaded
        self._uncut: list[tuple[Place, Any]] = []
        num_first = [1] * num_components
        self._workers = [_Worker(list(num_first), num_first) for _ in range(loader.num_workers or 1)]
        # Ranks that hold parts of one model have the same data rank, and so read the same leases.
        self._by_reader = dict(enumerate(self._workers, source.rank * len(self._workers)))
        self._epoch = 0
        self._turns = cycle(self._workers)
        mixer = FileMixer(
            self.split,
            plan=plan,
            batch_size=source.batch_size // source.num_ranks,
            collate=loader.collate_fn,
            batches_per_opening=source.spec.step_size // source.batch_size + 1 + (loader.prefetch_factor or 0),
        )
        self._loader: DataLoader[Any] | None = DataLoader(
            mixer,
            batch_size=None,
            sampler=_requests(self._workers, self.sizes, self._uncut),
            collate_fn=_unchanged,
            num_workers=loader.num_workers,
            pin_memory=loader.pin_memory,
            generator=loader.generator,
            **source.worker_options(),
        )
        self._answers: Iterator[Mixed] | None = None

    @property
    def needs(self) -> tuple[Need, ...]:
        """An entry for each lease that a worker of this rank is waiting for."""
        return tuple(
            Need(reader, source)
            for reader, worker in self._by_reader.items()
            for source, count in enumerate(worker.num_missing)
            for _ in range(count)
        )

    def add(self, lease: Lease) -> None:
        """Pass a lease to its reader, if that belongs to this rank."""
        if lease.reader in self._by_reader:
            worker = self._by_reader[lease.reader]
            worker.num_missing[lease.component] -= 1
            worker.unsent.leases.append(lease)

    def revoke(self, spans: Spans) -> None:
        """Keep the workers from reading positions, unless they have already loaded them."""
        revoked = SpanSet.of(spans)
        for worker in self._workers if spans else ():
            worker.unsent.revoked += spans
            worker.unsent.leases = [lease.within(revoked.missing(lease.spans)) for lease in worker.unsent.leases]

    def next_batch(self) -> FileBatch | None:
        """Return the next batch, or None if more leases are needed first."""
        cut = self._cut = self._cut or self._next_cut()
        size = cut.size // self._num_ranks
        while len(self._uncut) < size:
            if (mixed := self._next_mixed()) is None:
                return None
            if mixed.uncollated is None:
                self._cut = None
                return FileBatch(mixed.inputs, self._epoch, _reads(mixed.places))
            self._uncut += zip(mixed.places, mixed.uncollated, strict=True)
        places, examples = zip(*self._uncut[:size], strict=True)
        del self._uncut[:size]
        reads = _reads(places)
        self.loading = tuple((lease.base + start, lease.base + stop) for lease, start, stop in reads)
        inputs = self._collate(list(examples))
        self.loading, self._cut = (), None
        return FileBatch(inputs, self._epoch, reads, cut.part(cut.size))

    def _next_cut(self) -> Cut:
        if not self.sizes.is_divided:
            self._num_collated_ahead = self._num_prefetched
        elif self._num_collated_ahead:
            self._num_collated_ahead -= 1
            return self.sizes.whole()
        return self.sizes.take()

    def _next_mixed(self) -> Mixed | None:
        if self._answers is None:
            assert self._loader is not None
            self._answers = iter(self._loader)
        while True:
            mixed, worker = next(self._answers), next(self._turns)
            self._note(mixed, worker)
            if mixed.places:
                break
            if any(count > 0 for count in worker.num_missing):
                return None
        worker.epoch = mixed.epoch
        self._epoch = max(self._epoch, min(one.epoch for one in self._workers if one.epoch is not None))
        return mixed

    def close(self) -> None:
        """Stop the DataLoader workers."""
        self._loader = self._answers = None

    def _note(self, mixed: Mixed, worker: _Worker) -> None:
        for component, total in enumerate(mixed.num_wanted):
            worker.num_missing[component] += total - worker.num_wanted[component]
        worker.num_wanted = mixed.num_wanted
        self.ends += mixed.ends
        findings = mixed.findings
        self.ended += findings.ended
        self.failed += findings.failed
        self.rows += findings.rows
        self.checks += findings.checks
        # The syncer warns the user, once for all learners.
        for failure in findings.failed:
            logger.info("Cannot read %s from example %d on: %s", failure.file, failure.offset, failure.error)
        for rows in findings.rows:
            if rows.num_bad:
                logger.info("Skipped bad rows of %s (%d): %s", rows.file, rows.num_bad, rows.error)


def _requests(workers: list[_Worker], sizes: BatchSizes, uncut: list[tuple[Place, Any]]) -> Iterator[Delivery]:
    """Yield the new leases of each worker in turn, which is also the order in which a DataLoader serves its workers."""
    for worker in cycle(workers):
        delivery, worker.unsent = worker.unsent, Delivery()
        delivery.collates = not (sizes.is_divided or uncut)
        yield delivery


def _reads(places: Iterable[Place]) -> Reads:
    spans: dict[Lease, list[list[int]]] = {}
    for lease, offset in places:
        own = spans.setdefault(lease, [])
        if own and own[-1][1] == offset:
            own[-1][1] += 1
        else:
            own.append([offset, offset + 1])
    return tuple((lease, start, stop) for lease, own in spans.items() for start, stop in own)


def _unchanged(mixed: Any) -> Any:
    return mixed
