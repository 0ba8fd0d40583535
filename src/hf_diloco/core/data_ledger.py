"""Syncer-side state machine that tracks which examples are unassigned, assigned, awaiting a merge or trained on.

An example is considered trained once its step has been merged in every fragment. Until then it is assigned to one
learner process, and it is reassigned if that process fails or discards the step. Only ``join``, ``record`` and
``merged`` modify the stored state, so it can be restored from a checkpoint and the event tape. The size of the state
depends on the number of learners and failures, not on the number of examples.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from hf_diloco.core.coverage import Coverage
from hf_diloco.core.data_records import UNLIMITED, DataPlan, DataSpec, StepData
from hf_diloco.core.members import IDLE_SECONDS, IDLE_STEPS, Member
from hf_diloco.core.messages import DataLease, DataReport, DataRequest
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.core.spans import Span, Spans, SpanSet, size_of

_MAX_REWIND = 50_000  # examples that a learner re-reads from the start of a stream to fill a gap in mid-epoch
_MAX_STALL_SECONDS = 600.0  # how long the end of a run waits for a stalled learner that has its own dataset


@dataclass
class Reader:
    """Tracks the examples that a learner's current process has been assigned or has read."""

    incarnation: str
    dataset: str
    step_size: int
    merged_until: list[int]  # by fragment, the last inner step that is merged
    held: SpanSet = field(default_factory=SpanSet)  # leased and not yet read
    unmerged: list[StepData] = field(default_factory=list)
    num_records: int = 0
    read_until: int = 0  # the position after its latest step
    discarded_steps: SpanSet = field(default_factory=SpanSet)  # missing from the merges of some fragment
    failed_once: SpanSet = field(default_factory=SpanSet)  # positions of discarded steps
    failed_twice: SpanSet = field(default_factory=SpanSet)  # never leased to it again, so a broken learner stops


@dataclass
class DatasetState:
    """The reading and training progress of one dataset."""

    spec: DataSpec
    learner_ids: list[int] = field(default_factory=list)
    trained: SpanSet = field(default_factory=SpanSet)
    read: SpanSet = field(default_factory=SpanSet)
    dropped: SpanSet = field(default_factory=SpanSet)
    num_repeated: int = 0
    epoch_ends: tuple[int, ...] = ()

    def epoch_span(self, position: int) -> Span:
        return self.spec.epoch_at(position, self.epoch_ends)[1]

    def unread(self, span: Span) -> int:
        return size_of(self.dropped.missing(self.trained.missing([span])))

    def coverage(self) -> Coverage:
        size = self.epoch_ends[0] if self.epoch_ends else self.spec.epoch_size
        num_unread = None
        if self.spec.num_epochs is not None:
            num_unread = self.unread((0, self.spec.limit))
        elif size is not None:
            # The most complete epoch contains the start of a trained range, or follows one that does.
            epochs = {self.epoch_span(start) for start, _ in self.trained}
            epochs |= {self.epoch_span(stop) for _, stop in epochs}
            num_unread = min(map(self.unread, {(0, size), *epochs}))
        return Coverage(
            dataset=self.spec.dataset,
            learner_ids=tuple(self.learner_ids),
            num_examples=size,
            num_trained=size_of(self.trained),
            num_repeated=self.num_repeated,
            num_unread=num_unread,
        )


@dataclass
class DataState:
    """The data distribution state that is saved in checkpoints."""

    datasets: dict[str, DatasetState] = field(default_factory=dict)
    readers: dict[int, Reader] = field(default_factory=dict)


