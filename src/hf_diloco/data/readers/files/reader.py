"""Loads the batches of one rank from the shards of a stream that are leased to it."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import cycle
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from hf_diloco.core.data_records import DataPlan, ShardLease
from hf_diloco.core.spans import Spans
from hf_diloco.data.readers.files.mixer import Mixed, Reads, ShardMixer
from hf_diloco.data.readers.files.open_file import ReadError
from hf_diloco.data.sources.source import Source

logger = logging.getLogger(__name__)


class ShardBatch(NamedTuple):
    """The model inputs for one rank, and where they came from."""

    inputs: Any
    epoch: int  # never decreases
    reads: Reads


@dataclass
class _Worker:
    """What the main process knows of one mixer."""

    num_missing: list[int]  # leases, for each component
    num_wanted: list[int]
    unsent: list[ShardLease] = field(default_factory=list)
    epoch: int | None = None


class ShardReader:
    """Deals leases to the DataLoader workers of one rank, and returns their batches in turn.

    The batches depend only on the sequence of calls, never on timing, so that a run can be replayed. The caller clears
    the four lists after each :meth:`next_batch`.

    Attributes:
        ended: Leases whose shard has ended, with its length.
        failed: Leases that cannot be read from some offset on.
        skipped: Rows on which a ``map`` or ``filter`` function raised. They are left out, and have no position.
        checks: Keys and digests of data on which all learners must agree.
        loading: The positions of a batch whose collation raised.
    """

    def __init__(self, source: Source, plan: DataPlan) -> None:
        assert source.split is not None
        self.ended: list[tuple[ShardLease, int]] = []
        self.failed: list[ReadError] = []
        self.skipped: list[ReadError] = []
        self.checks: list[tuple[int, int]] = []
        self.loading: Spans = ()
        loader, num_components = source.loader, len(source.split.components)
        self._collate = loader.collate_fn
        # Each mixer starts with one open shard and one spare.
        self._workers = [_Worker([2] * num_components, [2] * num_components) for _ in range(loader.num_workers or 1)]
        self._epoch = 0
        self._turns = cycle(self._workers)
        mixer = ShardMixer(
            source.split,
            seed=plan.spec.seed,
            batch_size=source.batch_size // source.num_ranks,
            collate=loader.collate_fn,
            max_open=plan.num_open_shards,
            batches_per_opening=source.spec.step_size // source.batch_size + 1 + (loader.prefetch_factor or 0),
        )
        self._loader: DataLoader[Any] | None = DataLoader(
            mixer,
            batch_size=None,
            sampler=_requests(self._workers),
            collate_fn=_unchanged,
            num_workers=loader.num_workers,
            pin_memory=loader.pin_memory,
            generator=loader.generator,
            **source.worker_options(),
        )
        self._answers: Iterator[Mixed] | None = None

    @property
    def wanted(self) -> tuple[int, ...]:
        """The number of leases that this rank wants now, for each component."""
        missing = zip(*(worker.num_missing for worker in self._workers), strict=True)
        return tuple(sum(max(count, 0) for count in counts) for counts in missing)

    def add(self, lease: ShardLease) -> None:
        """Give a lease to the worker that needs it most."""
        worker = max(self._workers, key=lambda one: one.num_missing[lease.component])
        worker.num_missing[lease.component] -= 1
        worker.unsent.append(lease)

    def next_batch(self) -> ShardBatch | None:
        """Return the next batch, or None if more leases are needed first."""
        if self._answers is None:
            assert self._loader is not None
            self._answers = iter(self._loader)
        while True:
            mixed, worker = next(self._answers), next(self._turns)
            self._note(mixed, worker)
            if mixed.reads:
                break
            if any(count > 0 for count in worker.num_missing):
                return None
        if mixed.uncollated is not None:
            self.loading = tuple((lease.base + start, lease.base + stop) for lease, start, stop in mixed.reads)
            mixed.inputs = self._collate(mixed.uncollated)
            self.loading = ()
        worker.epoch = mixed.epoch
        self._epoch = max(self._epoch, min(one.epoch for one in self._workers if one.epoch is not None))
        return ShardBatch(mixed.inputs, self._epoch, mixed.reads)

    def close(self) -> None:
        """Stop the DataLoader workers."""
        self._loader = self._answers = None

    def _note(self, mixed: Mixed, worker: _Worker) -> None:
        for component, count in enumerate(mixed.num_wanted):
            worker.num_missing[component] += count - worker.num_wanted[component]
        worker.num_wanted = mixed.num_wanted
        findings = mixed.findings
        self.ended += findings.ended
        self.failed += findings.failed
        self.skipped += findings.skipped
        self.checks += findings.checks
        for failure in findings.failed:
            logger.warning("Cannot read %s from example %d on: %s", failure.file, failure.offset, failure.error)
        for failure in findings.skipped:
            logger.warning("Skipped a row of %s: %s", failure.file, failure.error)


def _requests(workers: list[_Worker]) -> Iterator[list[ShardLease]]:
    """Yield the new leases of each worker in turn, which is also the order in which a DataLoader serves its workers."""
    for worker in cycle(workers):
        leases, worker.unsent = worker.unsent, []
        yield leases


def _unchanged(mixed: Any) -> Any:
    return mixed
