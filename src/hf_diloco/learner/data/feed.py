"""Supplies the training loop with batches from the data that the syncer assigned to this learner."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable
from functools import lru_cache
from typing import Any

import torch.distributed as dist
from accelerate.utils import send_to_device
from accelerate.utils.memory import should_reduce_batch_size
from torch import Tensor

from hf_diloco.core.spans import Span, SpanQueue, Spans, SpanSet, positions_of, size_of
from hf_diloco.data.readers.bad_examples import BadExamples
from hf_diloco.data.readers.batch import Batch, BatchSizes
from hf_diloco.data.readers.indexed import TableReader
from hf_diloco.data.readers.orders import epoch_order
from hf_diloco.data.readers.read_errors import Cause, cause_of
from hf_diloco.data.readers.sequential import StreamReader
from hf_diloco.data.sources.source import Source
from hf_diloco.errors import DiLoCoError
from hf_diloco.learner.data.client import DataClient
from hf_diloco.learner.follower import Follower
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.gathering import all_gather
from hf_diloco.learner.model.stored import local_shard
from hf_diloco.protocol.data_records import Allotment, Check, DataFault, FaultKind, RowCount

logger = logging.getLogger(__name__)

_MAX_ERROR_CHARACTERS = 500


class RankError(RuntimeError):
    """Another rank of this learner could not load its part of a batch."""

    def __init__(self, fault: DataFault) -> None:
        super().__init__(f"Another rank of this learner could not load a batch. {fault.error}")


class DataFeed(ABC):
    """Loads the training batches for one rank, and tells the syncer which data was in use when training fails.

    All ranks must call the same methods in the same order.

    Args:
        source: The training set and its batching settings.
        learner: The learner object of this rank. It must have joined a run in which the syncer distributes the data.
        group: A gloo group of the learner's ranks, or None for a single-process learner.
        parameters: The trainable parameters, checked for NaN around steps on data that may have caused a failure.
    """

    def __init__(
        self,
        source: Source,
        learner: Leader | Follower,
        group: dist.ProcessGroup | None,
        parameters: Iterable[Tensor] = (),
    ) -> None:
        assert learner.data_plan is not None
        self._plan = learner.data_plan
        self.source = source.in_run(self._plan)
        self.spec = self._plan.spec
        self.position = learner.position
        self.position.begin_data(self._plan, self.source.spec)
        self._recorded_step = 0  # of the scheduler, in a replay
        self.num_readers = 1  # learners that share the dataset
        # The script has multiplied its accumulation by this since it joined, and with it the batch of its recipe.
        self.step_growth = 1.0
        self.sizes: BatchSizes  # of the subclass's reader
        self._learner = learner
        self._group = group
        self._parameters = parameters
        self._ahead: Batch | None = None  # as in Accelerate's dataloaders, which read one batch ahead
        self._read, self._num_padded = SpanQueue(), 0  # since the last step
        self._dropped: list[Span] = []  # likewise
        self._checks: list[Check] = []  # likewise
        self._rows: list[RowCount] = []  # likewise
        self._epoch_ends = self._plan.epoch_ends
        self._attempt: DataFault | None = None  # announced in this step
        self._was_finite = False  # before this step, if it has an attempt
        self._has_set_aside = False  # a batch, since the last step
        # These are the sizes of the batches that the script has received, and of those that it has got through.
        self._given_shares: set[float] = set()
        self._proven_shares: set[float] = set()
        self._has_failed_on_part = False

    @property
    @abstractmethod
    def is_at_break(self) -> bool:
        """Whether the end of the epoch or of the assigned data was reached, which ends gradient accumulation."""

    @property
    def bookmark(self) -> str:
        """The run's latest known position in a stream of files. Only rank 0 receives new ones."""
        received = self._learner.data.cursor.bookmark if isinstance(self._learner, Leader) else ""
        return "" if self.spec.shards is None else received or self.source.bookmark

    @property
    def furthest_epoch(self) -> int:
        """In a run by epochs, the latest one that any learner had begun when this process joined. Otherwise, 0."""
        if not self.position.is_by_epochs:
            return 0
        return self.spec.epoch_at(min(self._plan.furthest_position, self.spec.limit - 1), self._epoch_ends)[0]

    @property
    def step_size(self) -> int:
        """The positions of this learner's average step, over all ranks."""
        return self._learner.schedule.part_of(self.source.spec.step_size)

    @property
    def has_read(self) -> bool:
        """Whether the training loop has fetched a batch since the last optimizer step."""
        return bool(self._read)

    @property
    @abstractmethod
    def next_epoch(self) -> int:
        """The epoch of the next batch, or -1 if none is queued."""

    @abstractmethod
    def refill(self) -> bool:
        """Queue the data for the next step, waiting for the syncer if needed. Return False if training has ended."""

    @abstractmethod
    def next_batch(self) -> Batch | None:
        """Return the next batch, moved to the training device, or None if training has ended."""

    def follow_prepared_epoch(self, epoch: int) -> None:  # noqa: B027
        """Record that the script may have changed its dataset for an epoch. Only a sequential stream needs to know."""

    def move_schedule(self, *, was_skipped: bool) -> None:
        """Choose the step of the scheduler that the next batches are trained with, and record it for a replay."""
        step = self.position.follow_data(self._recorded_step, was_skipped=was_skipped)
        if isinstance(self._learner, Leader):
            self._learner.data.record_schedule_step(step)

    def commit(self, *, is_step: bool) -> None:
        """Mark the batches fetched since the last call as read. Pass ``is_step=False`` if they were not trained on."""
        self.position.num_read += len(self._read)
        if is_step:
            self._proven_shares |= self._given_shares
        if isinstance(self._learner, Leader):
            fault = None
            if self._attempt and self._was_finite and is_step and not self._is_finite():
                spans = tuple(SpanSet.of(self._read))
                fault = self._fault("non_finite", spans, "The step made the parameters NaN or infinite.")
            self._learner.data.read(
                tuple(self._read),
                is_step=is_step,
                growth=self.step_growth,
                num_padded=self._num_padded,
                dropped=tuple(self._dropped),
                epoch_ends=self._epoch_ends,
                checks=tuple(self._checks),
                rows=tuple(self._rows),
            )
            if fault is not None:
                self._report(fault._replace(is_fatal=False))
        self._read, self._num_padded = SpanQueue(), 0
        self._dropped, self._checks, self._attempt = [], [], None
        self._rows = []
        self._has_set_aside &= not is_step

    def fail(self, error: BaseException, *, is_expected: bool = False) -> None:
        """Tell the syncer about an exception that ends training. Unless it is expected, the data may be blamed."""
        self.report_part_failure(error)
        self._report_end(DataFault("lost", (), error="" if is_expected or is_blameless(error) else describe(error)))

    def report_part_failure(self, error: BaseException | None) -> None:
        """Tell the syncer what an exception that ends training says about dividing the batch.

        The division is blamed instead of the data if the script has yet to complete a step with one of the sizes in
        use, unless that data has failed before. If a later process cannot complete its first step with whole batches
        either, the cause lies elsewhere. Unlike the other methods, this one may be called by some ranks only.
        """
        if not isinstance(self._learner, Leader) or not isinstance(error, Exception):
            return
        if self._has_failed_on_part or is_blameless(error) or should_reduce_batch_size(error):
            return
        has_new_size = bool((self.sizes.shares | self._given_shares) - self._proven_shares - {1.0})
        keeps_batch = self._learner.schedule.keeps_batch
        if keeps_batch and not (self.sizes.has_divided or self._proven_shares):
            self._learner.data.announce_part_failure(fails_on_parts=False)
        elif not keeps_batch and has_new_size and self._attempt is None:
            self._has_failed_on_part = True
            self._learner.data.announce_part_failure(fails_on_parts=True)

    def close(self) -> None:
        """Stop the DataLoader workers. Idempotent."""
        self._ahead = self._group = None

    @abstractmethod
    def _names(self, spans: Spans) -> tuple[str, ...]:
        """Return a name for the example at each position, by which a user can find it."""

    def _is_finite(self) -> bool:
        """Return whether this rank's part of the parameters is finite. This waits for the device."""
        return all(bool(local_shard(tensor).detach().isfinite().all()) for tensor in self._parameters)

    def _fault(self, kind: FaultKind, spans: Spans, error: str = "") -> DataFault:
        return DataFault(kind, spans, self._names(spans), error, self.source.batch_size)

    def _report(self, fault: DataFault) -> None:
        if isinstance(self._learner, Leader):
            self._learner.data.announce(fault)

    def _report_end(self, fault: DataFault) -> None:
        """Report a fatal fault. An error without positions is blamed on the announced ones, if there are any."""
        if self._has_failed_on_part:
            self._report(DataFault("lost", ()))
        elif fault.spans or not fault.error:
            self._report(fault)
        elif self._attempt is not None:
            self._report(self._attempt._replace(error=fault.error))

    def _sets_aside(self, fault: DataFault, *, may_continue: bool) -> bool:
        """Report a batch that failed to load, and return whether training continues without it.

        It does so at most once per step, so that a script that fails on every batch still ends with its error.
        """
        if not may_continue or self._has_set_aside:
            self._report_end(fault)
            return False
        logger.warning("[learner %d] sets aside a batch that fails to load: %s", self._learner.learner_id, fault.error)
        self._report(fault._replace(is_fatal=False))
        self._has_set_aside = True
        return True

    def _announce(self, spans: Spans | None = None) -> None:
        """Announce the watched positions among ``spans`` (default: all that are queued) before they are used."""
        if isinstance(self._learner, Leader) and (watched := self._learner.data.watched(spans)):
            if self._attempt is None:
                self._was_finite = self._is_finite()
            self._attempt = self._fault("lost", watched)
            self._report(self._attempt)

    def _hand_over(self, batch: Batch) -> Batch:
        """Return a batch for the script, on the training device."""
        self._given_shares.add(batch.part.share if batch.part else 1.0)
        if self.source.device is None:
            return batch
        inputs = send_to_device(batch.inputs, self.source.device, non_blocking=self.source.non_blocking)
        return batch._replace(inputs=inputs)

    def _share(self, allot: Callable[[DataClient], Allotment]) -> Allotment:
        """Make an allotment on rank 0, and return it on all ranks."""
        shared: list[Any] = [allot(self._learner.data) if isinstance(self._learner, Leader) else None]
        if self._group is not None:
            dist.broadcast_object_list(shared, src=0, group=self._group)
        allotment: Allotment = shared[0]
        self.position.num_read, self._recorded_step = allotment.progress, allotment.schedule_step
        self.num_readers = allotment.num_readers
        return allotment