class DataLedger:
    """Assigns training examples to learners and tracks them until their steps are merged. Performs no I/O."""

    def __init__(self, config: SyncerConfig, state: DataState | None = None) -> None:
        self.state = state or DataState()
        self._config = config
        self._datasets, self._readers = self.state.datasets, self.state.readers
        self._expired: set[int] = set()  # learners whose positions may be leased to others
        self._heard_at: dict[int, float] = {}
        self._rejected_until: dict[int, float] = {}  # by learner, the last inner step that may have been rejected
        self._taken: dict[str, SpanSet] = {}  # cache, by dataset, of the positions that are not free

    def join(self, learner_id: int, incarnation: str, spec: DataSpec) -> DataPlan:
        """Register a learner process. Unmerged data of the learner's previous process becomes available again."""
        if spec.dataset not in self._datasets:
            self._datasets[spec.dataset] = DatasetState(spec, trained=SpanSet.of([(0, min(spec.start, spec.limit))]))
        data = self._datasets[spec.dataset]
        reader = self._readers.get(learner_id)
        data.learner_ids = sorted({*data.learner_ids, learner_id})
        if reader is None or reader.incarnation != incarnation:
            self._rejected_until.pop(learner_id, None)
            merged_until = [0] * self._config.num_fragments
            self._readers[learner_id] = Reader(incarnation, spec.dataset, spec.step_size, merged_until)
        if reader and reader.dataset != spec.dataset:
            previous = self._datasets[reader.dataset]
            if not previous.trained:  # for example, the script failed on its first batch and the data was fixed
                previous.learner_ids.remove(learner_id)
            if not previous.learner_ids:
                del self._datasets[reader.dataset]
        self._expired.discard(learner_id)
        self._taken.clear()
        return DataPlan(data.spec, data.epoch_ends)

    def record(self, learner_id: int, report: DataReport) -> None:
        """Record which of its assigned examples a learner has read. Duplicate records are ignored."""
        reader = self._readers[learner_id]
        data = self._datasets[reader.dataset]
        if report.first_record > reader.num_records and report.held is None:
            return  # earlier records are missing; the learner's next request repeats them
        if learner_id in self._expired:
            self._expired.discard(learner_id)
            self._taken.clear()
        taken = self._taken_of(reader.dataset)
        data.epoch_ends = max(data.epoch_ends, report.epoch_ends, key=len)
        for step in report.steps[max(reader.num_records - report.first_record, 0) :]:
            data.num_repeated += size_of(step.spans) - size_of(data.read.missing(step.spans)) + step.num_padded
            data.read.add(step.spans)
            data.dropped.add(step.dropped)
            taken.add(step.spans + step.dropped)
            reader.held.remove(step.spans + step.dropped)
            reader.unmerged.append(StepData(step.step, step.spans))
            reader.read_until = step.spans[-1][1] if step.spans else reader.read_until
        reader.num_records = max(reader.num_records, report.first_record + len(report.steps))
        if report.held is not None:
            previous = reader.held
            reader.held = SpanSet.of(report.held)
            taken.add(report.held)
            if reader.held.missing(previous):  # a lease was lost in transit, or returned
                self._taken.clear()
        if report.is_settled and reader.unmerged:
            last = reader.unmerged[-1].step
            for index in range(self._config.num_fragments):
                self._advance(reader, index, last, 0)
        self._resolve(reader)

    def merged(self, learner_id: int, incarnation: str, fragment_index: int, at_step: int, num_steps: int) -> None:
        """Record that the ``num_steps`` inner steps up to ``at_step`` are durably merged in one fragment."""
        reader = self._readers.get(learner_id)
        if reader is not None and reader.incarnation == incarnation:
            self._advance(reader, fragment_index, at_step, num_steps)
            self._resolve(reader)
            if self._rejected_until.get(learner_id) == math.inf:
                self._rejected_until[learner_id] = at_step

    def rejected(self, learner_id: int) -> None:
        """Record a rejected update, so that the learner's unmerged steps are excluded from the reported progress."""
        self._rejected_until[learner_id] = math.inf  # until its next merge

    def lease(self, learner_id: int, request: DataRequest, members: Mapping[int, Member], now: float) -> DataLease:
        """Assign examples to a learner in response to ``request``, which must be passed to :meth:`record` first."""
        reader = self._readers[learner_id]
        data = self._datasets[reader.dataset]
        self._heard_at[learner_id] = now
        self._expire(members, now, wanted=reader.dataset if request.is_waiting else None)
        peers = self._active(reader.dataset)
        free = self._free(reader)
        count = request.num_wanted
        if len(peers) > 1:  # leases shrink towards the end, so that all learners finish together
            share = max(size_of(free) // (2 * len(peers)), 2 * reader.step_size)
            count = min(count, share - size_of(reader.held))
        spans = _first(count, free, data, reader.step_size)
        taken = self._taken_of(reader.dataset)
        reader.held.add(spans)
        taken.add(spans)
        return DataLease(
            number=request.number,
            spans=spans,
            is_scarce=size_of(spans) < request.num_wanted,
            spare=_spare(data, taken),
            readers=tuple(peers),
            progress=max(size_of(taken) - sum(map(self._num_pending, peers)), 0),
            num_resolved=reader.num_records - len(reader.unmerged),
            is_complete=all(self._is_done(one, members, now) for one in self._datasets.values()),
        )

    def coverage(self) -> tuple[Coverage, ...]:
        return tuple(data.coverage() for data in self._datasets.values())

    def steps_left(self, members: Mapping[int, Member]) -> int:
        """Estimate the number of steps that the fastest learner needs until all requested epochs are read."""
        estimates = [0]
        for dataset, data in self._datasets.items():
            readers = {who: reader for who, reader in self._active(dataset).items() if who in members}
            if readers:
                fastest = min(members[who].step_seconds for who in readers)
                per_step = sum(one.step_size * fastest / members[who].step_seconds for who, one in readers.items())
                num_unmerged = sum(size_of(step.spans) for one in readers.values() for step in one.unmerged)
                estimates.append(math.ceil((data.unread((0, data.spec.limit)) - num_unmerged) / per_step))
        return max(estimates)

    def _num_pending(self, learner_id: int) -> int:
        """Count the examples assigned to a learner that are still unread or were used in rejected steps."""
        reader, until = self._readers[learner_id], self._rejected_until.get(learner_id, -1)
        return size_of(reader.held) + sum(size_of(step.spans) for step in reader.unmerged if step.step <= until)

    def _advance(self, reader: Reader, fragment_index: int, at_step: int, num_steps: int) -> None:
        # With on_arrival="overwrite" every step is overwritten in some fragment by design, so that is no failure.
        if self._config.on_arrival == "carry":
            reader.discarded_steps.add([(reader.merged_until[fragment_index] + 1, at_step - num_steps + 1)])
        reader.merged_until[fragment_index] = max(reader.merged_until[fragment_index], at_step)

    def _resolve(self, reader: Reader) -> None:
        """Finalize the steps that are no longer pending: mark their data as trained, or release it if discarded."""
        until = min(reader.merged_until)
        resolved = [step for step in reader.unmerged if step.step <= until]
        del reader.unmerged[: len(resolved)]
        for step in resolved:
            if reader.discarded_steps.missing([(step.step, step.step + 1)]):
                self._datasets[reader.dataset].trained.add(step.spans)
                self._taken_of(reader.dataset).add(step.spans)
            else:
                first_time = SpanSet.of(reader.failed_once.missing(step.spans))
                reader.failed_twice.add(first_time.missing(step.spans))
                reader.failed_once.add(step.spans)
                self._taken.clear()

    def _expire(self, members: Mapping[int, Member], now: float, *, wanted: str | None) -> None:
        """Release the data of disconnected or stalled learners, using a shorter timeout for the ``wanted`` dataset."""
        for learner_id in self._readers.keys() - self._expired:
            member = members.get(learner_id)
            if member is None or member.left or member.finished:
                has_expired = True
            elif not member.linked:
                has_expired = now >= member.absent_since + self._config.link_timeout_seconds
            else:
                patience = IDLE_SECONDS if self._readers[learner_id].dataset == wanted else _MAX_STALL_SECONDS
                patience = max(patience, self._config.finish_wait_seconds, IDLE_STEPS * member.step_seconds)
                active_at = max(member.linked_at, member.progressed_at or 0.0, self._heard_at.get(learner_id, 0.0))
                has_expired = now >= active_at + patience
            if has_expired:
                self._expired.add(learner_id)
                self._taken.clear()

    def _active(self, dataset: str) -> dict[int, Reader]:
        learner_ids = (who for who in self._datasets[dataset].learner_ids if who not in self._expired)
        return {who: self._readers[who] for who in learner_ids if self._readers[who].dataset == dataset}

    def _taken_of(self, dataset: str) -> SpanSet:
        if dataset not in self._taken:
            data = self._datasets[dataset]
            taken = self._taken[dataset] = SpanSet.of([*data.trained, *data.dropped])
            for reader in self._active(dataset).values():
                taken.add(reader.held)
                taken.add(span for step in reader.unmerged for span in step.spans)
        return self._taken[dataset]

    def _free(self, reader: Reader) -> list[Span]:
        """Return the ranges of examples that may be assigned to a learner, in ascending order."""
        data = self._datasets[reader.dataset]
        free = reader.failed_twice.missing(self._taken_of(reader.dataset).missing([(0, data.spec.limit)]))
        if data.spec.order != "stream":
            return free
        # A stream cannot seek backwards. A gap far into the epoch waits for a new process or for the epoch's end.
        cursor = max(reader.read_until, reader.held.stop)
        return SpanSet.of([(data.epoch_span(cursor)[0] + _MAX_REWIND, cursor)]).missing(free) or free

    def _is_done(self, data: DatasetState, members: Mapping[int, Member], now: float) -> bool:
        """Return whether the requested epochs are complete, or no remaining learner can train on the rest."""
        if data.spec.num_epochs is None:
            return False
        if not data.unread((0, data.spec.limit)):
            return True
        if readers := self._active(data.spec.dataset).values():
            return not any(reader.held or reader.unmerged or self._free(reader) for reader in readers)
        return all(
            member.left or member.linked or now >= member.absent_since + self._config.finish_wait_seconds
            for member in filter(None, map(members.get, data.learner_ids))
        )


def _first(count: int, free: Sequence[Span], data: DatasetState, step_size: int) -> Spans:
    """Return index ranges that cover the first ``count`` examples in ``free``.

    The last range is extended to a multiple of ``step_size`` examples, but not past the end of its epoch or free range.
    """
    spans = SpanSet()
    for start, stop in free:
        while count > 0 and start < stop:
            epoch_stop = UNLIMITED if data.spec.order == "stream" else data.epoch_span(start)[1]
            cut = min(stop, epoch_stop, start + math.ceil(count / step_size) * step_size)
            spans.add([(start, cut)])
            count = count - (cut - start)
            start = cut
    return tuple(spans)


def _spare(data: DatasetState, taken: SpanSet) -> Spans:
    """Return the data that learners may read without an assignment: the largest gap in ``taken`` and all later data."""
    gaps = [] if data.spec.order == "stream" else taken.missing([(0, taken.stop)])
    largest = sorted(gaps, key=lambda gap: gap[0] - gap[1])[:1]
    return (*largest, (taken.stop, max(taken.stop, data.spec.limit)))
