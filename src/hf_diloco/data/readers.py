"""Loads the examples assigned to a learner in batches, using the settings of the user's DataLoader."""

from __future__ import annotations

import contextlib
import copy
import logging
import math
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from itertools import chain, cycle, islice
from typing import Any, NamedTuple, TypeVar

import torch
from torch.utils.data import DataLoader

from hf_diloco.core.data_records import DataPlan, DataSpec
from hf_diloco.core.spans import Span, SpanQueue, Spans, size_of
from hf_diloco.data.fingerprint import PrivateRandomness, content_of, digest_of, seeded, table_fingerprint
from hf_diloco.data.orders import epoch_order
from hf_diloco.data.sampler_order import NUM_COMPARED, SamplerOrder
from hf_diloco.data.split_stream import SplitStream
from hf_diloco.errors import ConfigError

logger = logging.getLogger(__name__)

_T = TypeVar("_T")
_CHECK_EVERY = 1 << 16  # examples of a stream, in addition to every power of two
_WORKER_OPTIONS = ("timeout", "worker_init_fn", "multiprocessing_context", "prefetch_factor", "persistent_workers")


@dataclass(frozen=True, kw_only=True)
class Source:
    """A training dataset and its batching settings."""

    dataset: Any
    loader: DataLoader[Any]  # supplies the collate function and the worker settings
    spec: DataSpec
    batch_size: int  # over all ranks
    drop_last: bool = False
    rank: int = 0
    num_ranks: int = 1
    lengths: Sequence[int] = ()  # of the examples, for length grouping
    order: SamplerOrder | None = None  # set for a custom sampler that ``spec`` cannot describe
    first_items: tuple[str, ...] = ()  # identify this rank's order or batches, if the fingerprint does not
    split: SplitStream | None = None  # of a stream whose shards can be read separately
    why_unsplit: str = ""  # for any other stream of examples
    set_epoch: Callable[[int], None] | None = None  # of a stream, if the dataset's own method is not enough
    device: Any = None
    non_blocking: bool = False
    warmup_steps: int = 0  # of the learning-rate schedule, if given as a number of steps
    decay_steps: int = 0  # likewise, at the end of the schedule
    bookmark: str = ""  # the position in a stream of shards, from the checkpoint that the learner resumes from

    def own_part(self, batch: list[_T], filler: Iterator[_T]) -> tuple[list[_T], int]:
        """Pad a global batch if needed, and return this rank's slice along with the number of padding examples."""
        num_padded = self.batch_size - len(batch) if self.num_ranks > 1 or self.drop_last else 0
        size = self.batch_size // self.num_ranks
        return [*batch, *islice(filler, num_padded)][self.rank * size : (self.rank + 1) * size], num_padded

    def with_repetition(self, num_repeats: int, *, num_copies: int) -> Source:
        """Describe data whose batches each come ``num_repeats`` times in a row, and examples ``num_copies`` times."""
        block_size = math.lcm(self.spec.step_size, num_repeats * self.batch_size)
        block_size = 0 if block_size == self.spec.step_size else block_size
        return replace(self, spec=self.spec._replace(num_copies=num_copies, block_size=block_size))

    def worker_options(self) -> dict[str, Any]:
        """Return the worker-related keyword arguments of the script's DataLoader."""
        return {name: getattr(self.loader, name) for name in _WORKER_OPTIONS}


def with_batches(loader: DataLoader[Any], batches: Iterable[Any]) -> DataLoader[Any]:
    """Return a shallow copy of a dataloader that uses ``batches`` as its batch sampler."""
    loader = copy.copy(loader)
    vars(loader).update({"sampler" if loader.batch_sampler is None else "batch_sampler": batches, "_iterator": None})
    return loader


class Batch(NamedTuple):
    """The model inputs for one rank, and the dataset positions of the whole batch across ranks."""

    inputs: Any
    epoch: int
    spans: Spans
    num_padded: int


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
        with contextlib.suppress(Exception):  # a bad example is blamed on the batch that contains it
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


