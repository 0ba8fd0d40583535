"""Learner-side state machine that requests training data from the syncer and reports the data used by each step.

A learner that loses its connection keeps training, first on its leases and then on spare positions that it was given in
advance. When it returns, it skips the data that the others have taken.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from hf_diloco.core.spans import Span, Spans, SpanSet, size_of
from hf_diloco.data.leases.file_stock import FileStock
from hf_diloco.data.leases.stock import Outlook, RangeStock, Stock
from hf_diloco.protocol.data_records import (
    Allotment,
    Check,
    DataFault,
    DataPlan,
    DataSpec,
    FileEnd,
    Lease,
    Need,
    RowCount,
    StepData,
    rest_of_file,
)
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.protocol.messages import DataLease, DataReport, DataRequest

_LEAD_SECONDS = 2.0  # seconds of training data that a learner keeps leased; it requests more when half is left
_LEAD_ROUND_TRIPS = 6
_MIN_LEAD_STEPS = 4
_FIRST_LEAD_STEPS = 16
# Until its speed is known, a learner holds at most this share of a run by steps. A slow one would leave more unread.
_MAX_FIRST_SHARE = 0.1
_MAX_LEAD_STEPS = 1024
_POLL_SECONDS = 0.1  # between requests of a learner that is out of data

# Given the skipped batches and some positions, this returns the positions that hold the same examples.
FindBad = Callable[[Sequence[Spans], Spans], Spans]


class SavedRecords(NamedTuple):
    """The data of a learner's unmerged steps, as stored in its checkpoint."""

    dataset: str
    first_record: int
    records: tuple[StepData, ...]
    epoch_ends: tuple[int, ...]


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
        self.learner_id = learner_id
        self.spec = spec = plan.for_learner(spec)
        self._script = None if plan.script is None else deque(plan.script)
        self._allotted = SpanSet()  # in the dataloader and not yet read
        self._allotments: list[Allotment] = []  # since the last step
        self._records: list[StepData] = []  # kept until they are resolved, for a syncer that restarts
        self._first_record = self._num_sent = self._num_confirmed = 0
        self._accounted_steps = 0  # that no update will contain again, as of the last request
        self._epoch_ends = plan.epoch_ends
        self._num_ends_sent = len(plan.epoch_ends)
        self._request: DataRequest | None = None  # awaiting its answer
        self._num_requests = 0
        self._must_request = True
        self._requested_at = -math.inf
        self._round_trip_seconds = 0.0
        self._num_read = self._num_read_at_request = self._num_read_elsewhere = 0
        self._stock: Stock = FileStock(spec, plan) if plan.spec.shards else RangeStock(plan.spec, spec.step_size)
        self._bookmark = "", ""
        self._bookmark_step = 0
        self._attempt: DataFault | None = None
        self._faults: list[DataFault] = []  # since the last request
        self._bad_batches: list[Spans] = []
        self._num_bad_received = 0  # on this connection; a restored syncer may have a shorter list
        self._fails_on_parts: bool | None = None  # likewise
        self.has_news = False  # the attempt or the faults have changed since the last request

    @property
    def is_complete(self) -> bool:
        """Whether the run has completed all its epochs."""
        return self.lease is not None and self.lease.is_complete

    @property
    def is_confirmed(self) -> bool:
        """Whether the syncer has received the latest attempt and faults."""
        return self._script is not None or self.is_complete or not (self.has_news or self._request)

    @property
    def has_attempt(self) -> bool:
        """Whether the syncer would blame announced positions if this process were lost."""
        return self._attempt is not None and bool(self._attempt.spans)

    @property
    def bookmark(self) -> str:
        """The run's latest known position in a stream of files, or an empty string."""
        return "\n".join(self._bookmark).strip()

    def saved(self, num_steps: int) -> SavedRecords:
        """Return the unresolved records of the first ``num_steps`` steps, without what only a replay needs."""
        records = tuple(record._replace(allotments=()) for record in self._records if record.step <= num_steps)
        return SavedRecords(self.spec.dataset, self._first_record, records, self._epoch_ends)

    def restore(self, saved: SavedRecords, num_steps: int) -> None:
        """Continue the records of the process that returned them from :meth:`saved`."""
        self.num_steps = num_steps
        self._records = list(saved.records)
        self._first_record = self._num_sent = self._num_confirmed = saved.first_record
        self._epoch_ends = max(self._epoch_ends, saved.epoch_ends, key=len)

    def link_up(self) -> None:
        """Reset the request state after connecting, since messages may have been lost or the syncer restarted."""
        self._request = None  # Its faults happen again if they were lost.
        self._must_request = True
        self._num_sent = self._num_confirmed = self._first_record
        self._num_ends_sent = self._num_bad_received = 0

    def receive(self, lease: DataLease, now: float) -> None:
        request = self._request
        if request is None or request.number != lease.number:
            return
        self.lease, self._request, self._round_trip_seconds = lease, None, now - self._requested_at
        self._stock.add(lease)
        if lease.bad_batches:
            self._bad_batches = list(dict.fromkeys([*self._bad_batches, *lease.bad_batches]))
            self._num_bad_received += len(lease.bad_batches)
        if lease.bookmark:
            self._bookmark = lease.bookmark, lease.bookmark_files or self._bookmark[1]
            self._bookmark_step = self.num_steps
        self._num_read_elsewhere = lease.progress - self._num_read_at_request
        self._num_confirmed = request.first_record + len(request.steps)
        resolved = self._records[: max(min(lease.num_resolved, self._num_confirmed) - self._first_record, 0)]
        # If the syncer loses a merge that this learner has not applied yet, the learner sends those steps again.
        num_final = sum(record.step <= self._accounted_steps for record in resolved)
        del self._records[:num_final]
        self._first_record += num_final
        self._must_request = False

    def record_schedule_step(self, schedule_step: int) -> None:
        """Add the step of the scheduler to the next step's allotment, from which a replay takes it."""
        if self._allotments:
            self._allotments[-1] = self._allotments[-1]._replace(schedule_step=schedule_step)

    def has_data(self, count: int = 1, *, is_linked: bool) -> bool:
        """Return whether data is available, using up to ``count`` unassigned examples if the syncer's reply is late."""
        is_late = self._request is not None and self._num_read > self._num_read_at_request
        return self._script is not None or self._stock.has_data(count, is_linked=is_linked, is_late=is_late)

    def allot(self, count: int, *, is_linked: bool, find_bad: FindBad | None = None) -> Allotment:
        """Remove up to ``count`` assigned dataset positions from the queue and return them for the dataloader."""
        if self._script is not None:  # steps after the recorded ones were never merged, so any data will do
            return self._script.popleft() if self._script else Allotment(((0, self.spec.step_size),), 0, 0)
        assert isinstance(self._stock, RangeStock)
        allotted: list[Span] = []
        while True:
            self.has_data(count, is_linked=is_linked)
            spans = self._stock.take(count)
            bad = find_bad(self._bad_batches, spans) if find_bad else ()
            if not bad:
                return self._allot((*allotted, *spans), ())
            allotted += SpanSet.of(bad).missing(spans)
            count = size_of(bad)
            self._num_read += count
            self._records.append(StepData(self.num_steps, (), skipped=bad))

    def allot_files(self, starved: Sequence[Need], *, is_linked: bool) -> Allotment:
        """Remove and return the new windows of all readers, given those that have run out of a source."""
        assert isinstance(self._stock, FileStock)
        if self._script:
            return self._script.popleft()
        if self._script is not None:
            return Allotment((), 0, 0, shards=tuple(map(self._stock.any_file, starved)))
        self._stock.starve(starved)
        self.has_data(is_linked=is_linked)
        leases, revoked = self._stock.take()
        self._release(revoked)
        return self._allot((), leases, revoked)

    def end_files(self, ends: Sequence[FileEnd]) -> None:
        """Hold the rest of files that have ended, so that it is not leased before a step or a fault reports it."""
        assert isinstance(self._stock, FileStock)
        for end in ends if self._script is None else ():
            self._stock.end(end)
            self._allotted.add([rest_of_file(end.position)])

    @property
    def _run_progress(self) -> int:
        return min(self._num_read_elsewhere + self._num_read, self.plan.spec.limit)

    def _allot(self, spans: Spans, shards: tuple[Lease, ...], revoked: Spans = ()) -> Allotment:
        for allotted in (spans, *(shard.spans for shard in shards)):
            self._allotted.add(allotted)
        num_readers = max(len(self.lease.readers), 1) if self.lease else 1
        is_watched = bool(self.watched())
        self._allotments.append(Allotment(spans, self._run_progress, 0, num_readers, shards, is_watched, revoked))
        return self._allotments[-1]

    def watched(self, spans: Spans | None = None) -> Spans:
        """Return the positions among ``spans``, or in the dataloader, that must be announced before they are used."""
        if self.lease is None or not self.lease.watched:
            return ()
        return tuple((self._allotted if spans is None else SpanSet.of(spans)).common(self.lease.watched))

    def announce(self, fault: DataFault) -> None:
        """Queue an attempt (a fault of the kind ``lost``) or a failure for the next request."""
        if fault.kind == "lost" and fault.spans:
            self.has_news |= fault != self._attempt
            self._attempt = fault
        elif self._script is None:
            self.has_news = True
            self._faults.append(fault)
            if fault.kind in ("shard", "load"):  # the reader has given up on these positions
                self._release(fault.spans)

    def announce_part_failure(self, *, fails_on_parts: bool) -> None:
        """Queue for the next request whether the script fails on a part of its device batch."""
        self._fails_on_parts, self.has_news = fails_on_parts, True

    def _release(self, spans: Spans) -> None:
        self._allotted.remove(spans)
        if self._attempt is not None:
            self._attempt = self._attempt.within(SpanSet.of(spans).missing(self._attempt.spans))

    def read(
        self,
        spans: Spans,
        *,
        is_step: bool = True,
        num_padded: int = 0,
        dropped: Spans = (),
        epoch_ends: tuple[int, ...] = (),
        checks: tuple[Check, ...] = (),
        rows: tuple[RowCount, ...] = (),
    ) -> None:
        """Record the data consumed by an optimizer step. Data of a skipped step (``is_step=False``) is not reread."""
        self.num_steps += is_step
        self._num_read += self._stock.read(spans, dropped)
        self._release(spans + dropped)
        self._epoch_ends = epoch_ends
        if self._script is None:
            self._records.append(
                StepData(self.num_steps, spans, tuple(self._allotments), num_padded, dropped, checks, rows=rows)
            )
        self._allotments.clear()

    def report(self, *, is_last: bool = False) -> DataReport | None:
        """Return a report of the data read since the last one. With ``is_last``, unread data is also released."""
        first = self._num_sent
        steps = self._records_from(first)
        if not steps and not is_last:
            return None
        return DataReport(first_record=first, steps=steps, held=() if is_last else None, epoch_ends=self._new_ends())

    def request(self, progress: LearnerState, now: float) -> DataRequest | None:
        """Return a request for more training data, or ``None`` if no request is needed yet."""
        if self._request is not None or self._script is not None or self.is_complete:
            return None
        # Leases are multiples of this size. It consists of the batches that the learner cuts, so that none is padded.
        step = progress.step_spec
        num_units = step.num_units(progress.schedule.batch_share)
        units = step.units_around(progress.schedule.batch_share)
        self._stock.step_size = self.spec.step_size * (step.num_by_hand or 1) * units.largest // num_units
        outlook = self._outlook(progress)
        if not (self._must_request or self.has_news):
            is_early = not outlook.num_new and now < self._requested_at + _POLL_SECONDS
            if (is_early and self._stock.is_denied(outlook)) or not self._stock.is_due(outlook):
                return None
        wanted = self._stock.request(outlook)
        sync_every = progress.welcome.sync_every if progress.welcome else 0
        # Compare tokens rather than steps, because steps without tokens are never merged.
        is_settled = all(own.accounted_tokens == progress.counters.tokens for own in progress.fragments)
        self._accounted_steps = progress.counters.steps - progress.unmerged_steps()
        self._num_requests += 1
        self._requested_at, self._num_read_at_request = now, self._num_read
        self._request = DataRequest(
            number=self._num_requests,
            first_record=self._num_confirmed,
            steps=self._records_from(self._num_confirmed),
            held=tuple(SpanSet.of([*self._allotted, *self._stock.spans])),
            epoch_ends=self._new_ends(),
            is_settled=wanted.is_waiting and is_settled and progress.counters.steps == self.num_steps,
            settled_until=self._accounted_steps,
            wants_bookmark=2 * (self.num_steps - self._bookmark_step) >= sync_every,
            attempt=self._attempt if self.has_attempt else None,
            faults=tuple(self._faults),
            fails_on_parts=self._fails_on_parts,
            step_size=self._stock.step_size,
            step_fill=units.mean / units.largest,
            num_bad_batches=self._num_bad_received,
            **wanted._asdict(),
        )
        self._faults, self.has_news = [], False
        self._fails_on_parts = None
        return self._request

    def _outlook(self, progress: LearnerState) -> Outlook:
        lead_steps = _FIRST_LEAD_STEPS
        recipe_steps = progress.welcome.recipe_steps if progress.welcome else None
        if self.num_steps:
            seconds = max(_LEAD_SECONDS, _LEAD_ROUND_TRIPS * self._round_trip_seconds)
            lead_steps = min(max(math.ceil(seconds / progress.report().step_seconds), _MIN_LEAD_STEPS), _MAX_LEAD_STEPS)
        elif recipe_steps:
            lead_steps = min(max(int(_MAX_FIRST_SHARE * recipe_steps), _MIN_LEAD_STEPS), lead_steps)
        steps_left = progress.steps_left
        if recipe_steps:  # it is only an estimate
            steps_left = max(steps_left, _MIN_LEAD_STEPS)
        num_new = self._num_read - self._num_read_at_request
        return Outlook(lead_steps, steps_left, size_of(self._allotted), num_new, progress.report().step_seconds)

    def _records_from(self, first: int) -> tuple[StepData, ...]:
        self._num_sent = self._first_record + len(self._records)
        return tuple(self._records[first - self._first_record :])

    def _new_ends(self) -> tuple[int, ...]:
        num_sent = self._num_ends_sent
        self._num_ends_sent = len(self._epoch_ends)
        return self._epoch_ends if len(self._epoch_ends) > num_sent else ()
