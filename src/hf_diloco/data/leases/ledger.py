"""Syncer-side state machine that tracks which examples are unassigned, assigned, awaiting a merge or trained on.

An example is considered trained once its step has been merged in every fragment. Until then it is assigned to one
learner process, and it is reassigned if that process fails or discards the step. The counts follow from ``join``,
``record``, ``merged`` and ``skip``, so they can be restored from a checkpoint and the event tape. The size of the state
depends on the number of learners, failures and shards, not on the number of examples.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain

from hf_diloco.core.data_records import SHARD_SIZE, UNLIMITED, DataFault, DataPlan, DataSpec, ShardLease, StepData
from hf_diloco.core.members import IDLE_SECONDS, IDLE_STEPS, Member
from hf_diloco.core.messages import DataLease, DataReport, DataRequest
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.core.spans import Span, SpanQueue, Spans, SpanSet, size_of
from hf_diloco.data.leases.bookmark import write_bookmark
from hf_diloco.data.leases.catalog import Catalog, Component, span_of
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.leases.file_leases import pick_shards
from hf_diloco.data.leases.quarantine import Skipped, Suspect
from hf_diloco.data.leases.state import DatasetState, DataState, Reader

_MAX_REWIND = 50_000  # examples that a learner re-reads from the start of a stream to fill a gap in mid-epoch
_MAX_STALL_SECONDS = 600.0  # how long the end of a run waits for a stalled learner that has its own dataset
_MAX_OPEN_SHARDS = 8
_WATCHED_STEPS = 8  # how much of each open shard is watched after its reader is lost
_MAX_TRIALS_PER_STEP = 4  # every trial is a chance for an unrelated failure to be blamed on the data
_MAX_LAST_SUSPECTS = 2  # see DataLedger._blame
_EXPLAINED = DataFault("lost", ())  # the attempt of a process that has reported why it ends


class DataLedger:
    """Assigns training examples to learners and tracks them until their steps are merged. Performs no I/O."""

    def __init__(self, config: SyncerConfig, state: DataState | None = None) -> None:
        self.state = state or DataState()
        self._config = config
        self._datasets, self._readers = self.state.datasets, self.state.readers
        self._expired: set[int] = set()  # learners whose positions may be leased to others
        self._requested_at: dict[int, float] = {}
        self._rejected_until: dict[int, float] = {}  # by learner, the last inner step that may have been rejected
        self._taken: dict[str, SpanSet] = {}  # cache, by dataset, of the positions that are not free
        self._machines: dict[int, str] = {}
        self._attempts: dict[int, DataFault] = {}  # by learner, what is blamed if its process is lost
        self.confirmed: list[Skipped] = []  # bad data; the caller removes each item and may pass it to `skip`

    def join(self, learner_id: int, incarnation: str, spec: DataSpec, machine: str = "") -> DataPlan:
        """Register a learner process. Unmerged data of the learner's previous process becomes available again."""
        if spec.dataset not in self._datasets:
            self._datasets[spec.dataset] = _new_dataset(spec)
        data = self._datasets[spec.dataset]
        reader = self._readers.get(learner_id)
        data.learner_ids = sorted({*data.learner_ids, learner_id})
        if reader is None or reader.incarnation != incarnation:
            if reader is not None and learner_id not in self._expired:
                self._on_lost(learner_id)
            self._attempts.pop(learner_id, None)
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
        self._machines[learner_id] = machine
        if data.catalog is None or spec.shards is None:
            return DataPlan(data.spec, data.epoch_ends)
        self._readers[learner_id].shards = spec.shards.digest
        data.catalog.register(spec.shards, (one.shards for one in self._readers.values()))
        num_shards = sum(size_of(one.listed[spec.shards.digest]) for one in data.catalog.components)
        num_readers = max(self._config.expected_learners, len(data.learner_ids)) * spec.shards.num_readers
        return DataPlan(data.spec, num_open_shards=min(max(num_shards // (2 * num_readers), 1), _MAX_OPEN_SHARDS))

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
            data.compare(step.checks)
            if data.catalog is None:
                data.dropped.add(step.dropped)
            elif step.dropped:
                data.close(step.dropped, is_empty=True)
            taken.add(step.spans + step.dropped)
            reader.held.remove(step.spans + step.dropped)
            reader.unmerged.append(StepData(step.step, step.spans))
            reader.read_until = step.spans[-1][1] if step.spans else reader.read_until
            if (attempt := self._attempts.get(learner_id)) and attempt.spans:
                self._attempts[learner_id] = attempt.within(SpanSet.of(step.spans).missing(attempt.spans))
        reader.num_records = max(reader.num_records, report.first_record + len(report.steps))
        if isinstance(report, DataRequest):
            self._record_faults(learner_id, report)
        elif report.held is not None:  # the learner is leaving
            self._attempts.pop(learner_id, None)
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
        self._resolve(learner_id)

    def merged(self, learner_id: int, incarnation: str, fragment_index: int, at_step: int, num_steps: int) -> None:
        """Record that the ``num_steps`` inner steps up to ``at_step`` are durably merged in one fragment."""
        reader = self._readers.get(learner_id)
        if reader is not None and reader.incarnation == incarnation:
            self._advance(reader, fragment_index, at_step, num_steps)
            self._resolve(learner_id)
            if self._rejected_until.get(learner_id) == math.inf:
                self._rejected_until[learner_id] = at_step

    def rejected(self, learner_id: int) -> None:
        """Record a rejected update, so that the learner's unmerged steps are excluded from the reported progress."""
        self._rejected_until[learner_id] = math.inf  # until its next merge

    def lease(self, learner_id: int, request: DataRequest, members: Mapping[int, Member], now: float) -> DataLease:
        """Assign examples to a learner in response to ``request``, which must be passed to :meth:`record` first."""
        reader = self._readers[learner_id]
        data = self._datasets[reader.dataset]
        self._requested_at[learner_id] = now
        self._expire(members, now, wanted=reader.dataset if request.is_waiting else None)
        peers = self._active(reader.dataset)
        taken = self._taken_of(reader.dataset)
        spans: Spans = ()
        shards: tuple[ShardLease, ...] = ()
        spare_shards: tuple[ShardLease, ...] = ()
        if data.catalog is None:
            spans = self._pick_spans(learner_id, request.num_wanted, len(peers))
        else:
            shards, spare_shards = pick_shards(
                data,
                taken,
                peers | {learner_id: reader},
                learner_id,
                request.num_shards_wanted,
                self._trial(learner_id),
            )
        for leased in (spans, *(shard.spans for shard in shards)):
            reader.held.add(leased)
            taken.add(leased)
        unavailable = SpanSet.of([*taken, *data.quarantine.withheld]) if data.quarantine.suspects else taken
        return DataLease(
            number=request.number,
            spans=spans,
            is_scarce=size_of(spans) < request.num_wanted or len(shards) < sum(request.num_shards_wanted),
            spare=() if data.catalog else _spare(data, unavailable),
            readers=tuple(peers),
            progress=max(size_of(taken) - data.num_empty - sum(map(self._num_pending, peers)), 0),
            num_resolved=reader.num_records - len(reader.unmerged),
            is_complete=all(self._is_done(one, members, now) for one in self._datasets.values()),
            shards=shards,
            spare_shards=spare_shards,
            watched=data.quarantine.announced(reader.held),
            bookmark=write_bookmark(data),
        )

    def skip(self, item: Skipped) -> None:
        """Exclude bad data from training. A shard that cannot be read stays excluded in later epochs."""
        data = self._datasets[item.dataset]
        data.quarantine.skip(item)
        if item.fault.kind != "row":
            data.close(item.fault.spans, is_empty=item.fault.is_shard)
        if item.fault.is_shard and data.catalog is not None:
            _, shard = next(data.catalog.shards_in(item.fault.spans))
            data.catalog.components[shard.component].readable[shard.key] = shard.offsets[0][0]
        self._taken.clear()

    def skip_until(self, later: DataState) -> None:
        """Skip the examples that a later state of this run, which was rolled back, had trained on."""
        for name, data in later.datasets.items():
            num_kept = self._datasets[name].num_trained if name in self._datasets else 0
            self._datasets[name] = replace(data, num_skipped=data.num_skipped + max(data.num_trained - num_kept, 0))
        self._taken.clear()

    def shard_epochs(self, dataset: str) -> tuple[int, ...]:
        """Return the latest epoch that any learner has been assigned, for each component of a stream of shards."""
        data = self._datasets[dataset]
        assert data.catalog is not None
        held = (reader.held for reader in self._readers.values() if reader.dataset == dataset)
        return data.catalog.current_epochs(SpanSet.of(chain(data.read, *held)))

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

    def _resolve(self, learner_id: int) -> None:
        """Finalize the steps that are no longer pending: mark their data as trained, or release it if discarded."""
        reader = self._readers[learner_id]
        until = min(reader.merged_until)
        resolved = [step for step in reader.unmerged if step.step <= until]
        del reader.unmerged[: len(resolved)]
        data = self._datasets[reader.dataset]
        for step in resolved:
            if reader.discarded_steps.missing([(step.step, step.step + 1)]):
                data.trained.add(step.spans)
                data.quarantine.clear(step.spans)
                self._taken_of(reader.dataset).add(step.spans)
                if step.spans and step.step > reader.fault_step:
                    reader.has_trained, reader.num_faults = True, 0
                continue
            self._taken.clear()
            if reader.num_faults != 1:  # one bad batch explains the loss; after a second, the learner may be broken
                reader.failed_twice.add(reader.failed_once.common(step.spans))
                reader.failed_once.add(step.spans)
                if learner_id in self._rejected_until:
                    data.quarantine.watched.add(step.spans)

    def _record_faults(self, learner_id: int, request: DataRequest) -> None:
        reader = self._readers[learner_id]
        self._attempts.pop(learner_id, None)
        if request.attempt is not None and request.attempt.spans:
            self._attempts[learner_id] = request.attempt
        for fault in request.faults:
            if fault.kind == "row" and fault.spans:
                self.confirmed.append(Skipped(reader.dataset, fault, (learner_id,)))
            elif fault.spans:
                self._blame(learner_id, fault)
                reader.num_faults = 1 if self.confirmed else reader.num_faults + 1  # bad data explains earlier faults
                reader.fault_step = reader.unmerged[-1].step if reader.unmerged else min(reader.merged_until)
            if fault.is_fatal:
                self._attempts[learner_id] = _EXPLAINED

    def _on_lost(self, learner_id: int) -> None:
        """Record that a process ended or stalled. One that left in good order holds no data and implicates none."""
        reader = self._readers[learner_id]
        data = self._datasets[reader.dataset]
        attempt = self._attempts.pop(learner_id, None)
        if attempt is not None and attempt.spans:
            self._blame(learner_id, attempt)
        elif attempt is not _EXPLAINED and reader.held:
            spans = tuple(reader.held)
            if data.catalog is not None:
                firsts = (shard.spans[0] for _, shard in data.catalog.shards_in(spans))
                spans = tuple((start, min(stop, start + _WATCHED_STEPS * reader.step_size)) for start, stop in firsts)
            data.quarantine.watch(spans)

    def _blame(self, learner_id: int, fault: DataFault) -> None:
        reader = self._readers[learner_id]
        data = self._datasets[reader.dataset]
        quarantine = data.quarantine
        if quarantine.has_skipped(fault):
            return
        # At the end of the data, a new process has nothing else on which to show that it is healthy.
        is_last = len(quarantine.suspects) <= _MAX_LAST_SUSPECTS and data.num_trained > 0 and not self._free(reader)
        is_healthy = reader.is_healthy or is_last
        at_step = reader.num_records if fault.is_fatal else 0
        suspect = quarantine.blame(fault, learner_id, at_step, is_healthy=is_healthy)
        if is_healthy and quarantine.is_confirmed(suspect, data.num_trained // reader.step_size):
            self.confirmed.append(Skipped(reader.dataset, suspect.fault, tuple(suspect.learner_ids)))

    def _trial(self, learner_id: int, *, is_last: bool = False) -> Spans:
        """Return one batch of suspect data, or one suspect shard, that a learner should try, if there is any."""
        reader = self._readers[learner_id]
        quarantine = self._datasets[reader.dataset].quarantine
        if reader.held.common(quarantine.withheld):
            return ()
        for suspect in quarantine.suspects:
            is_ready = reader.is_healthy and reader.num_records > suspect.trial_step
            if (is_ready or is_last) and self._is_most_independent(learner_id, suspect):
                free = SpanQueue()
                free.extend(self._taken_of(reader.dataset).missing(suspect.fault.spans))
                if free and (reader.is_healthy or not reader.failed_twice.common(free)):
                    size = max(suspect.fault.batch_size, reader.step_size // _MAX_TRIALS_PER_STEP)
                    return free.take(SHARD_SIZE if suspect.fault.is_shard else size)
        return ()

    def _is_most_independent(self, learner_id: int, suspect: Suspect) -> bool:
        """Return whether no other learner is more independent of those that have failed on a suspect."""
        machines = {self._machines.get(who) for who in suspect.learner_ids}

        def dependence(who: int) -> tuple[bool, bool]:
            return who in suspect.learner_ids, self._machines.get(who) in machines

        return all(dependence(learner_id) <= dependence(who) for who in self._active(self._readers[learner_id].dataset))

    def _pick_spans(self, learner_id: int, count: int, num_peers: int) -> Spans:
        reader = self._readers[learner_id]
        data = self._datasets[reader.dataset]
        free = self._free(reader)
        trial = self._trial(learner_id, is_last=not free and not reader.held) if count > 0 else ()
        if num_peers > 1:  # leases shrink towards the end, so that all learners finish together
            share = max(size_of(free) // (2 * num_peers), 2 * reader.step_size)
            count = min(count, share - size_of(reader.held))
        trial = () if free and self._out_of_reach(reader).common(trial) else trial
        return trial + _first(count - size_of(trial), free, data, data.spec.block_size or reader.step_size)

    def revoke(self, learner_id: int) -> None:
        """Let other learners lease the data of a learner that hangs."""
        if learner_id in self._readers and learner_id not in self._expired:
            self._on_lost(learner_id)
            self._expired.add(learner_id)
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
                timeout = IDLE_SECONDS if self._readers[learner_id].dataset == wanted else _MAX_STALL_SECONDS
                timeout = max(timeout, self._config.finish_wait_seconds, IDLE_STEPS * member.step_seconds)
                active_at = max(member.linked_at, member.progressed_at or 0.0, self._requested_at.get(learner_id, 0.0))
                has_expired = now >= active_at + timeout
            if has_expired:
                if member is not None and not (member.left or member.finished):
                    self._on_lost(learner_id)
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
        free = self._taken_of(reader.dataset).missing([(0, data.spec.limit) if not data.catalog else span_of(0)])
        free = data.quarantine.withheld.missing(reader.failed_twice.missing(free))
        return self._out_of_reach(reader).missing(free) or free

    def _out_of_reach(self, reader: Reader) -> SpanSet:
        """Return the positions of a stream that wait for a new process or the epoch's end, since it cannot seek."""
        data = self._datasets[reader.dataset]
        if data.spec.order != "stream":
            return SpanSet()
        cursor = max(reader.read_until, reader.held.stop)
        return SpanSet.of([(data.epoch_span(cursor)[0] + _MAX_REWIND, cursor)])

    def _is_done(self, data: DatasetState, members: Mapping[int, Member], now: float) -> bool:
        """Return whether the requested epochs are complete, or no remaining learner can train on the rest."""
        if data.spec.num_epochs is None:
            return False
        if not data.unread((0, data.spec.limit)):
            return True
        if readers := self._active(data.spec.dataset):
            return not any(
                reader.held or reader.unmerged or self._free(reader) or self._trial(who, is_last=True)
                for who, reader in readers.items()
            )
        return all(
            member.left or member.linked or now >= member.absent_since + self._config.finish_wait_seconds
            for member in filter(None, map(members.get, data.learner_ids))
        )


def _new_dataset(spec: DataSpec) -> DatasetState:
    if spec.shards is None:
        return DatasetState(spec, trained=SpanSet.of([(0, min(spec.start, spec.limit))]))
    catalog = Catalog(spec.shards.family, spec.seed + spec.start, [Component() for _ in spec.shards.keys])
    return DatasetState(spec._replace(shards=spec.shards._replace(keys=(), samples=())), catalog=catalog)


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
