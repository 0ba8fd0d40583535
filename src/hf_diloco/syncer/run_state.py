"""Assembles the parts of a run, restores them from a checkpoint, and describes them for the next one."""

import copy
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from hf_diloco import timebase as time
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.shards import COORDINATOR, fragments_of
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.member_states import LINKED, Connection
from hf_diloco.protocol.syncer.membership.roster import Recovered
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.storage.fragment_files import write_initial
from hf_diloco.storage.global_model.initialization import InitialModel
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.journal import Journal
from hf_diloco.storage.mirror.background import Mirror
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import Facts, SavedRun, read_history
from hf_diloco.storage.tape import Tape, read_events
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.data.overlap import OverlapCheck
from hf_diloco.syncer.history.history_check import refusal_of_checkpoint, refusal_of_running
from hf_diloco.syncer.history.pending_writes import PendingWrites
from hf_diloco.syncer.history.recipe_position import stored_recipe
from hf_diloco.syncer.history.recovery import recover
from hf_diloco.syncer.history.resumption import Resumption
from hf_diloco.syncer.learners.admission import JoinedRun
from hf_diloco.syncer.learners.amendments import Amendments
from hf_diloco.syncer.learners.auxiliary import AuxiliaryService
from hf_diloco.syncer.learners.best_upload import BestUpload
from hf_diloco.syncer.learners.evaluation import EvaluationSchedule
from hf_diloco.syncer.learners.evictions import Evictions
from hf_diloco.syncer.learners.progress import SharedProgress
from hf_diloco.syncer.learners.score_reports import ScoreReports
from hf_diloco.syncer.merge.divergence import DivergenceWatch
from hf_diloco.syncer.merge.updates import Updates
from hf_diloco.syncer.pump import EventPump
from hf_diloco.syncer.status.accounting import Ledger
from hf_diloco.syncer.status.health import RunHealth
from hf_diloco.syncer.status.wait_report import WaitReport


class Host(NamedTuple):
    """The parts of a syncer process that exist before its run does."""

    links: SyncerLinks
    tape: Tape
    directory: RunDirectory
    pump: EventPump
    mirror: Mirror
    resumption: Resumption