class StreamReader:
    """Loads batches from an iterable dataset, skipping the examples that are assigned to other learners.

    The stream is read under a private random state, so that an order from the global generators is the same everywhere.
    """

    def __init__(self, source: Source, plan: DataPlan) -> None:
        self.queue = SpanQueue()
        self.dropped = SpanQueue()
        self.epoch_ends = plan.epoch_ends  # found by reading; packing can change the length from epoch to epoch
        self.checks: list[tuple[int, int]] = []  # keys and digests of data on which all learners must agree
        self.loading: Spans = ()  # the positions of the batch that is being collated
        self.num_prefetched = 1 if source.drop_last else 0
        self._source = source
        self._spec = plan.spec
        self._loader: Iterable[Any] = DataLoader(
            source.dataset,
            batch_size=plan.spec.worker_batch_size,
            collate_fn=list,
            num_workers=plan.spec.num_workers,
            **(source.worker_options() if plan.spec.num_workers else {}),
        )
        self._examples: Iterator[Any] = iter(())
        self._epoch, self._position = -1, 0  # of the next example
        self._randomness = PrivateRandomness(plan.spec.seed)
        if source.rank == 0 and (source.split or source.why_unsplit):
            logger.warning(
                "Every rank of every learner reads and preprocesses the whole training stream, and a restart reads it "
                "again from the start of the epoch, because %s. This is slow for a large corpus. A stream of "
                "`datasets` is read only once if it has at least two files of a few hundred rows per rank and "
                "DataLoader worker.",
                source.why_unsplit or "it has too few shards for this run, or the run was started that way",
            )

    def batches(self) -> Generator[Batch, None, None]:
        """Yield batches until the queue is empty or the next position belongs to another epoch.

        Raises:
            ConfigError: The dataset is too short for a single batch, or is shorter than it was earlier in the run.
        """
        source = self._source
        epoch, span = self._spec.epoch_at(self.queue.head, self.epoch_ends)
        while True:
            examples: list[Any] = []
            positions = SpanQueue()
            while len(examples) < source.batch_size and self.queue and span[0] <= self.queue.head < span[1]:
                if found := self._read(epoch, span, self.queue.head):
                    examples += found
                    positions.extend(self.queue.take(1))
                else:
                    span = span[0], self._position
            if not examples or (source.drop_last and len(examples) < source.batch_size):
                self.dropped.extend(positions)
                return
            own, num_padded = source.own_part(examples, cycle(examples))
            self.loading = tuple(positions)
            inputs, self.loading = source.loader.collate_fn(own), ()
            yield Batch(inputs, epoch, tuple(positions), num_padded)

    def close(self) -> None:
        """Stop the DataLoader workers."""
        self._loader = ()
        self._examples = iter(())

    def _start(self, epoch: int) -> None:
        # A DataLoader draws its workers' seed from the global generator. Draw too, to keep the script's random numbers.
        torch.empty((), dtype=torch.int64).random_()
        self._epoch, self._randomness = epoch, PrivateRandomness(self._spec.seed + epoch)
        with self._randomness:
            if set_epoch := self._source.set_epoch or getattr(self._source.dataset, "set_epoch", None):
                set_epoch(epoch)
            self._examples = chain.from_iterable(self._loader)

    def _read(self, epoch: int, span: Span, position: int) -> list[Any]:
        """Return the example at ``position`` as a one-element list, or an empty list if the epoch ends earlier."""
        if epoch != self._epoch or position < self._position:
            self._start(epoch)
            self._position = span[0]
        with self._randomness:
            for example in self._examples:
                self._position += 1
                count = self._position - span[0]
                if count.bit_count() == 1 or count % _CHECK_EVERY == 0:
                    self.checks.append((digest_of(epoch, count), digest_of(content_of(example))))
                if self._position > position:
                    return [example]
        size = self._position - span[0]
        if epoch < len(self.epoch_ends):
            raise ConfigError(
                f"The training stream ended after {size:,} examples, but had {size_of([span]):,} earlier in this run. "
                "Give every learner the original data, or start a new run."
            )
        if size < (self._source.batch_size if self._source.drop_last else 1):
            raise ConfigError(
                f"Epoch {epoch} of the training stream has {size} examples, too few for a batch of "
                f"{self._source.batch_size}. Use more data or turn drop_last off."
            )
        self.epoch_ends += (self._position,)
        return []
