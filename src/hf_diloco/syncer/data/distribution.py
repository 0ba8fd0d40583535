"""Assigns training examples to learners and tracks which examples have been trained on."""

import copy
import logging
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from hf_diloco.data.leases.catalog import digest_of
from hf_diloco.data.leases.coverage import Coverage, describe_sum
from hf_diloco.data.leases.declaration import SAME_DATA
from hf_diloco.data.leases.identity import describe_dataset, find_dataset
from hf_diloco.data.leases.ledger import DataLedger
from hf_diloco.data.leases.matching import changes
from hf_diloco.data.leases.state import DatasetState, DataState
from hf_diloco.data.overlap.sample import Part
from hf_diloco.errors import MessageError
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.data_records import KEY_LENGTH, MAX_COMPONENTS, DataPlan, DataSpec
from hf_diloco.protocol.length import DataRead
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, LINKED
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.storage import events
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.data.bad_data import BadData
from hf_diloco.syncer.data.file_streams import (
    harmful_change,
    in_catalog,
    reordered_sources,
    start_from_bookmark,
    why_bookmark_is_unusable,
    with_seed_of,
)
from hf_diloco.syncer.data.replay import record_merge_in, replay_data, since_last_beginning

logger = logging.getLogger(__name__)


class Distribution:
    """Assigns training data to learners, if the first learner enabled data distribution.

    Every change to the assignments is recorded on the event tape, so they can be recovered together with the merges.
    """

    def __init__(self, run_spec: RunSpec, links: SyncerLinks, tape: Tape, directory: Path | None = None) -> None:
        self._run_spec = run_spec
        self._links = links
        self._tape = tape
        self._ledger = DataLedger(run_spec.config)
        self._bad_data = BadData(run_spec, links, tape, directory)
        self._has_warned_of_early_pass = False
        self._declares_same_data: dict[int, bool] = {}  # by learner
        self._unchecked_partitions: dict[int, int] = {}  # likewise
        self._seen_positions: dict[int, int] = {}  # likewise, the run's position as its script last saw it

    @property
    def state(self) -> DataState:
        """The current data assignments, which the caller must not change."""
        return self._ledger.state

    def snapshot(self) -> DataState:
        """Return a copy of the data assignment state to store in a checkpoint."""
        return copy.deepcopy(self._ledger.state)

    def restore(self, state: DataState, since: Iterable[events.Event], merges: Sequence[events.Round]) -> None:
        """Restore the data assignments from a checkpoint and replay later events, skipping merges that were lost."""
        self._ledger = replay_data(self._run_spec.config, state, since, merges)
        self._bad_data.on_restored(self._ledger)

    def recount(self, tape: Iterable[events.Event], merges: Sequence[events.Round]) -> None:
        """Build the data assignments again from the whole tape, skipping merges that were lost."""
        self.restore(DataState(), since_last_beginning(tape), merges)

    @property
    def stop_reason(self) -> str | None:
        """Why learners are refused until the syncer restarts, if too much data is bad."""
        return self._bad_data.stop_reason

    def awaited(self, members: Mapping[int, Member]) -> Iterator[DatasetState]:
        """Yield the incomplete datasets whose readers are all disconnected, but may return."""
        return self._ledger.awaited(members)

    def num_epochs_of(self, spec: DataSpec | None) -> float | None:
        """Return the number of epochs that the run trains on a learner's dataset, if it knows the dataset."""
        known = None if spec is None else self._ledger.state.datasets.get(self.as_stored(spec).dataset)
        return None if known is None or known.is_closed else known.spec.num_epochs

    def why_unresumable(self, learner_id: int, hello: ms.Hello, *, has_started: bool, is_own: bool) -> str | None:
        """Return why :meth:`join` would repeat the examples that a learner's checkpoint was trained on, if it would."""
        if hello.data is None or not (
            start := self._start_of(learner_id, hello, has_started=has_started, is_own=is_own)
        ):
            return None
        spec = self.as_stored(hello.data)._replace(start=start)
        if spec.order != "stream" or spec.dataset in self.state.datasets or self._continues_in_order(hello, spec):
            return None
        reason = why_bookmark_is_unusable(hello.bookmark, spec)
        return reason and (
            f"{reason} To read the stream from its start, set ignore_data_skip=True in Trainer, or load only the "
            "checkpoint's weights."
        )

    def why_reordered(self, learner_id: int, hello: ms.Hello, others: Collection[int]) -> str | None:
        """Return why a learner would find other examples at the run's positions in its files, if it would.

        ``others`` are the other learners that are training.
        """
        if hello.data is None or hello.data.shards is None:
            return None
        name = self.as_stored(hello.data).dataset
        if name in self.state.datasets:
            continued = [self.state.datasets[name]]
        else:  # Only a new site may select its own examples from the files of another.
            continued = [
                one for one in self.state.datasets.values() if hello.num_shards or learner_id in one.learner_ids
            ]
        for data in continued:
            is_shared = not set(others).isdisjoint(data.learner_ids)
            if change := harmful_change(data, hello.data.shards, is_shared=is_shared):
                return (
                    f"Its training stream has the run's files, but {change}, so a partly read file would continue at "
                    "the wrong example. Restore the stream's shuffle, skip, filters and packing, and seed any random "
                    f"choice in them. To accept that such files repeat and miss some examples, set {SAME_DATA}=1."
                )
        return None

    def _start_of(self, learner_id: int, hello: ms.Hello, *, has_started: bool, is_own: bool) -> int:
        """Return the position that the run takes from a learner's checkpoint, or 0."""
        first = self._run_spec.hello.data
        if hello.data is None or first is None or is_own:
            return 0
        # A run that starts from checkpoints learns the position in each partition from its first reader.
        is_new = learner_id not in self._ledger.state.readers
        keeps_start = not has_started or (is_new and hello.num_shards is not None and first.start)
        return hello.data.start if keeps_start else 0

    def join(self, learner_id: int, hello: ms.Hello, *, has_started: bool, is_own: bool = False) -> DataPlan | None:
        """Register a learner and return its data plan, or ``None`` if it does not use data distribution.

        ``is_own`` means that the learner's checkpoint is from this run's history. Its position then does not count: the
        ledger has what the model contains, which after a rollback, a restore or a branch is less than the checkpoint.
        """
        self._declares_same_data[learner_id] = hello.declares_same_data
        self._unchecked_partitions.pop(learner_id, None)
        if hello.num_shards and _is_partition_of_iterable(hello):
            self._unchecked_partitions[learner_id] = learner_id % hello.num_shards
        first = self._run_spec.hello.data
        if hello.data is None or first is None:
            return None
        spec = self.as_stored(hello.data)._replace(
            num_epochs=self._run_spec.num_epochs and hello.data.num_epochs,
            start=self._start_of(learner_id, hello, has_started=has_started, is_own=is_own),
            is_own=hello.has_own_data,
        )
        if _is_partition_of_iterable(hello):  # It may shuffle with the global generators before it is divided.
            spec = spec._replace(seed=first.seed)
        if not _is_valid(spec):
            raise MessageError(f"Invalid description of the training data: {str(spec)[:400]}")
        if spec.dataset not in self._ledger.state.datasets and self._continues_in_order(hello, spec):
            spec = self.as_stored(spec._replace(dataset=hello.data.dataset, shards=None))
        bookmark = ""
        if spec.dataset in self._ledger.state.datasets:
            spec = spec.in_units_of(self._ledger.state.datasets[spec.dataset].spec)
        elif spec.shards is not None and spec.start:  # `why_unresumable` has checked the bookmark
            bookmark = hello.bookmark
            spec = with_seed_of(bookmark, spec)
            start_from_bookmark(self._ledger, bookmark, spec)
            spec = in_catalog(spec, self._ledger.state.datasets[spec.dataset]) or spec
        if spec.shards is not None:
            spec = self._with_file_changes(learner_id, spec, keeps_keys=bool(bookmark))
        plan = self._ledger.join(learner_id, hello.incarnation, spec, machine=hello.host.partition(",")[0])
        # A replay recognizes the learner's data by one of its own fingerprints.
        name = spec.dataset if spec.dataset == hello.data.alias else hello.data.dataset
        plan = plan._replace(spec=plan.spec._replace(dataset=name, sample=None, can_regroup=spec.can_regroup))
        self._tape.record(
            events.DataJoin(
                learner_id=learner_id, incarnation=hello.incarnation, spec=spec, plan=plan, bookmark=bookmark
            )
        )
        others = [who for who in self._ledger.state.datasets[spec.dataset].learner_ids if who != learner_id]
        case = f"shares its dataset with learners {others}" if others else "is so far the only reader of its dataset"
        logger.info("[syncer] Learner %d %s (%s).", learner_id, case, describe_dataset(spec))
        self._bad_data.skip_confirmed(self._ledger)
        return plan

    def take(
        self, learner_id: int, message: ms.DataReport, rounds: RoundsView, now: float, max_steps: float = math.inf
    ) -> ms.DataReport:
        """Record which examples a learner has trained on and assign more on request. Return the updated message."""
        reader = self._ledger.state.readers.get(learner_id)
        if reader is None:
            raise MessageError("This learner reports training data, but joined without a dataset.")
        num_known = reader.num_records
        held = tuple(reader.held)
        num_unmerged = len(reader.unmerged)
        data = self._ledger.state.datasets[reader.dataset]
        was_consistent, had_other_examples = data.is_consistent, reader.reads_other_examples
        self._ledger.record(learner_id, message)
        self._bad_data.on_report(self._ledger, learner_id, message)
        if allotments := [allotment for step in message.steps for allotment in step.allotments]:
            self._seen_positions[learner_id] = allotments[-1].progress
        if reader.reads_other_examples and not self._declares_same_data.get(learner_id):
            self._refuse_other_examples(learner_id, is_news=not had_other_examples)
        elif was_consistent and not data.is_consistent:
            self._tape.warn(
                f"Learner {learner_id} found other content than an earlier reader at the same position, so coverage is "
                "unknown. Unless the script augments its examples, seed every random choice in the dataset.",
                [learner_id],
            )
        lease = None
        if isinstance(message, ms.DataRequest):
            lease = self._ledger.lease(learner_id, message, rounds.members, now, max_steps)
            self._bad_data.skip_confirmed(self._ledger)
            message = replace(message, is_waiting=message.is_waiting and not lease.spans and not lease.is_complete)
        is_new = (num_known, held, num_unmerged) != (reader.num_records, tuple(reader.held), len(reader.unmerged))
        if is_new or message.epoch_ends:
            first = max(num_known, message.first_record)
            report = events.StoredReport(
                first_record=first,
                steps=message.steps[first - message.first_record :],
                held=None if message.held is None else tuple(reader.held),
                epoch_ends=message.epoch_ends,
                is_settled=message.is_settled,
                settled_until=message.settled_until,
            )
            self._tape.record(events.Data(learner_id=learner_id, report=report))
        if lease is not None:
            self._links.send([learner_id], lease)
            if lease.starts_pass_early:
                self._warn_of_early_pass(learner_id)
        return message

    def unchecked_peers(self, learner_id: int, members: Mapping[int, Member]) -> list[int]:
        """Return the learners whose examples this one must not repeat, although the ledger cannot rule that out.

        Of two learners, at most one is the other's peer, so that one of them always continues.
        """
        if self._declares_same_data.get(learner_id):
            return []
        if learner_id in self._unchecked_partitions:
            return [who for who in training_others(learner_id, members) if who < learner_id]
        readers = self.state.readers
        reader = readers.get(learner_id)
        # Readers of files are in different passes at the same time, so their repeats prove nothing.
        if reader is None or not reader.has_failed_check or reader.shards:
            return []
        sharing = (who for who in training_others(learner_id, members) if self.dataset_of(who) == reader.dataset)
        return [who for who in sharing if who < learner_id or not readers[who].has_failed_check]

    def part_of(self, learner_id: int) -> Part | None:
        """Return a learner's part of the data, unless its repeats prove nothing or its user has accepted them."""
        if self._declares_same_data.get(learner_id):
            return None
        if learner_id in self._unchecked_partitions:
            return Part(None, self._unchecked_partitions[learner_id])
        reader = self.state.readers.get(learner_id)
        return None if reader is None or reader.shards else Part(reader.dataset, learner_id)

    def dataset_of(self, learner_id: int) -> str:
        """Return the name of the dataset that a learner reads, or an empty string if its data is not distributed."""
        reader = self._ledger.state.readers.get(learner_id)
        return reader.dataset if reader else ""

    def mixture_of(self, learner_id: int) -> str:
        """Like :meth:`dataset_of`, but return another name for other sources or weights, which have another loss."""
        reader = self.state.readers.get(learner_id)
        # The first mixture has the plain name.
        if reader is None or reader.mixture in ("", self.state.datasets[reader.dataset].first_mixture):
            return self.dataset_of(learner_id)
        return f"{reader.dataset} {reader.mixture}"

    def num_records(self, learner_id: int) -> int:
        """Return the number of data records that a learner's latest process has reported."""
        reader = self._ledger.state.readers.get(learner_id)
        return reader.num_records if reader else 0

    def unseen_position(self, learner_id: int) -> int | None:
        """Return how far the run has read a learner's dataset, if that learner's script has seen far less."""
        dataset = self.dataset_of(learner_id)
        seen = {who: position for who, position in self._seen_positions.items() if self.dataset_of(who) == dataset}
        latest = max(seen.values(), default=0)
        return latest if seen.get(learner_id, 0) < (1 - LENGTH_TOLERANCE) * latest else None

    def revoke(self, learner_id: int) -> None:
        """Let other learners lease the data of a learner that hangs."""
        self._ledger.revoke(learner_id)

    def retire(self, learner_id: int) -> None:
        """Forget the process of a learner that departed long ago."""
        self._ledger.retire(learner_id)
        self._seen_positions.pop(learner_id, None)
        self._declares_same_data.pop(learner_id, None)
        self._unchecked_partitions.pop(learner_id, None)

    def rejected(self, learner_id: int) -> None:
        """Exclude the steps of a rejected update from the run's progress."""
        self._ledger.rejected(learner_id)

    def read(self, rounds: RoundsView, now: float) -> DataRead:
        """Return who reads which dataset, and how far a run by epochs has got."""
        return self._ledger.read(rounds.members, now)

    def coverage(self) -> tuple[Coverage, ...]:
        """Return how much of each dataset has been trained on, or an empty tuple if data distribution is disabled."""
        return self._ledger.coverage()

    def steps_in_batches_of(self, batch_size: int) -> int:
        """Return how many steps of the given size the epochs of all datasets take."""
        specs = [data.spec for data in self._ledger.state.datasets.values()]
        return sum(spec._replace(step_size=batch_size).steps_until(spec.limit) for spec in specs)

    def end_after(self, num_epochs: int) -> None:
        """Record that the scripts had only this many epochs, so that later ones do not count as unread."""
        for data in list(self._ledger.state.datasets.values()):
            if not data.is_closed:
                self._ledger.adopt(replace(data, spec=data.spec._replace(num_epochs=num_epochs)))
        logger.info("[syncer] The scripts have ended after epoch %d, so the run is complete.", num_epochs)

    def warn_if_unread(self) -> None:
        """Warn if the run ended before completing its epochs, or if it skipped some examples but repeated others."""
        coverage = self.coverage()
        unread = [one for one in coverage if one.num_unread]
        was_repeated = any(
            one.num_examples is not None and one.num_trained > one.num_examples - (one.num_unread or 0)
            for one in coverage
        )
        if unread and (was_repeated or self._run_spec.num_epochs is not None):
            learner_ids = sorted({who for one in unread for who in one.learner_ids})
            repeats = "" if self._run_spec.num_epochs else ", while other examples were trained on more than once"
            self._tape.warn(
                f"{describe_sum(unread, lambda one: one.num_unread or 0)} of learners {learner_ids} were left unread"
                f"{repeats}. To cover all data, set the length in epochs, and keep at least one learner of each "
                "dataset running to the end.",
                learner_ids,
            )

    def _refuse_other_examples(self, learner_id: int, *, is_news: bool) -> None:
        """Stop a learner, also if it has missed an earlier refusal. The others train its examples."""
        reason = (
            "Its training stream has other examples than an earlier reader found at the same positions, so some would "
            "be repeated and others missed. Restore the stream, or seed every random choice in it and start a new "
            f"run. To continue anyway, as when only the form of the examples differs, set {SAME_DATA}=1."
        )
        if is_news:
            self._tape.warn(f"Learner {learner_id} is stopped. {reason}", [learner_id])
        self._links.send([learner_id], ms.Refused(reason=reason, is_final=True))

    def _warn_of_early_pass(self, learner_id: int) -> None:
        if not self._has_warned_of_early_pass:
            self._has_warned_of_early_pass = True
            self._tape.warn(
                "Some readers begin the next pass over the training stream before this one is complete, because its "
                "last files are too large to share without long waits. `hf-diloco status` counts the examples that "
                "are read again early. To avoid this in a new run, use smaller files, or reshard() for Parquet.",
                [learner_id],
            )

    def as_stored(self, spec: DataSpec) -> DataSpec:
        """Name a learner's dataset as the ledger does, and keep its files only if it is leased by file."""
        datasets = self._ledger.state.datasets
        if (known := find_dataset(datasets, spec)) is not None:
            return spec._replace(dataset=known, shards=None)
        if spec.shards is None:
            return spec._replace(dataset=f"{spec.dataset}-whole") if spec.dataset in datasets else spec
        same_files = [(own, data) for data in datasets.values() if (own := in_catalog(spec, data))]
        for own, data in same_files:
            if not reordered_sources(data, spec.shards):
                return own
        if same_files and not spec.is_own:
            return same_files[0][0]
        name = f"{spec.dataset}-{len(datasets)}" if spec.dataset in datasets else spec.dataset
        return spec._replace(
            dataset=name, shards=spec.shards._replace(digest=digest_of(spec.shards.keys), components=())
        )

    def _continues_in_order(self, hello: ms.Hello, spec: DataSpec) -> bool:
        """Return whether a stream of files is read in the script's order, in which its checkpoint has a position."""
        if spec.shards is None or not spec.start or hello.bookmark:
            return False
        # A checkpoint without a bookmark was trained in that order, and reading by file would repeat its examples.
        # Only a checkpoint of plain training has no position in a partition.
        if hello.run_key or hello.num_shards in (None, 1):
            return True
        # If the readers would share the files, reading in order is no slower.
        num_readers = self._run_spec.config.expected_learners * spec.shards.num_readers
        return sum(map(len, spec.shards.keys)) // KEY_LENGTH < 2 * num_readers

    def _with_file_changes(self, learner_id: int, spec: DataSpec, *, keeps_keys: bool) -> DataSpec:
        """Complete a learner's list of files for the ledger and the tape, and say how it changes the stream."""
        assert spec.shards is not None
        files, data = spec.shards, self._ledger.state.datasets.get(spec.dataset)
        if data is None or data.catalog is None:
            return spec._replace(shards=files._replace(epochs=(0,) * len(files.keys)))
        if data.catalog.knows(files.digest):
            return spec._replace(shards=files if keeps_keys else files._replace(keys=("",) * len(files.keys)))
        num_added, num_removed, num_moved = changes(data.catalog, files)
        if num_added or num_removed:
            moved = f" {num_moved:,} files moved to another source, where they are read again." if num_moved else ""
            self._tape.warn(
                f"Learner {learner_id} has {num_added:,} new files in its training stream, and {num_removed:,} were "
                f"removed. The other files keep their positions.{moved}",
                [learner_id],
            )
        epochs = dict(enumerate(self._ledger.file_epochs(spec.dataset)))
        return spec._replace(shards=files._replace(epochs=tuple(epochs.get(one, 0) for one in files.component_numbers)))

    def record_merge(self, merge: events.Round) -> None:
        """Mark the examples of a merge as trained. Call this after the merge is recorded on the event tape."""
        record_merge_in(self._ledger, merge)


def training_others(learner_id: int, members: Mapping[int, Member]) -> list[int]:
    """Return the other learners that are connected and have not finished."""
    linked = {who for who, member in members.items() if member.connection in LINKED and member.activity not in FINISHED}
    return sorted(linked - {learner_id})


def _is_partition_of_iterable(hello: ms.Hello) -> bool:
    """Return whether a learner has a partition of a stream whose order is known at most for its first examples."""
    if hello.num_shards in (None, 1):
        return False
    if hello.data is None:
        return bool(hello.why_undivided)
    has_files = hello.data.shards is not None or (hello.data.sample is not None and hello.data.sample.size > 0)
    return hello.data.order == "stream" and not has_files


def _is_valid(spec: DataSpec) -> bool:
    if spec.shards is not None:
        keys = spec.shards.keys
        is_well_formed = all(one and len(one) % KEY_LENGTH == 0 for one in keys)
        if not (is_well_formed and 0 < len(keys) <= MAX_COMPONENTS and spec.shards.num_readers > 0):
            return False
    has_size = spec.order == "stream" or (spec.epoch_size or 0) > 0
    return has_size and spec.step_size > 0 and spec.num_copies > 0 and spec.block_size >= 0
