"""Loads the leased examples of a map-style dataset, using the settings of the user's DataLoader."""

import contextlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import cycle, islice
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from hf_diloco.core.spans import SpanQueue, Spans
from hf_diloco.data.readers.batch import Batch, BatchSizes, Part
from hf_diloco.data.readers.orders import epoch_order
from hf_diloco.data.sources.fingerprint import PrivateRandomness, digest_of, probe_table
from hf_diloco.data.sources.sampler_order import NUM_COMPARED
from hf_diloco.data.sources.source import Source, with_batches
from hf_diloco.data.sources.tokenizer_threads import without_tokenizer_threads
from hf_diloco.protocol.data_records import Check, DataPlan, DataSpec


class TableReader:
    """Loads batches from a map-style dataset."""

    def __init__(self, source: Source, plan: DataPlan, sizes: BatchSizes | None = None) -> None:
        self.sizes = sizes or BatchSizes(source.batch_size, source.num_ranks)
        self.queue = SpanQueue()
        self.dropped = SpanQueue()
        self.epoch_ends: tuple[int, ...] = ()
        self.checks: list[Check] = []
        self.num_prefetched = source.loader.num_workers * (source.loader.prefetch_factor or 0)  # batches
        self._source = source
        self._seed = plan.spec.seed
        self._checked_epoch = -1
        kind = _GenerationSampler if source.spec.can_regroup else _QueueSampler
        self._sampler = kind(source, plan.spec, self.queue, self.sizes)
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
        return self._sampler.in_flight[0].blamed if self._sampler.in_flight else ()

    def batches(self) -> Generator[Batch]:
        """Yield batches until the queue is empty or the next position belongs to another epoch."""
        epoch = self._sampler.start_epoch()
        if hasattr(self._source.dataset, "set_epoch"):
            with PrivateRandomness(self._seed + epoch):
                self._source.dataset.set_epoch(epoch)
        if epoch > self._checked_epoch:
            self._check(epoch)
        for inputs in self._loader:
            sampled = self._sampler.in_flight.popleft()
            yield Batch(inputs, epoch, sampled.spans, sampled.num_padded, sampled.part)

    def close(self) -> None:
        """Stop persistent workers."""
        self._loader = ()

    def _check(self, epoch: int) -> None:
        """Record the content and order of an epoch, which a script or callback may have changed since joining."""
        self._checked_epoch, source = epoch, self._source
        # A bad example is blamed on the batch that contains it.
        with contextlib.suppress(Exception), without_tokenizer_threads():
            probe = probe_table(source.dataset)
            rows = digest_of(probe.sample.size, probe.sample.rows)
            self.checks.append(Check(digest_of("rows", epoch, source.form), rows))
            # Floats are compared only among the learners that rounded them alike at the start.
            self.checks.append(Check(digest_of(source.spec.dataset, epoch), digest_of(probe.fingerprints.current)))
        if source.order is not None:
            key = digest_of("order", epoch, source.spec.can_regroup, source.batch_size, source.rank, source.num_ranks)
            self.checks.append(Check(key, digest_of(self._sampler.first_indices())))


class _Sampled(NamedTuple):
    """The positions of a batch that is being loaded."""

    spans: Spans
    num_padded: int
    blamed: Spans  # if loading fails
    part: Part | None = None


class _QueueSampler:
    """A batch sampler that reads dataset positions from a queue. It runs in the main process, not in the workers."""

    def __init__(self, source: Source, spec: DataSpec, queue: SpanQueue, sizes: BatchSizes) -> None:
        self.in_flight: deque[_Sampled] = deque()
        self._source = source
        self._spec = spec
        self._queue = queue
        self._sizes = sizes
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
        while self._queue and first <= self._queue.head < last:
            cut = self._sizes.take()
            spans = self._queue.take(cut.size, self._span)
            offsets = [position - first for span in spans for position in range(*span)]
            if source.order is not None and source.order.is_per_rank:
                own = [offset // source.num_ranks for offset in offsets if offset % source.num_ranks == source.rank]
                own = own or [offsets[0] // source.num_ranks]
                num_padded = max(source.num_ranks - len(offsets), 0)
                if cut.has_even_rest:
                    size = cut.rank_size(len(offsets), source.num_ranks)
                    own += islice(cycle(own.copy()), max(size - len(own), 0))
                    num_padded = size * source.num_ranks - len(offsets)
            else:
                own, num_padded = cut.own_part(source, offsets, cycle(range(last - first)))
            self.in_flight.append(_Sampled(spans, num_padded, spans, cut.part(len(offsets) + num_padded)))
            yield lookup(own)


class _GenerationSampler(_QueueSampler):
    """Makes this learner's own generations from the queued prompts. See :mod:`hf_diloco.data.sources.generations`."""

    def __iter__(self) -> Iterator[Any]:
        source, shape = self._source, self._source.generations
        assert shape is not None
        while True:
            offsets, positions = self._take_prompts(shape.num_prompts)
            if not offsets:
                return
            padded = islice(cycle(offsets), shape.num_prompts)
            batch = [offset for offset in padded for _ in range(shape.group_size)]
            size = len(batch) // source.num_ranks
            own = batch[source.rank * size : (source.rank + 1) * size]
            num_padded = source.spec.generation_size - len(positions)
            for num_left in range(shape.num_repeats, 0, -1):  # each repeat accounts for a part of the positions
                blamed = tuple(positions)
                spans = positions.take(len(positions) // num_left)
                self.in_flight.append(_Sampled(spans, num_padded if num_left == 1 else 0, blamed))
                yield self._lookup(self._epoch)(own)

    def _take_prompts(self, count: int) -> tuple[list[int], SpanQueue]:
        """Remove up to ``count`` prompts of this epoch from the queue. Return their numbers and their positions."""
        first, last = self._span
        num_copies = self._spec.num_copies
        offsets: list[int] = []
        positions = SpanQueue()
        while len(offsets) < count and self._queue and first <= self._queue.head < last:
            offsets.append((self._queue.head - first) // num_copies)
            start = first + offsets[-1] * num_copies
            positions.extend(self._queue.take(num_copies, (start, start + num_copies)))
        return offsets, positions


def _lookup(source: Source, spec: DataSpec, epoch: int) -> Callable[[Sequence[int]], Any]:
    """Return a function that maps positions or prompts in an epoch to a batch of dataset indices."""
    if source.generations is not None and source.spec.can_regroup:
        prompts = source.generations.prompts(spec.seed, epoch)
        return lambda offsets: [prompts[offset % len(prompts)] for offset in offsets]
    if source.order is not None:
        return source.order.lookup(spec.seed, epoch)
    order = epoch_order(spec, epoch, len(source.dataset), source.lengths)
    return lambda offsets: list(map(order, offsets))
