"""Learner-side state machine that requests training data from the syncer and reports the data used by each step."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator

from hf_diloco.core.data_records import Allotment, DataPlan, DataSpec, StepData
from hf_diloco.core.messages import DataLease, DataReport, DataRequest
from hf_diloco.core.progress import Progress
from hf_diloco.core.spans import Span, SpanQueue, Spans, SpanSet, size_of

_LEAD_SECONDS = 2.0  # seconds of training data that a learner keeps leased; it requests more when half is left
_LEAD_ROUND_TRIPS = 6
_MIN_LEAD_STEPS = 4
_FIRST_LEAD_STEPS = 16
_MAX_LEAD_STEPS = 1024
_PROGRESS_UPDATES = 200  # how many times a learner refreshes its schedule's progress during an epoch-based run
_POLL_SECONDS = 0.1  # between requests of a learner that is out of data


class DataCursor:
    """Tracks the training data that the syncer has assigned to one learner process. Performs no I/O.

    Args:
        learner_id: This learner's id.
        spec: A description of the learner's dataset.
        plan: The data distribution plan received from the syncer.
    """

    def __init__(self, learner_id: int, spec: DataSpec, plan: DataPlan) -> None:
        self.plan = plan
        self.lease: DataLease | None = None  # the most recent lease
        self.num_steps = 0
        self._learner_id = learner_id
        self.spec = spec
        self._script = None if plan.script is None else deque(plan.script)
        self._leased = SpanQueue()
        self._allotted = SpanSet()  # in the dataloader and not yet read
        self._allotments: list[Allotment] = []  # since the last step
        self._spare: Iterator[Span] = iter(())
        self._unleased = SpanSet()  # taken from the spare positions since the last request
        self._records: list[StepData] = []  # kept until they are resolved, for a syncer that restarts
        self._first_record = self._num_sent = self._num_confirmed = 0
        self._epoch_ends = plan.epoch_ends
        self._num_ends_sent = len(plan.epoch_ends)
        self._request: DataRequest | None = None  # awaiting its answer
        self._num_requests = 0
        self._must_request = True
        self._requested_at = -math.inf
        self._round_trip_seconds = 0.0
        self._num_read = self._num_read_at_request = self._num_read_elsewhere = 0

    @property
    def is_complete(self) -> bool:
        """Whether the run has completed all its epochs."""
        return self.lease is not None and self.lease.is_complete

    def link_up(self) -> None:
        """Reset the request state after connecting, since messages may have been lost or the syncer restarted."""
        self._request = None
        self._must_request = True
        self._num_sent = self._num_confirmed = self._first_record
        self._num_ends_sent = 0

    def receive(self, lease: DataLease, now: float) -> None:
        request = self._request
        if request is None or request.number != lease.number:
            return
        self.lease, self._request, self._round_trip_seconds = lease, None, now - self._requested_at
        self._leased.extend(self._unleased.missing(lease.spans))
        self._spare = _own_share(lease, self._learner_id, self.plan.spec, SpanSet.of(self._unleased))
        self._num_read_elsewhere = lease.progress - self._num_read_at_request
        self._num_confirmed = request.first_record + len(request.steps)
        num_resolved = max(min(lease.num_resolved, self._num_confirmed) - self._first_record, 0)
        del self._records[:num_resolved]
        self._first_record += num_resolved
        self._must_request = False

    def has_data(self, count: int = 1, *, is_linked: bool) -> bool:
        """Return whether data is available, using up to ``count`` unassigned examples if the syncer's reply is late."""
        # Near the end of a run, spare positions would be read twice, so a connected learner waits for a lease.
        if not (is_linked and self.lease is not None and self.lease.is_scarce):
            while len(self._leased) < count and (span := next(self._spare, None)):
                self._leased.extend([span])
                self._unleased.add([span])
        return bool(self._leased) or self._script is not None

    def allot(self, count: int, *, is_linked: bool, global_step: int = 0, warmup_steps: int = 0) -> Allotment:
        """Remove up to ``count`` assigned dataset positions from the queue and return them for the dataloader."""
        if self._script is not None:  # steps after the recorded ones were never merged, so any data will do
            return self._script.popleft() if self._script else Allotment(((0, self.spec.step_size),), 0, 0)
        self.has_data(count, is_linked=is_linked)
        progress = min(self._num_read_elsewhere + self._num_read, self.plan.spec.limit)
        schedule_step = self._schedule_step(progress, global_step, warmup_steps)
        num_readers = max(len(self.lease.readers), 1) if self.lease else 1
        self._allotments.append(Allotment(self._leased.take(count), progress, schedule_step, num_readers))
        self._allotted.add(self._allotments[-1].spans)
        return self._allotments[-1]

    def read(
        self,
        spans: Spans,
        *,
        is_step: bool = True,
        num_padded: int = 0,
        dropped: Spans = (),
        epoch_ends: tuple[int, ...] = (),
    ) -> None:
        """Record the data consumed by an optimizer step. Data of a skipped step (``is_step=False``) is not reread."""
        self.num_steps += is_step
        self._num_read += size_of(spans + dropped)
        self._allotted.remove(spans + dropped)
        self._epoch_ends = epoch_ends
        if self._script is None:
            self._records.append(StepData(self.num_steps, spans, tuple(self._allotments), num_padded, dropped))
        self._allotments.clear()

    def report(self, *, is_last: bool = False) -> DataReport | None:
        """Return a report of the data read since the last one. With ``is_last``, unread data is also released."""
        first = self._num_sent
        steps = self._records_from(first)
        if not steps and not is_last:
            return None
        return DataReport(first_record=first, steps=steps, held=() if is_last else None, epoch_ends=self._new_ends())

    def request(self, progress: Progress, now: float) -> DataRequest | None:
        """Return a request for more training data, or ``None`` if no request is needed yet."""
        if self._request is not None or self._script is not None or self.is_complete:
            return None
        lead_steps = _FIRST_LEAD_STEPS
        if self.num_steps:
            seconds = max(_LEAD_SECONDS, _LEAD_ROUND_TRIPS * self._round_trip_seconds)
            lead_steps = min(max(math.ceil(seconds / progress.report().step_seconds), _MIN_LEAD_STEPS), _MAX_LEAD_STEPS)
        step_size = self.spec.step_size
        steps_left = progress.clock.total_steps - progress.clock.global_step
        lead = min(lead_steps * step_size, max(steps_left, 1) * step_size - size_of(self._allotted))
        is_empty = not self._leased and not self._allotted
        is_waiting = is_empty and self.lease is not None and self.lease.is_scarce and not self.lease.spans
        if not self._must_request and self.lease is not None:
            num_new = self._num_read - self._num_read_at_request
            is_stale = num_new * len(self.lease.readers) * _PROGRESS_UPDATES >= self.plan.spec.limit
            is_low = 2 * len(self._leased) < lead
            is_early = is_waiting and not num_new and now < self._requested_at + _POLL_SECONDS
            if is_early or not (is_low or is_stale):
                return None
        # Compare tokens rather than steps, because steps without tokens are never merged.
        is_settled = all(own.accounted_tokens == progress.tokens for own in progress.fragments)
        self._num_requests += 1
        self._requested_at, self._num_read_at_request, self._unleased = now, self._num_read, SpanSet()
        self._request = DataRequest(
            number=self._num_requests,
            first_record=self._num_confirmed,
            steps=self._records_from(self._num_confirmed),
            held=tuple(SpanSet.of([*self._allotted, *self._leased])),
            epoch_ends=self._new_ends(),
            num_wanted=max(lead - len(self._leased), 0),
            is_waiting=is_waiting,
            is_settled=is_waiting and is_settled and progress.steps == self.num_steps,
            global_step=progress.clock.global_step,
        )
        return self._request

    def _records_from(self, first: int) -> tuple[StepData, ...]:
        self._num_sent = self._first_record + len(self._records)
        return tuple(self._records[first - self._first_record :])

    def _new_ends(self) -> tuple[int, ...]:
        num_sent = self._num_ends_sent
        self._num_ends_sent = len(self._epoch_ends)
        return self._epoch_ends if len(self._epoch_ends) > num_sent else ()

    def _schedule_step(self, progress: int, global_step: int, warmup_steps: int) -> int:
        """Return the learning rate scheduler step for a run that has read ``progress`` examples in total.

        This is the step that a single learner would have reached. A warmup specified in steps keeps its length, as it
        does under DDP, and the rest of the schedule is compressed to compensate.
        """
        if self.plan.spec.num_epochs is None:
            return 0
        step = self.spec.steps_until(progress)
        total = self.spec.steps_until(self.plan.spec.limit)
        if warmup_steps and global_step < step < total:
            if global_step <= warmup_steps:
                return global_step
            warmed_up_at = step * warmup_steps / global_step
            step = warmup_steps + int((step - warmed_up_at) * (total - warmup_steps) / (total - warmed_up_at))
        return max(min(step, total - 1), 0)


def _own_share(lease: DataLease, learner_id: int, spec: DataSpec, used: SpanSet) -> Iterator[Span]:
    """Yield the unassigned data ranges that this learner may read while it waits for the syncer to assign more.

    Blocks are split round-robin so that learners do not read the same data while the syncer is down. A shared epoch is
    read backwards to avoid the data that is still being assigned to connected learners. Streams are read forwards.
    """
    readers = sorted({*lease.readers, learner_id})
    turn = readers.index(learner_id)
    size = spec.step_size
    is_stream = spec.order == "stream"
    for start, stop in lease.spare:
        while start < stop:
            epoch, (epoch_start, epoch_stop) = spec.epoch_at(start)
            cut = min(stop, epoch_stop)
            blocks = range(start - (start - epoch_start) % size, cut, size)
            for block in blocks if is_stream or len(readers) == 1 else reversed(blocks):
                if ((block - epoch_start) // size + epoch) % len(readers) == turn:
                    yield from used.missing([(max(block, start), min(block + size, cut))])
            start = cut
