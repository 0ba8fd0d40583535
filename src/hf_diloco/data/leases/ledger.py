"""Syncer-side state machine that tracks which examples are unassigned, assigned, awaiting a merge or trained on.

An example is considered trained once its step has been merged in every fragment. Until then it is assigned to one
learner process, and it is reassigned if that process fails or discards the step. The counts follow from ``join``,
``record``, ``merged`` and ``skip``, so they can be restored from a checkpoint and the event tape. The size of the state
depends on the number of learners, failures and files, not on the number of examples.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import chain

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.core.spans import Span, Spans, SpanSet, size_of
from hf_diloco.data.leases import pacing, skipping
from hf_diloco.data.leases.blame import Blame
from hf_diloco.data.leases.catalog import Catalog
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.leases.file_positions import FilePositions
from hf_diloco.data.leases.positions import Demand, IndexedPositions, Offer, PositionMap, SequentialPositions
from hf_diloco.data.leases.quarantine import Skipped
from hf_diloco.data.leases.state import DatasetState, DataState, Reader
from hf_diloco.protocol.data_records import DataPlan, DataSpec, StepData
from hf_diloco.protocol.length import DataRead
from hf_diloco.protocol.messages import DataLease, DataReport, DataRequest
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, LINKED, Activity, Connection
from hf_diloco.protocol.syncer.membership.members import IDLE_SECONDS, IDLE_STEPS, RETURN_SECONDS, Member, Members
from hf_diloco.protocol.wait_reason import Wait, WaitReason

_MIN_STALL_SECONDS = 600.0  # an evaluation or a checkpoint takes its time however short the steps are
_MIN_IDLE_STEPS = 3


class DataLedger:
    """Assigns training examples to learners and tracks them until their steps are merged. Performs no I/O."""

    def __init__(self, config: SyncerConfig, state: DataState | None = None) -> None:
        self.state = state or DataState()
        self._config = config
        self._datasets, self._readers = self.state.datasets, self.state.readers
        self._expired: set[int] = set()  # learners whose positions may be leased to others
        # Learners that may still hold positions which others have been given. Any reader of a saved state may be one.
        self._returned = set(self._readers)
        # Learners that have joined since the syncer started. A saved state may also list learners that are long gone.
        self._joined: set[int] = set()
        self._replaced: dict[int, Reader] = {}  # by learner, its previous process, whose last update may yet be merged
        self._maps = {name: _position_map(data) for name, data in self._datasets.items()}
        # Learners whose last request was denied because others would be done with the data sooner.
        self._held_back: set[int] = set()
        self._requested_at: dict[int, float] = {}
        self._rejected_until: dict[int, float] = {}  # by learner, the last inner step that may have been rejected
        # By dataset, the end of what processes held when they were lost. A new process replaces that in the state.
        self._held_until: dict[str, int] = {}
        # The next three are derived from the state, by dataset, so that a report need not visit every reader.
        self._taken: dict[str, SpanSet] = {}
        self._active_readers: dict[str, dict[int, Reader]] = {}
        self._pending: dict[str, dict[int, int]] = {}
        self.blame = Blame(self.state, has_free_data=lambda reader: bool(self._free(reader)))

    def _forget_derived(self) -> None:
        self._taken.clear()
        self._active_readers.clear()
        self._pending.clear()

    def adopt(self, data: DatasetState) -> None:
        """Add a dataset with the given progress, or replace the one of the same name."""
        self._datasets[data.spec.dataset] = data
        self._maps[data.spec.dataset] = _position_map(data)
        self._forget_derived()

    def join(self, learner_id: int, incarnation: str, spec: DataSpec, machine: str = "") -> DataPlan:
        """Register a learner process. Unmerged data of the learner's previous process becomes available again."""
        if spec.dataset not in self._datasets:
            self.adopt(_new_dataset(spec))
        data = self._datasets[spec.dataset]
        if data.is_closed:
            data = replace(data, spec=data.spec._replace(num_epochs=spec.num_epochs), is_closed=False)
            self.adopt(data)
        furthest_position = self._furthest_position(spec.dataset, learner_id)
        reader = self._readers.get(learner_id)
        data.learner_ids = sorted({*data.learner_ids, learner_id})
        if reader is None or reader.incarnation != incarnation:
            if reader is not None and learner_id not in self._expired:
                self.blame.on_lost(learner_id)
            if reader is not None and reader.unmerged:
                self._replaced[learner_id] = reader
            self.blame.forget_attempt(learner_id)
            self._rejected_until.pop(learner_id, None)
            merged_until = [0] * self._config.num_fragments
            self._readers[learner_id] = Reader(incarnation, spec.dataset, spec.step_size, merged_until)
        if spec.shards is not None:
            self._readers[learner_id].mixture = spec.shards.mixture
            data.first_mixture = data.first_mixture or spec.shards.mixture
        if reader and reader.dataset != spec.dataset:
            previous = self._datasets[reader.dataset]
            if not previous.trained:  # for example, the script failed on its first batch and the data was fixed
                previous.learner_ids.remove(learner_id)
            if not previous.learner_ids:
                del self._datasets[reader.dataset], self._maps[reader.dataset]
        self._on_return(learner_id)
        self.blame.locate(learner_id, machine)
        if data.quarantine.is_retry_due:
            skipping.retry_files(data)
        self._joined.add(learner_id)
        num_learners = max(self._config.expected_learners, len(self._joined & self._active(spec.dataset).keys()))
        plan = self._maps[spec.dataset].join(learner_id, spec, self._readers, num_learners)
        return plan._replace(furthest_position=furthest_position)

    def _furthest_position(self, dataset: str, joining_id: int) -> int:
        """Return the end of all that learners have read. A process that is gone may have read all that it held."""
        gone = [reader for who, reader in self._readers.items() if who == joining_id or who not in self._joined]
        held = [reader.held.stop for reader in gone if reader.dataset == dataset]
        self._held_until[dataset] = max([self._held_until.get(dataset, 0), *held])
        return max(self._held_until[dataset], self._datasets[dataset].read.stop)

    def record(self, learner_id: int, report: DataReport) -> None:
        """Record which of its assigned examples a learner has read. Duplicate records are ignored."""
        reader = self._readers[learner_id]
        data = self._datasets[reader.dataset]
        # After connecting, a learner sends all records that it has. A restored syncer may have lost older ones.
        if report.first_record > reader.num_records and report.held is None and learner_id not in self._returned:
            return  # earlier records are missing; the learner's next request repeats them
        if learner_id in self._expired:
            self._on_return(learner_id)
        taken = self._taken_of(reader.dataset)
        data.epoch_ends = max(data.epoch_ends, report.epoch_ends, key=len)
        for step in report.steps[max(reader.num_records - report.first_record, 0) :]:
            data.num_repeated += size_of(step.spans) - size_of(data.read.missing(step.spans)) + step.num_padded
            if step.rows:
                data.quarantine.rows.add(learner_id, step.rows, data.read)
            data.read.add(step.spans)
            data.compare(reader, step.checks)
            self._maps[reader.dataset].drop(step.dropped)
            if step.skipped:
                data.close(step.skipped, is_empty=False)
            taken.add(step.spans + step.dropped + step.skipped)
            reader.held.remove(step.spans + step.dropped + step.skipped)
            reader.unmerged.append(StepData(step.step, step.spans))
            reader.read_until = step.spans[-1][1] if step.spans else reader.read_until
            self.blame.on_step(learner_id, step.spans)
        reader.num_records = max(reader.num_records, report.first_record + len(report.steps))
        self.blame.on_report(learner_id, report)
        if report.held is not None:
            previous = reader.held
            reader.held = SpanSet.of(report.held)
            taken.add(report.held)
            if data.trained.missing(reader.held.missing(previous)):  # a lease was lost in transit, or returned
                self._forget_derived()
        # Discarded steps free their data now, because a learner on a slow link may never have another merge.
        settled_until = report.settled_until if self._config.on_arrival == "carry" else 0
        if report.is_settled and reader.unmerged:
            settled_until = reader.unmerged[-1].step
        for index, merged_until in enumerate(reader.merged_until):
            if settled_until > merged_until:
                self._advance(reader, index, settled_until, 0)
        self._resolve(learner_id, reader)
        self._recount(learner_id)

    def merged(self, learner_id: int, incarnation: str, fragment_index: int, at_step: int, num_steps: int) -> None:
        """Record that the ``num_steps`` inner steps up to ``at_step`` are durably merged in one fragment."""
        reader = self._readers.get(learner_id)
        if reader is not None and reader.incarnation == incarnation:
            self._advance(reader, fragment_index, at_step, num_steps)
            self._resolve(learner_id, reader)
            if self._rejected_until.get(learner_id) == math.inf:
                self._rejected_until[learner_id] = at_step
            self._recount(learner_id)
        elif (old := self._replaced.get(learner_id)) and old.incarnation == incarnation and old.dataset in self._maps:
            self._advance(old, fragment_index, at_step, num_steps)
            self._resolve(learner_id, old)

    def rejected(self, learner_id: int) -> None:
        """Record a rejected update, so that the learner's unmerged steps are excluded from the reported progress."""
        self._rejected_until[learner_id] = math.inf  # until its next merge
        self._recount(learner_id)

    def lease(
        self,
        learner_id: int,
        request: DataRequest,
        members: Mapping[int, Member],
        now: float,
        max_steps: float = math.inf,
    ) -> DataLease:
        """Assign examples to a learner in response to ``request``, which must be passed to :meth:`record` first.

        It is given none beyond those for ``max_steps`` more steps, unless no other learner would train the rest. If it
        cannot help, it loses those that it holds.
        """
        reader = self._readers[learner_id]
        data = self._datasets[reader.dataset]
        self._requested_at[learner_id] = now
        reader.step_size = request.step_size or reader.step_size
        reader.step_fill = request.step_fill
        self._expire(
            members, now, wanted=reader.dataset if request.is_waiting else None, waiter=members.get(learner_id)
        )
        peers = self._active(reader.dataset) | {learner_id: reader}
        is_set_aside = learner_id in members and not members[learner_id].can_help
        revoked = tuple(reader.held) if is_set_aside else self._lost_by(learner_id, peers)
        reader.held.remove(revoked)
        self._recount(learner_id)
        taken = self._taken_of(reader.dataset)
        paced_steps = self._steps_in_time(learner_id, peers, members, now)
        max_held = self._limit(learner_id, peers, min(max_steps, paced_steps))
        # The reader of a stream would have to start again from its beginning to fill the gap.
        if data.spec.order != "stream":
            # A learner whose last upload is due keeps only the step that it has begun.
            revoked += pacing.surplus(reader, paced_steps if max_held else 0)
        num_allowed = max(max_held - size_of(reader.held), 0)
        if is_limited := num_allowed < request.num_wanted:
            request = replace(request, num_wanted=int(num_allowed))
        demand = Demand(learner_id, request, peers, taken, lambda is_last: self._trial(learner_id, is_last=is_last))
        offer = Offer((), (), is_scarce=True) if is_set_aside else self._maps[reader.dataset].offer(demand)
        is_scarce = offer.is_scarce or is_limited or not num_allowed
        offer = offer._replace(is_scarce=is_scarce, revoked=revoked + offer.revoked)
        for lease in offer.leases:
            reader.held.add(lease.spans)
            taken.add(lease.spans)
        self._recount(learner_id)
        pending = self._pending_of(reader.dataset) | {learner_id: self._num_pending(learner_id)}
        unfinished = self.unfinished(members, now)
        if data.spec.num_epochs:
            self.state.progress.spread(unfinished, self._num_left(), self._num_total)
        return DataLease(
            number=request.number,
            readers=tuple(peers),
            progress=self._maps[reader.dataset].progress(taken, pending.values()),
            num_resolved=reader.num_records - len(reader.unmerged),
            is_complete=not unfinished,
            watched=data.quarantine.announced(reader.held),
            bad_batches=skipping.bad_batches(data, request.num_bad_batches),
            **offer._asdict(),
        )

    def _steps_in_time(
        self, learner_id: int, peers: Mapping[int, Reader], members: Mapping[int, Member], now: float
    ) -> float:
        """Return how many more steps a learner can take before faster machines have completed its dataset."""
        reader = peers[learner_id]
        if not self._datasets[reader.dataset].spec.num_epochs or learner_id not in members:
            return math.inf
        others = [members[who] for who in peers if who != learner_id and who not in self._held_back]
        training = [other for other in others if other.present(now)]
        if not training:
            return math.inf
        num_steps_left = self._num_left()[reader.dataset] / reader.mean_step_size
        return pacing.steps_in_time(members[learner_id], training, num_steps_left)

    def _limit(self, learner_id: int, peers: Mapping[int, Reader], max_steps: float) -> float:
        """Return how many positions a learner may hold, and record whether that leaves it without any.

        A limit assumes that the others train the rest. They do not if it is reserved for a trial on this learner, if
        they have failed on it, or if they are held back too. All learners would then wait for each other.
        """
        step_size = peers[learner_id].mean_step_size
        if max_steps * step_size >= 1:
            self._held_back.discard(learner_id)
            return max_steps * step_size
        self._held_back.add(learner_id)
        # `peers` includes this learner. If it is the only one, it was limited in favor of a learner that has paused to
        # evaluate, and that one will train the rest.
        if len(peers) == 1 or any(map(self._has_work, peers.keys() - self._held_back)):
            return 0
        return math.inf

    def _has_work(self, learner_id: int) -> bool:
        """Return whether a learner has data to train or to deliver, or could be given some."""
        reader = self._readers[learner_id]
        return bool(reader.held or reader.unmerged or self._free(reader) or self._trial(learner_id, is_last=True))

    @property
    def _num_total(self) -> int:
        return sum(data.spec.limit for data in self._datasets.values())

    def _num_left(self) -> dict[str, int]:
        """Count the positions of each dataset that are unread, or whose steps were discarded."""
        num_left = {}
        for name, data in self._datasets.items():
            num_read = self._maps[name].progress(self._taken_of(name), self._pending_of(name).values())
            num_left[name] = max(data.spec.limit - num_read, 0)
        return num_left

    def read(self, members: Members, now: float) -> DataRead:
        """Return who reads which dataset, and how far a run by epochs has got."""
        datasets = {learner_id: reader.dataset for learner_id, reader in self._readers.items()}
        if not any(data.spec.num_epochs for data in self._datasets.values()):
            return DataRead(datasets)
        num_left = self._num_left()
        share_per_example = 1 / max(self.state.progress.num_positions or self._num_total, 1)
        return DataRead(
            datasets,
            share=self._share(num_left),
            shares_left={name: count * share_per_example for name, count in num_left.items()},
            share_per_example=share_per_example,
            is_complete=all(self._is_done(data, members, now) for data in self._datasets.values()),
            waits=tuple(self._waits(members)) if members.resting else (),
            expired=frozenset(self._expired),
        )

    def _waits(self, members: Members) -> Iterator[Wait]:
        """Name the learners that keep a dataset from being complete."""
        for name, data in self._datasets.items():
            if data.is_closed or not data.unread((0, data.spec.limit)):
                continue
            readers = self._active(name)
            if _have_finished(readers, members):
                yield from self._waits_for_return(data, members)
                continue
            waiter = next((member for member in members.resting if member.learner_id in readers), None)
            for member in filter(None, map(members.get, readers)):
                reader = readers[member.learner_id]
                if reader.held or reader.unmerged or waiter is None:
                    reason = WaitReason.HELD_DATA if member.activity is Activity.ACTIVE else WaitReason.DELIVERY
                    until = self._expires_at(member.learner_id, member, name if waiter else None, waiter)
                    yield Wait(member.learner_id, reason, until)

    def _share(self, num_left: Mapping[str, int]) -> float:
        if len(num_left) > 1 and self.state.progress.datasets:
            return self.state.progress.share(num_left)
        return 1 - sum(num_left.values()) / self._num_total if self._num_total else 0.0

    def unfinished(self, members: Mapping[int, Member], now: float) -> list[str]:
        """Return the datasets that the run has yet to complete."""
        return [name for name, data in self._datasets.items() if not self._is_done(data, members, now)]

    def skip(self, item: Skipped) -> None:
        """Exclude bad data from training."""
        skipping.skip(self._datasets[item.dataset], item)
        self._forget_derived()

    def on_restart(self) -> None:
        """Record a restart of the syncer. Skipped files are tried again once a learner joins."""
        for data in self._datasets.values():
            data.quarantine.is_retry_due = True
        # Which readers had expired is not stored. They must not claim what others have trained since.
        for reader in self._readers.values():
            reader.held = SpanSet.of(self._datasets[reader.dataset].trained.missing(reader.held))
        self._joined.clear()
        self._forget_derived()

    def retire(self, learner_id: int) -> None:
        """Forget the process of a learner that departed long ago. Its dataset keeps what it has trained."""
        for by_learner in (self._readers, self._replaced, self._requested_at, self._rejected_until):
            by_learner.pop(learner_id, None)
        for learner_ids in (self._expired, self._returned, self._joined, self._held_back):
            learner_ids.discard(learner_id)
        self.blame.forget_attempt(learner_id)
        self._forget_derived()

    def awaited(self, members: Mapping[int, Member]) -> Iterator[DatasetState]:
        """Yield the datasets whose epochs are incomplete, and whose readers are all disconnected but may return."""
        for data in self._datasets.values():
            connections = {members[who].connection for who in data.learner_ids if who in members}
            is_unattended = Connection.ABSENT in connections and connections.isdisjoint(LINKED)
            if is_unattended and not data.is_closed and data.spec.num_epochs and data.unread((0, data.spec.limit)):
                yield data

    def skip_until(self, later: DataState) -> None:
        """Skip the examples of the steps that a rollback undid. ``later`` is the state from before the rollback."""
        for name, data in later.datasets.items():
            kept = self._datasets.get(name, DatasetState(data.spec))
            self.adopt(replace(data, num_skipped=data.num_skipped + max(data.num_trained - kept.num_trained, 0)))
            counts = (component.num_trained for component in kept.components)
            for component in data.components:
                component.num_trained = next(counts, 0)

    def file_epochs(self, dataset: str) -> tuple[int, ...]:
        """Return the latest epoch that any learner has been assigned, for each component of a stream of files."""
        data = self._datasets[dataset]
        assert data.catalog is not None
        held = (reader.held for reader in self._readers.values() if reader.dataset == dataset)
        return data.catalog.current_epochs(SpanSet.of(chain(data.read, *held)))

    def coverage(self) -> tuple[Coverage, ...]:
        return tuple(positions.coverage() for positions in self._maps.values())

    def _num_pending(self, learner_id: int) -> int:
        """Count the positions assigned to a learner that are still unread or were used in rejected steps."""
        reader, until = self._readers[learner_id], self._rejected_until.get(learner_id, -1)
        return size_of(reader.held) + sum(size_of(step.spans) for step in reader.unmerged if step.step <= until)

    def _on_return(self, learner_id: int) -> None:
        self._expired.discard(learner_id)
        self._returned.add(learner_id)
        self._forget_derived()

    def _lost_by(self, learner_id: int, peers: Mapping[int, Reader]) -> Spans:
        """Return the held positions that are finished, or that other learners took while this one was away."""
        reader = self._readers[learner_id]
        lost = SpanSet.of(self._datasets[reader.dataset].trained.common(reader.held))
        if learner_id in self._returned:
            self._returned.remove(learner_id)
            for other in peers.values():
                if other is not reader:
                    lost.add(reader.held.common(chain(other.held, *(step.spans for step in other.unmerged))))
        return tuple(lost)

    def _advance(self, reader: Reader, fragment_index: int, at_step: int, num_steps: int) -> None:
        # With on_arrival="overwrite" every step is overwritten in some fragment by design, so that is no failure.
        if self._config.on_arrival == "carry":
            reader.discarded_steps.add([(reader.merged_until[fragment_index] + 1, at_step - num_steps + 1)])
        reader.merged_until[fragment_index] = max(reader.merged_until[fragment_index], at_step)

    def _resolve(self, learner_id: int, reader: Reader) -> None:
        """Finalize the steps that are no longer pending: mark their data as trained, or release it if discarded."""
        until = min(reader.merged_until)
        resolved = [step for step in reader.unmerged if step.step <= until]
        del reader.unmerged[: len(resolved)]
        data = self._datasets[reader.dataset]
        for step in resolved:
            if reader.discarded_steps.missing([(step.step, step.step + 1)]):
                self._maps[reader.dataset].mark_trained(step.spans)
                data.quarantine.clear(step.spans)
                if data.quarantine.retried:
                    skipping.forget_repaired(data, SpanSet.of(step.spans))
                self._taken_of(reader.dataset).add(step.spans)
                if step.spans and step.step > reader.fault_step:
                    reader.has_trained, reader.num_faults, reader.has_retried = True, 0, False
                continue
            self._forget_derived()
            # Merges that the syncer lost are not the learner's fault. One bad batch explains a rejection too, but after
            # a second, the learner may be broken.
            if learner_id in self._rejected_until and reader.num_faults != 1:
                reader.failed_twice.add(reader.failed_once.common(step.spans))
                reader.failed_once.add(step.spans)
                data.quarantine.watched.add(step.spans)
        self._retry_failed(reader)

    def _retry_failed(self, reader: Reader) -> None:
        """Let a healthy learner that has no other data try again what it has failed on twice.

        A reset discards all unmerged steps, so two unrelated faults can hit the same good data. Each further retry
        requires a merged step since the last one, so a broken learner still stops.
        """
        if not reader.failed_twice or not reader.is_healthy or reader.has_retried:
            return
        if not (reader.held or reader.unmerged or self._free(reader)):
            reader.failed_twice, reader.has_retried = SpanSet(), True

    def _trial(self, learner_id: int, *, is_last: bool = False) -> Spans:
        dataset = self._readers[learner_id].dataset
        return self.blame.trial(learner_id, self._active(dataset), self._taken_of(dataset), is_last=is_last)

    def revoke(self, learner_id: int) -> None:
        """Let other learners lease the data of a learner that hangs."""
        if learner_id in self._readers and learner_id not in self._expired:
            self.blame.on_lost(learner_id)
            self._expired.add(learner_id)
            self._forget_derived()

    def _expire(self, members: Mapping[int, Member], now: float, *, wanted: str | None, waiter: Member | None) -> None:
        """Release the data of disconnected or stalled learners, using a shorter timeout for the ``wanted`` dataset."""
        for learner_id in self._readers.keys() - self._expired:
            member = members.get(learner_id)
            # The last steps of a learner that has finished are about to be merged.
            is_merging = member is not None and member.connection in LINKED and bool(self._readers[learner_id].unmerged)
            is_done = member is None or member.connection is Connection.LEFT or member.activity in FINISHED
            if member is not None and member.activity is Activity.STANDING_BY:
                is_done = member.stands_by
            if member is not None and not member.can_help:
                is_done, is_merging = True, False
            if (is_done and not is_merging) or (member and now >= self._expires_at(learner_id, member, wanted, waiter)):
                if not is_done:
                    self.blame.on_lost(learner_id)
                self._expired.add(learner_id)
                self._forget_derived()

    def _expires_at(self, learner_id: int, member: Member, wanted: str | None, waiter: Member | None) -> float:
        """Return when a silent learner loses its data. If it returns after that, its unmerged steps are repeats."""
        config, dataset = self._config, self._readers[learner_id].dataset
        if member.connection not in LINKED:
            num_steps = 1 if dataset == wanted else IDLE_STEPS
            return member.absent_since + max(config.link_timeout_seconds, num_steps * member.step_seconds)
        if self._datasets[dataset].spec.num_epochs is None:
            return math.inf  # the run can end without this data, and `revoke` covers a learner that hangs
        seconds = IDLE_SECONDS if dataset == wanted else _MIN_STALL_SECONDS
        active_at = max(member.linked_at, member.progressed_at or 0.0, self._requested_at.get(learner_id, 0.0))
        if self._active(dataset).keys() == {learner_id}:
            # No other learner would train this data, so it is kept during an evaluation of any length.
            active_at = max(active_at, member.alive_at)
        idle_seconds = IDLE_STEPS * member.step_seconds
        if dataset == wanted and waiter is not None and waiter.steps:
            # A much faster learner would lose hundreds of its own steps in that time.
            idle_seconds = min(
                idle_seconds, max(IDLE_STEPS * waiter.step_seconds, _MIN_IDLE_STEPS * member.step_seconds)
            )
        return active_at + max(seconds, config.finish_wait_seconds, idle_seconds)

    def _active(self, dataset: str) -> dict[int, Reader]:
        if dataset not in self._active_readers:
            # After a rollback that skips data, the dataset also lists the learners that joined during the undone steps.
            known = (who for who in self._datasets[dataset].learner_ids if who in self._readers)
            readers = ((who, self._readers[who]) for who in known if who not in self._expired)
            self._active_readers[dataset] = {who: reader for who, reader in readers if reader.dataset == dataset}
        return self._active_readers[dataset]

    def _pending_of(self, dataset: str) -> dict[int, int]:
        """Return :meth:`_num_pending` for each active reader of a dataset."""
        if dataset not in self._pending:
            self._pending[dataset] = {who: self._num_pending(who) for who in self._active(dataset)}
        return self._pending[dataset]

    def _recount(self, learner_id: int) -> None:
        """Update :meth:`_pending_of` after a change to one reader."""
        reader = self._readers.get(learner_id)
        if reader is not None and learner_id in self._pending.get(reader.dataset, ()):
            self._pending[reader.dataset][learner_id] = self._num_pending(learner_id)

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
        return self._maps[reader.dataset].free(reader, self._taken_of(reader.dataset))

    def _is_done(self, data: DatasetState, members: Mapping[int, Member], now: float) -> bool:
        """Return whether the requested epochs are complete, or no remaining learner can train on the rest."""
        if data.spec.num_epochs is None:
            return False
        if data.is_closed or not data.unread((0, data.spec.limit)):
            return True
        readers = self._active(data.spec.dataset)
        if not _have_finished(readers, members):
            return not any(map(self._has_work, readers))
        return all(now >= wait.until for wait in self._waits_for_return(data, members))

    def _waits_for_return(self, data: DatasetState, members: Mapping[int, Member]) -> Iterator[Wait]:
        """Give the learners of a dataset without readers time to restart, whatever has stopped them."""
        config = self._config
        seconds = RETURN_SECONDS if config.is_automatic("finish_wait_seconds") else config.finish_wait_seconds
        for member in filter(None, map(members.get, data.learner_ids)):
            if member.connection is Connection.ABSENT:
                yield Wait(member.learner_id, WaitReason.ONLY_READER, member.absent_since + seconds)
            elif member.connection in LINKED and member.activity not in FINISHED:
                # It hangs, and its launcher has yet to kill and restart it.
                yield Wait(member.learner_id, WaitReason.ONLY_READER, member.heard_at + seconds)


def _have_finished(learner_ids: Iterable[int], members: Mapping[int, Member]) -> bool:
    """Return whether none of these learners trains again. The final merges collect the steps that they still hold."""
    return all(who in members and members[who].activity in FINISHED for who in learner_ids)


def _new_dataset(spec: DataSpec) -> DatasetState:
    if spec.shards is None:
        return DatasetState(spec, trained=SpanSet.of([(0, min(spec.start, spec.limit))]))
    catalog = Catalog(spec.shards.family, spec.seed + spec.start, [], version=spec.shards.version)
    return DatasetState(spec._replace(shards=spec.shards.without_files()), catalog=catalog)


def _position_map(data: DatasetState) -> PositionMap:
    if data.catalog is not None:
        return FilePositions(data)
    return SequentialPositions(data) if data.spec.order == "stream" else IndexedPositions(data)