class SpanFeed(DataFeed):
    """Loads the batches of one rank from the ranges of positions that rank 0 broadcasts once per step."""

    def __init__(
        self, source: Source, learner: Leader | Follower, group: dist.ProcessGroup | None, parameters: Iterable[Tensor]
    ) -> None:
        super().__init__(source, learner, group, parameters)
        source, spec = self.source, self.spec
        is_stream = self.spec.order == "stream"
        self._reader = StreamReader(source, self._plan, group) if is_stream else TableReader(source, self._plan)
        self._batches: Generator[Batch] | None = None
        self.sizes = self._reader.sizes
        self._unloaded = SpanQueue()  # allotted positions that the reader has not returned
        self._is_short = False  # the last allotment was smaller than requested
        self._is_watched = False  # some queued data may have caused a failure
        # A stream has no indices, and a custom sampler chooses them by itself.
        self._order: Callable[[int], Callable[[int], int]] | None = None
        if not is_stream and source.order is None:
            self._order = lru_cache(2)(lambda epoch: epoch_order(spec, epoch, len(source.dataset), source.lengths))
        self._find_bad = BadExamples(self.spec, self._order).find if self._order else None

    @property
    def is_at_break(self) -> bool:
        return self._ahead is None

    @property
    def next_epoch(self) -> int:
        if self._ahead is not None:
            return self._ahead.epoch
        return self.spec.epoch_at(self._reader.queue.head, self._reader.epoch_ends)[0] if self._reader.queue else -1

    def refill(self) -> bool:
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
        if self._num_queued < self.sizes.largest + self._reserve and not self._is_short:
            self._allot()  # the loop takes more batches per step than it declared
        while self._ahead is None:
            if not self._num_queued and not self.refill():
                return None
            self._batches = self._reader.batches()
            self._read_ahead()
        batch = self._hand_over(self._ahead)
        self._read_ahead()
        self._num_padded += batch.num_padded
        self._read.extend(batch.spans)
        return batch

    def follow_prepared_epoch(self, epoch: int) -> None:
        if isinstance(self._reader, StreamReader):
            self._reader.follow_prepared_epoch(epoch)

    def close(self) -> None:
        super().close()
        self._batches = None
        self._reader.close()

    @property
    def _num_queued(self) -> int:
        """The number of allotted positions that the loop has not received."""
        return len(self._unloaded) + (size_of(self._ahead.spans) if self._ahead else 0)

    @property
    def _reserve(self) -> int:
        """The number of positions that are needed for prefetching."""
        spec = self.source.spec
        # The first batch of a generation needs all of its prompts.
        return (1 + self._reader.num_prefetched) * self.sizes.largest + spec.generation_size * spec.can_regroup

    def _allot(self) -> None:
        num_batches = max(self.source.spec.step_size // self.source.batch_size, 1)
        max_step_size = self.source.spec.step_size * self._learner.schedule.largest_part(num_batches) // num_batches
        max_step_size = max_step_size * self.sizes.largest // self.source.batch_size
        count = max(round(max_step_size * self.step_growth) + self._reserve - self._num_queued, 0)
        allotment = self._share(lambda data: data.allot(count, self._num_queued, self._find_bad))
        self._reader.queue.extend(allotment.spans)
        self._unloaded.extend(allotment.spans)
        self._is_short = size_of(allotment.spans) < count
        self._is_watched = allotment.is_watched

    def _read_ahead(self) -> None:
        assert self._batches is not None
        reader = self._reader
        if self._is_watched:
            self._announce()
        self._ahead = None
        try:
            self._ahead = next(self._batches, None)
        except Exception as error:
            if not self._is_watched:
                self.report_part_failure(error)
            if not self._recovers(error):
                raise
            return
        if self._is_watched and self._group is not None and self._recovers(None):
            return
        self._unloaded.take(len(reader.dropped) + (size_of(self._ahead.spans) if self._ahead else 0))
        self._dropped.extend(reader.dropped.take(len(reader.dropped)))
        self._epoch_ends = reader.epoch_ends
        self._checks += reader.checks
        reader.checks.clear()

    def _recovers(self, error: Exception | None) -> bool:
        """Report a batch that a rank could not load, and return whether all ranks continue without it.

        Continuing requires that every rank knows of the error. Exchanging errors costs a collective operation, so the
        ranks do that only for data that has failed before.
        """
        own = None if error is None else self._load_fault(error)
        fault = next(filter(None, all_gather(own, self._group) if self._is_watched else [own]), None)
        if fault is None:
            return False
        is_skippable = fault.kind == "load" and isinstance(self._reader, TableReader)
        if not self._sets_aside(fault, may_continue=is_skippable and self._is_watched):
            if error is None:
                raise RankError(fault)
            return False
        self._ahead = None
        self._unloaded.take(size_of(fault.spans))
        self._reader.close()
        self._reader = TableReader(self.source, self._plan, self.sizes)
        self._reader.queue.extend(self._unloaded)
        return True

    def _load_fault(self, error: Exception) -> DataFault:
        if is_blameless(error) or not self._reader.loading:
            return DataFault("lost", ())
        if self.source.loader.num_workers and type(error) is RuntimeError:  # may be a worker that died on a later batch
            return DataFault("lost", (), error=describe(error))
        return self._fault("load", tuple(SpanSet.of(self._reader.loading)), describe(error))

    def _names(self, spans: Spans) -> tuple[str, ...]:
        names = []
        for position in positions_of(spans):
            epoch, (first, _) = self.spec.epoch_at(position, self._reader.epoch_ends)
            order = self._order(epoch) if self._order else None
            names.append(
                f"index {order(position - first)}" if order else f"position {position - first} of epoch {epoch}"
            )
        return tuple(names)


def is_blameless(error: BaseException) -> bool:
    """Return whether an exception says nothing about the batch in use.

    A batch may name a missing file or need too much memory. Other learners confirm that before it is skipped.
    """
    return isinstance(error, DiLoCoError) or not isinstance(error, Exception) or cause_of(error) is Cause.ENVIRONMENT


def describe(error: BaseException) -> str:
    """Return the type of an exception and the end of its message, where a DataLoader worker puts the original one."""
    return f"{type(error).__name__}: {str(error).strip()[-_MAX_ERROR_CHARACTERS:]}"
