"""Loads the leased examples of a stream that can only be read from its start."""

import logging
import time
from collections.abc import Generator, Iterable, Iterator
from itertools import chain, cycle
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from hf_diloco.core.spans import Span, SpanQueue, Spans, size_of
from hf_diloco.data.readers.batch import Batch, BatchSizes
from hf_diloco.data.readers.common_end import over_ranks
from hf_diloco.data.sources.batch_stream import BatchStream
from hf_diloco.data.sources.fingerprint import PrivateRandomness, digest_of, example_digest
from hf_diloco.data.sources.source import Source
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.data_records import CONCLUSIVE, UNLIMITED, Check, DataPlan

logger = logging.getLogger(__name__)

# To check that all learners see the same stream, a reader hashes a few examples from each position in the epoch that is
# a power of two or a multiple of this number.
_CHECK_EVERY = 1 << 16
_REPORT_SKIPPING_SECONDS = 30.0


class StreamReader:
    """Loads batches from an iterable dataset, skipping the examples that are assigned to other learners.

    The stream is read under a private random state, so that an order from the global generators is the same everywhere.

    Args:
        source: The stream and its batching settings.
        plan: The syncer's plan for it.
        group: A gloo group of the learner's ranks. If each has its own batches, an epoch ends with the longest stream,
            and the other ranks fill it with the start of theirs.
    """

    def __init__(self, source: Source, plan: DataPlan, group: dist.ProcessGroup | None = None) -> None:
        self.sizes = BatchSizes(source.batch_size, source.num_ranks)
        self.queue = SpanQueue()
        self.dropped = SpanQueue()
        self.epoch_ends = plan.epoch_ends  # found by reading; packing can change the length from epoch to epoch
        self.checks: list[Check] = []
        self.loading: Spans = ()  # the positions of the batch that is being collated
        self.num_prefetched = 1 if source.drop_last else 0
        self._source = source
        self._group = group if isinstance(source.dataset, BatchStream) and source.num_ranks == 1 else None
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
        self._own_end = UNLIMITED  # of this rank's stream in that epoch, once it has been reached
        self._prepared_epoch: int | None = None
        self._randomness = PrivateRandomness(plan.spec.seed)
        if source.rank == 0 and (source.split or source.why_unsplit):
            logger.warning(
                "Every rank of every learner reads and preprocesses the whole training stream, and a restart reads it "
                "again from the start of the epoch, because %s. This is slow for a large corpus. A stream of "
                "`datasets` is read file by file if it has several files of a few hundred rows.",
                source.why_unsplit or "the run or its checkpoint began reading it that way",
            )

    def batches(self) -> Generator[Batch]:
        """Yield batches until the queue is empty or the next position belongs to another epoch.

        Raises:
            ConfigError: The dataset is too short for a single batch, or is shorter than it was earlier in the run.
        """
        source = self._source
        epoch, span = self._spec.epoch_at(self.queue.head, self.epoch_ends)
        while True:
            examples: list[Any] = []
            positions = SpanQueue()
            cut = self.sizes.take()
            while len(examples) < cut.size and self.queue and span[0] <= self.queue.head < span[1]:
                if found := self._read(epoch, span, self.queue.head):
                    examples += found
                    positions.extend(self.queue.take(1))
                else:
                    span = span[0], self.epoch_ends[epoch]
            if not examples or (source.drop_last and not cut.is_divided and len(examples) < cut.size):
                self.dropped.extend(positions)
                return
            own, num_padded = cut.own_part(source, examples, cycle(examples))
            self.loading = tuple(positions)
            inputs, self.loading = source.collate(own), ()
            yield Batch(inputs, epoch, tuple(positions), num_padded, cut.part(len(examples) + num_padded))

    def follow_prepared_epoch(self, epoch: int) -> None:
        """Record that the script may have changed the stream for an epoch.

        A learner can get leases of an epoch shortly before or after that. Those examples come from the script's data
        for the neighboring epoch, so they are not compared with those of other learners.
        """
        self._prepared_epoch = epoch
        if epoch == self._epoch:
            self._position = UNLIMITED  # so that the next read starts the pass again

    def close(self) -> None:
        """Stop the DataLoader workers."""
        self._loader = ()
        self._group = None
        self._examples = iter(())

    def _start(self, epoch: int) -> None:
        # A DataLoader draws its workers' seed from the global generator. Draw too, to keep the script's random numbers.
        torch.empty((), dtype=torch.int64).random_()
        if epoch <= self._epoch:
            self._examples = iter(())  # lets the stream clean up before its state is restored
        if self._source.passes is None:
            self._start_pass(epoch)
        else:
            self._source.passes.go_to(epoch, self._start_pass, self._finish_pass)

    def _finish_pass(self) -> None:
        with self._randomness:
            for _ in self._examples:
                pass

    def _start_pass(self, epoch: int) -> None:
        self._epoch, self._randomness = epoch, PrivateRandomness(self._spec.seed + epoch)
        with self._randomness:
            if set_epoch := self._source.set_epoch or getattr(self._source.dataset, "set_epoch", None):
                set_epoch(epoch)
            self._examples = chain.from_iterable(self._loader)

    def _read(self, epoch: int, span: Span, position: int) -> list[Any]:
        """Return the example at ``position`` as a one-element list, or an empty list if the epoch ends earlier."""
        if epoch != self._epoch:
            self._own_end = UNLIMITED
        found = []
        try:
            if position < self._own_end and not (found := self._advance(epoch, span, position)):
                self._own_end = self._position
        finally:  # a rank that fails must not leave the others waiting here
            end = over_ranks(self._own_end, dist.ReduceOp.MAX, self._group)
        if position >= end:
            self._end_epoch(epoch, span, end)
            return []
        if not found and self._own_end > span[0]:
            found = self._advance(epoch, span, span[0] + (position - span[0]) % (self._own_end - span[0]))
        if not found:
            raise ConfigError(
                f"The training stream of rank {dist.get_rank()} yields nothing more in epoch {epoch}, unlike those of "
                "the other ranks. Give every rank some data in each pass."
            )
        return found

    def _advance(self, epoch: int, span: Span, position: int) -> list[Any]:
        """Read this rank's stream up to ``position``, and return the example there if it has one."""
        if epoch != self._epoch or position < self._position:
            self._start(epoch)
            self._position = span[0]
        report_at = time.monotonic() + _REPORT_SKIPPING_SECONDS
        with self._randomness:
            for example in self._examples:
                self._position += 1
                count = self._position - span[0]
                if _is_checked(count) and self._prepared_epoch in (None, epoch):
                    key = digest_of("example", epoch, count, self._source.form)
                    self.checks.append(Check(key, example_digest(example), weight=1))
                if self._position > position:
                    return [example]
                if time.monotonic() >= report_at:
                    report_at = time.monotonic() + _REPORT_SKIPPING_SECONDS
                    self._report_skipping(count, position - span[0])
        return []

    def _report_skipping(self, num_done: int, num_needed: int) -> None:
        if not dist.is_initialized() or dist.get_rank() == 0:
            unit = "batches" if isinstance(self._source.dataset, BatchStream) else "examples"
            logger.warning(
                "The training stream can only be read from the start of an epoch. Skipping to the run's position: %s.",
                f"{num_done:,} of {num_needed:,} {unit}",
            )

    def _end_epoch(self, epoch: int, span: Span, end: int) -> None:
        size = end - span[0]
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
        self.epoch_ends += (end,)


def _is_checked(count: int) -> bool:
    """Return whether to hash the example that brings an epoch to ``count``."""
    since_power_of_two = count - (1 << count.bit_length() - 1)
    return min(since_power_of_two, count % _CHECK_EVERY) < CONCLUSIVE
