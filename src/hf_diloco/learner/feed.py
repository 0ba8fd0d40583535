"""Supplies the training loop with batches from the data that the syncer assigned to this learner."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import torch.distributed as dist
from accelerate.utils import send_to_device

from hf_diloco.core.spans import SpanQueue, size_of
from hf_diloco.data.readers import Batch, Source, StreamReader, TableReader
from hf_diloco.learner.follower import Follower
from hf_diloco.learner.leader import Leader


class DataFeed:
    """Loads the training batches for one rank, using the data ranges that rank 0 broadcasts once per step.

    All ranks must call the same methods in the same order.

    Args:
        source: The training set and its batching settings.
        learner: The learner object of this rank. It must have joined a run in which the syncer distributes the data.
        group: A gloo group of the learner's ranks, or None for a single-process learner.
    """

    def __init__(self, source: Source, learner: Leader | Follower, group: dist.ProcessGroup | None) -> None:
        plan = learner.data_plan
        assert plan is not None
        self.source = source
        self.spec = plan.spec
        self.progress = 0  # positions that the whole run has read
        self.schedule_step = 0  # step of the learning-rate schedule, in an epoch-based run
        self.num_readers = 1  # learners that share the dataset
        self._learner = learner
        self._group = group
        self._reader = (StreamReader if plan.spec.order == "stream" else TableReader)(source, plan)
        self._batches: Generator[Batch, None, None] | None = None
        self._ahead: Batch | None = None  # as in Accelerate's dataloaders, which read one batch ahead
        self._reserve = (1 + self._reader.num_prefetched) * source.batch_size  # positions needed for prefetching
        self._num_queued = 0  # allotted positions that the loop has not received
        self._is_short = False  # the last allotment was smaller than requested
        self._read, self._dropped, self._num_padded = SpanQueue(), SpanQueue(), 0  # since the last step

    @property
    def is_at_break(self) -> bool:
        """Whether the end of the epoch or of the assigned data was reached, which ends gradient accumulation."""
        return self._ahead is None

    @property
    def has_read(self) -> bool:
        """Whether the training loop has fetched a batch since the last optimizer step."""
        return bool(self._read)

    @property
    def next_epoch(self) -> int:
        """The epoch of the next batch, or -1 if none is queued."""
        if self._ahead is not None:
            return self._ahead.epoch
        return self.spec.epoch_at(self._reader.queue.head, self._reader.epoch_ends)[0] if self._reader.queue else -1

    def epoch_size(self, batch: Batch) -> int:
        """Return the size of the epoch that contains ``batch``, or a very large number if the size is unknown."""
        return size_of([self.spec.epoch_at(batch.spans[0][0], self._reader.epoch_ends)[1]])

    def refill(self) -> bool:
        """Queue the data for the next step, waiting for the syncer if needed. Return False if training has ended."""
        self._allot()
        while not self._num_queued:
            if self._read or self._dropped:
                self.commit(is_step=False)
            has_data = self._learner.wait_for_data()
            self._allot()  # also updates the final progress
            if not has_data:
                return False
        return True

    def next_batch(self) -> Batch | None:
        """Return the next batch, moved to the training device, or None if training has ended."""
        if self._num_queued < self.source.batch_size + self._reserve and not self._is_short:
            self._allot()  # the loop takes more batches per step than it declared
        while self._ahead is None:
            if not self._num_queued and not self.refill():
                return None
            self._batches = self._reader.batches()
            self._read_ahead()
        batch = self._ahead
        inputs = batch.inputs
        if self.source.device is not None:
            inputs = send_to_device(inputs, self.source.device, non_blocking=self.source.non_blocking)
        self._read_ahead()
        self._num_queued -= size_of(batch.spans)
        self._num_padded += batch.num_padded
        self._read.extend(batch.spans)
        return batch._replace(inputs=inputs)

    def commit(self, *, is_step: bool) -> None:
        """Mark the batches fetched since the last call as read. Pass ``is_step=False`` if they were not trained on."""
        self.progress += len(self._read)
        if isinstance(self._learner, Leader):
            self._learner.data.read(
                tuple(self._read),
                is_step=is_step,
                num_padded=self._num_padded,
                dropped=tuple(self._dropped),
                epoch_ends=self._reader.epoch_ends,
            )
        self._read = SpanQueue()
        self._dropped = SpanQueue()
        self._num_padded = 0

    def close(self) -> None:
        """Stop the DataLoader workers. Idempotent."""
        self._batches = self._ahead = self._group = None
        self._reader.close()

    def _read_ahead(self) -> None:
        assert self._batches is not None
        self._ahead = next(self._batches, None)
        if num_dropped := len(self._reader.dropped):
            self._num_queued -= num_dropped
            self._dropped.extend(self._reader.dropped.take(num_dropped))

    def _allot(self) -> None:
        count = self.source.spec.step_size + self._reserve - self._num_queued
        shared: list[Any] = [None]
        if isinstance(self._learner, Leader):
            shared = [self._learner.data.allot(count, self._num_queued, self.source.warmup_steps)]
        if self._group is not None:
            dist.broadcast_object_list(shared, src=0, group=self._group)
        spans, self.progress, self.schedule_step, self.num_readers = shared[0][:4]
        self._reader.queue.extend(spans)
        self._num_queued += size_of(spans)
        self._is_short = size_of(spans) < count
