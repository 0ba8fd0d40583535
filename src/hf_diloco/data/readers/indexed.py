"""Loads the leased examples of a map-style dataset, using the settings of the user's DataLoader."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import cycle
from typing import Any

from torch.utils.data import DataLoader

from hf_diloco.core.spans import SpanQueue, Spans
from hf_diloco.data.readers.batch import Batch
from hf_diloco.data.readers.orders import epoch_order
from hf_diloco.data.sources.fingerprint import digest_of, seeded, table_fingerprint
from hf_diloco.data.sources.sampler_order import NUM_COMPARED
from hf_diloco.data.sources.source import Source, with_batches
from hf_diloco.data.sources.tokenizer_threads import without_tokenizer_threads
from hf_diloco.protocol.data_records import DataPlan, DataSpec


class TableReader:
    """Loads batches from a map-style dataset."""

    def __init__(self, source: Source, plan: DataPlan) -> None:
        self.queue = SpanQueue()
        self.dropped = SpanQueue()
        self.epoch_ends: tuple[int, ...] = ()
        self.checks: list[tuple[int, int]] = []  # keys and digests of data on which all learners must agree
        self.num_prefetched = source.loader.num_workers * (source.loader.prefetch_factor or 0)  # batches
        self._source = source
        self._seed = plan.spec.seed
        self._checked_epoch = 0  # learners compare the first epoch when they join
        self._sampler = _QueueSampler(source, plan.spec, self.queue)
        self._loader: Iterable[Any]
        if source.order is not None:
            self._loader = with_batches(source.loader, self._sampler)
            return
        self._loader = DataLoader(
            source.dataset,
            batch_sampler=self._sampler,
            collate_fn=source.loader.collate_fn,
            num_workers=source.loader.num_workers,
            pin_memory=source.loader.pin_memory,
            generator=source.loader.generator,
            **source.worker_options(),
        )

    @property
    def loading(self) -> Spans:
        """The positions of the batch that is being loaded."""
        return self._sampler.in_flight[0][0] if self._sampler.in_flight else ()

    def batches(self) -> Generator[Batch, None, None]:
        """Yield batches until the queue is empty or the next position belongs to another epoch."""
        epoch = self._sampler.start_epoch()
        if hasattr(self._source.dataset, "set_epoch"):
            with seeded(self._seed + epoch):
                self._source.dataset.set_epoch(epoch)
        if epoch > self._checked_epoch:
            self._check(epoch)
        for inputs in self._loader:
            yield Batch(inputs, epoch, *self._sampler.in_flight.popleft())

    def close(self) -> None:
        """Stop persistent workers."""
        self._loader = ()

    def _check(self, epoch: int) -> None:
        """Record the content and order of an epoch, which a script or callback may have changed since the start."""
        self._checked_epoch, source = epoch, self._source
        # A bad example is blamed on the batch that contains it.
        with contextlib.suppress(Exception), without_tokenizer_threads():
            self.checks.append((digest_of("content", epoch), digest_of(table_fingerprint(source.dataset))))
        if source.order is not None:
            key = digest_of("order", epoch, source.batch_size, source.rank, source.num_ranks)
            self.checks.append((key, digest_of(self._sampler.first_indices())))


class _QueueSampler:
    """A batch sampler that reads dataset positions from a queue. It runs in the main process, not in the workers."""

    def __init__(self, source: Source, spec: DataSpec, queue: SpanQueue) -> None:
        self.in_flight: deque[tuple[Spans, int]] = deque()
        self._source = source
        self._spec = spec
        self._queue = queue
        self._lookup = lru_cache(2)(partial(_lookup, source, spec))
        self._epoch, self._span = spec.epoch_at(0)

    def start_epoch(self) -> int:
        self._epoch, self._span = self._spec.epoch_at(self._queue.head)
        return self._epoch

    def first_indices(self) -> list[Any]:
        lookup = self._lookup(self._epoch)
        return [lookup([offset]) for offset in range(NUM_COMPARED)]

    def __iter__(self) -> Iterator[Any]:
        source, lookup, (first, last) = self._source, self._lookup(self._epoch), self._span
        while spans := self._queue.take(source.batch_size, self._span):
            offsets = [position - first for span in spans for position in range(*span)]
            if source.order is not None and source.order.is_per_rank:
                own = [offset // source.num_ranks for offset in offsets if offset % source.num_ranks == source.rank]
                own = own or [offsets[0] // source.num_ranks]
                num_padded = max(source.num_ranks - len(offsets), 0)
            else:
                own, num_padded = source.own_part(offsets, cycle(range(last - first)))
            self.in_flight.append((spans, num_padded))
            yield lookup(own)


def _lookup(source: Source, spec: DataSpec, epoch: int) -> Callable[[Sequence[int]], Any]:
    """Return a function that maps positions in an epoch to a batch of dataset indices."""
    if source.order is not None:
        return source.order.lookup(spec.seed, epoch)
    order = epoch_order(spec, epoch, len(source.dataset), source.lengths)
    return lambda offsets: list(map(order, offsets))