class RunState:
    """The parts of a run. To resume one, pass the checkpoint that ``resumption.begin`` returns as ``saved``."""

    def __init__(
        self, run_spec: RunSpec, host: Host, saved: SavedRun | None = None, journal: Journal | None = None
    ) -> None:
        links, tape, run_directory, pump, _, resumption = host
        incarnation = resumption.incarnation
        self.run_spec = run_spec
        self._pump = pump
        self.shards = pump.shards
        self.state = GlobalState(
            run_spec.layout,
            run_spec.config,
            incarnation,
            owned=fragments_of(COORDINATOR, run_spec.config.syncer_shards, run_spec.layout.num_fragments),
            store_remote=partial(write_initial, self.shards.incoming),
            directory=run_directory.path,
        )
        self.initial_model = InitialModel()
        self.supplier_id = run_spec.learner_id  # or a learner with the same weights and a faster link
        self.num_restarts = resumption.num_restarts  # of the syncer, after it died
        self.ancestry = resumption.history.ancestry
        self.ledger = Ledger(run_spec.layout.num_fragments)
        self.data = Distribution(run_spec, links, tape, run_directory.path)
        self.overlap = OverlapCheck(links, tape, self.data.coverage)
        self.health = RunHealth(run_spec.config, self.ledger, tape, run_directory)
        self.catalog = resumption.catalog
        self.evictions = Evictions(run_directory.path)
        self.links = links
        self.tape = tape
        self.directory = run_directory
        self._lost_until = 0  # step of the last merge that could not be restored
        journal = journal or Journal(run_directory.journal, saved.checkpoint.outer_step if saved else 0, overlap=True)
        self.journal = journal
        self.writes = PendingWrites(tape)
        sync_every = run_spec.config.sync_every
        self.updates = Updates(
            self.state,
            links,
            tape,
            journal,
            self.ledger,
            sync_every,
            lambda: self.outer_step,
            self.shards.command,
            is_paused=lambda: self.writes.pauses_merges,
        )
        self.auxiliary = AuxiliaryService(
            self.initial_model, links, tape, journal, self.ledger, self.ancestry, sync_every, lambda: self.outer_step
        )
        recovered = None
        if saved is not None:
            recovered = self._resume(saved, resumption, run_directory)
        self.health.spikes.begin(self.ancestry, incarnation, saved.facts if saved else None, lambda: self.catalog.scale)
        tape.on_full_disk = self.health.spikes.make_room
        self.rounds = Rounds(
            run_spec.config,
            incarnation=incarnation,
            recovered=recovered,
            now=time.monotonic(),
            remote_fragments=self.state.remote,
            num_epochs=run_spec.num_epochs,
            rate_factor=resumption.history.rate_factor,
            is_from_scratch=saved is not None and saved.facts.is_from_scratch,
        )
        if saved is not None and resumption.history.final:
            self.rounds.restore_final_step(saved.facts.global_step)
        self.view = RoundsView(self.rounds)
        self.divergence = DivergenceWatch(resumption.history.setbacks, self.view, tape, run_directory)
        self._had_stopped_early = saved is not None and resumption.history.final and saved.facts.has_stopped_early
        self.best_upload = BestUpload(
            self.catalog, self.initial_model, run_spec.layout, links, run_directory, tape, self.writes
        )
        self.score_reports = ScoreReports(self.catalog, run_spec.layout, self.view, tape, links, run_directory.path)
        if saved is not None and resumption.history.final and not resumption.history.finished:
            self.score_reports.expect_returns({who: self.ledger.account(who).host for who in self.view.members})
        first_step = self.catalog.scale.step(self.outer_step)
        self.evaluations = EvaluationSchedule(self.view, links, tape, self.ledger, self.score_reports, first_step)
        self.amendments = Amendments(self.initial_model.auxiliary, self.view.members, self.ledger, links)
        self.shared_progress = SharedProgress(
            run_spec, self.rounds, self.ledger, self.data, links, tape, saved.facts.missed_stop if saved else ()
        )
        self.shared_progress.rate_limit.reset(resumption.history.rate_limit)
        self.shared_progress.unfrozen_names = resumption.history.unfrozen_names
        self.wait_report = WaitReport(self.view, links, tape, self.evictions)

    def _resume(self, saved: SavedRun, resumption: Resumption, directory: RunDirectory) -> Recovered:
        history = resumption.history
        recovery = recover(saved, resumption, directory.journal, self.state, self._pump, self.tape)
        self.data.restore(saved.facts.data, saved.later_events(directory.tape), recovery.merges)
        saved.restore_auxiliary(self.initial_model, history, directory.journal)
        self.ledger.restore(saved.facts, history, recovery.merges)
        if saved.counts_lost_merges(directory.tape):
            merges = read_history(directory.tape).merges
            self.ledger.recount(merges)
            self.data.recount(read_events(directory.tape), merges)
        self.overlap.restore(saved.facts.trained_sample)
        self.updates.detector.restore(saved.facts.norms, recovery.norms())
        if history.training is not None:
            self.run_spec.set_training(history.training)
        self.run_spec.recipe = stored_recipe(saved, history, self.ledger)
        self._lost_until = recovery.lost_until
        sites = [account.learner_id for account in self.ledger.accounts.values() if account.has_own_steps_left]
        return replace(recovery.protocol, unfinished_sites=sites)

    @property
    def outer_step(self) -> int:
        """The current global step, capped at the run's last step."""
        return min(self.view.outer_step, self.run_spec.last_step)

    @property
    def step(self) -> int:
        """The step that people read: that of the recipe if its steps are known, and otherwise the global one."""
        num_steps = self.shared_progress.measure.num_recipe_steps
        return round(self.view.share_done * num_steps) if num_steps else self.outer_step

    @property
    def merged_step(self) -> int:
        """The global step of a checkpoint that is written now."""
        return min(max(version.outer_step for version in self.state.versions), self.run_spec.last_step)

    @property
    def has_stopped_early(self) -> bool:
        """Whether the script of a learner has ended its training early."""
        return self._had_stopped_early or self.rounds.has_stopped_early

    @property
    def run_key(self) -> str:
        """Identifies the run and its length. See ``Welcome.run_key``."""
        return self.ancestry.run_key(self.run_spec.length.amount, self.run_spec.num_reopenings)

    def is_connected(self, learner_id: int) -> bool:
        """Return whether a learner takes part in the protocol."""
        member = self.view.members.get(learner_id)
        return member is not None and member.connection in LINKED

    def count_work(self, learner_id: int | None = None) -> None:
        """Count the work of all learners again, or that of one which has reported."""
        self.shared_progress.measure.count(time.monotonic(), learner_id)

    def refusal_by_history(self, hello: ms.Hello) -> ms.Refused | None:
        """Return the refusal for a learner whose parameters or checkpoint do not fit the run's history, if any."""
        newest = max(self._lost_until, *(version.outer_step for version in self.state.versions))
        refusal = refusal_of_running(hello, self.ancestry, newest)
        return refusal or refusal_of_checkpoint(hello, self.ancestry, self.run_spec, self.outer_step)

    def as_joined(self) -> JoinedRun:
        """Return what a learner that asks to join is compared with."""
        return JoinedRun(
            self.run_spec,
            self.data,
            self.view.members,
            awaits_stage=self.run_spec.awaits_stage(self.run_key),
            has_merged=self.ledger.num_merges > 0 and self.view.phase is RunPhase.TRAINING,
            exported=self.directory.model,
            is_pretrained=self.initial_model.complete and not self.view.is_from_scratch,
            has_started=self.view.started,
            ancestry=self.ancestry,
        )

    def facts(self) -> Facts:
        """Return the metadata of a checkpoint that is written now."""
        newest = max(version.outer_step for version in self.state.versions)  # the global step may be ahead
        gone = {who for who, member in self.view.members.items() if member.connection is Connection.LEFT}
        return Facts(
            incarnation=self.view.incarnation,
            outer_step=self.merged_step,
            started=self.view.started,
            known_learners=sorted(self.view.members.keys() - gone),
            accounts=[account.save() for account in self.ledger.accounts.values()],
            num_merges=self.ledger.num_merges,
            num_participants=self.ledger.num_participants,
            tape_bytes=self.tape.size_bytes,
            final=self.view.phase is RunPhase.SAVING,
            running_statistics=sorted(self.initial_model.auxiliary.running),
            changed_at=dict(self.initial_model.auxiliary.changed_at),
            outdated_tensors=sorted(self.initial_model.auxiliary.outdated),
            norms=self.updates.detector.norms,
            bytes_received=self.ledger.bytes_received,
            bytes_sent=self.ledger.bytes_sent,
            data=self.data.snapshot(),
            coverage=self.data.coverage(),
            num_restarts=self.num_restarts,
            gone_learners=sorted(gone),
            replaced_learners=tuple(who for who, member in self.view.members.items() if member.has_successor),
            ancestry=self.ancestry,
            workload=self.ledger.workload,
            trained_sample=self.overlap.snapshot(),
            global_step=self.outer_step,
            lost_until=self._lost_until,
            missed_stop=self.shared_progress.missed_stop(),
            rate_limit=self.shared_progress.rate_limit.value,
            unfrozen_names=self.shared_progress.unfrozen_names,
            rate_factor=self.view.merged_rate_factor,
            repaired_at=self.view.repaired_at,
            is_from_scratch=self.view.is_from_scratch,
            has_stopped_early=self.has_stopped_early,
            recent_losses=self.health.spikes.detector.snapshot(newest),
            loss_datasets=self.health.spikes.detector.datasets,
            formats=copy.deepcopy(self.ledger.formats),
            damping=copy.deepcopy(self.ledger.damping),
            scale=self.catalog.scale,
            num_recipe_steps=self.shared_progress.measure.num_recipe_steps,
            setbacks=self.divergence.setbacks,
        )
