"""Coordinates a run by passing messages to the ``Rounds`` state machine and executing the actions it returns."""

import contextlib
import copy
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

from torch import Tensor

from hf_diloco import timebase as time
from hf_diloco.errors import DiLoCoError, MessageError
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.protocol.link_meter import stamped
from hf_diloco.protocol.shards import COORDINATOR, fragments_of
from hf_diloco.protocol.sites import SiteSteps, is_site
from hf_diloco.protocol.syncer.damping.control import MergeMeasures
from hf_diloco.protocol.syncer.ending.stages import MERGING, RunPhase, SaveFinal
from hf_diloco.protocol.syncer.membership.member_states import LINKED, Connection
from hf_diloco.protocol.syncer.membership.roster import Recovered, RetireLearner
from hf_diloco.protocol.syncer.membership.supplier import ReplaceSupplier
from hf_diloco.protocol.syncer.merging.open_rounds import AcceptUpdate, DiscardRound, MergeRound, RejectUpdate
from hf_diloco.protocol.syncer.rounds import Action, Rounds
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.protocol.syncer.warning import Warn
from hf_diloco.storage import events
from hf_diloco.storage.fragment_files import write_initial
from hf_diloco.storage.global_model.initialization import InitialModel
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.journal import Journal
from hf_diloco.storage.migrations.frozen_digests import digest_to_check
from hf_diloco.storage.mirror.background import Mirror
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import Facts, SavedRun, read_history
from hf_diloco.storage.saver import Saver
from hf_diloco.storage.tape import Tape, read_events
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.data.overlap import OverlapCheck
from hf_diloco.syncer.history.checkpointing import Checkpointer
from hf_diloco.syncer.history.history_check import refusal_of_checkpoint, refusal_of_running
from hf_diloco.syncer.history.pending_writes import PendingWrites, Write
from hf_diloco.syncer.history.recipe_position import stored_recipe
from hf_diloco.syncer.history.recovery import recover
from hf_diloco.syncer.history.resumption import Resumption
from hf_diloco.syncer.history.saved_work import decide_on_checkpoint
from hf_diloco.syncer.learners.admission import Admission, JoinedRun
from hf_diloco.syncer.learners.amendments import Amendments
from hf_diloco.syncer.learners.auxiliary import AuxiliaryService
from hf_diloco.syncer.learners.base_model import BaseFetch
from hf_diloco.syncer.learners.best_upload import BestUpload
from hf_diloco.syncer.learners.evaluation import EvaluationSchedule
from hf_diloco.syncer.learners.evictions import Evictions, eviction_notice
from hf_diloco.syncer.learners.progress import SharedProgress
from hf_diloco.syncer.learners.score_reports import ScoreReports
from hf_diloco.syncer.merge.divergence import DivergenceWatch
from hf_diloco.syncer.merge.unrepaired import warn_if_unrepaired
from hf_diloco.syncer.merge.updates import Updates
from hf_diloco.syncer.pump import EventPump
from hf_diloco.syncer.shards.owner import POLL_SECONDS
from hf_diloco.syncer.shards.remote import Reachable, ShardLost
from hf_diloco.syncer.status.accounting import Ledger
from hf_diloco.syncer.status.health import RunHealth
from hf_diloco.syncer.status.wait_report import WaitReport

logger = logging.getLogger(__name__)


class RunCoordinator:
    """Drives the merge protocol of one training run. Must only be used from the event loop thread.

    To resume a run, pass the checkpoint that ``resumption.begin`` returns as ``saved``.
    """

    def __init__(
        self,
        run_spec: RunSpec,
        links: SyncerLinks,
        tape: Tape,
        run_directory: RunDirectory,
        pump: EventPump,
        mirror: Mirror,
        resumption: Resumption,
        saved: SavedRun | None = None,
        journal: Journal | None = None,
    ) -> None:
        incarnation = resumption.incarnation
        self.run_spec = run_spec
        self._pump = pump
        self._shards = pump.shards
        self.state = GlobalState(
            run_spec.layout,
            run_spec.config,
            incarnation,
            owned=fragments_of(COORDINATOR, run_spec.config.syncer_shards, run_spec.layout.num_fragments),
            store_remote=partial(write_initial, self._shards.incoming),
            directory=run_directory.path,
        )
        self.initial_model = InitialModel()
        self._supplier_id = run_spec.learner_id  # or a learner with the same weights and a faster link
        self._base_fetch: BaseFetch | None = None
        self.saved = False
        self.has_failed = False  # An action has raised, so the protocol would wait for its result forever.
        self.num_restarts = resumption.num_restarts  # of the syncer, after it died
        self.ancestry = resumption.history.ancestry
        self.ledger = Ledger(run_spec.layout.num_fragments)
        self.data = Distribution(run_spec, links, tape, run_directory.path)
        self.overlap = OverlapCheck(links, tape, self.data.coverage)
        self.health = RunHealth(run_spec.config, self.ledger, tape, run_directory)
        self.catalog = resumption.catalog
        self.evictions = Evictions(run_directory.path)
        self._links = links
        self._tape = tape
        self._directory = run_directory
        self._lost_until = 0  # step of the last merge that could not be restored
        journal = journal or Journal(run_directory.journal, saved.checkpoint.outer_step if saved else 0, overlap=True)
        self.writes = PendingWrites(tape)
        sync_every = run_spec.config.sync_every
        self._updates = Updates(
            self.state,
            links,
            tape,
            journal,
            self.ledger,
            sync_every,
            lambda: self.outer_step,
            self._shards.command,
            is_paused=lambda: self.writes.pauses_merges,
        )
        self._auxiliary = AuxiliaryService(
            self.initial_model, links, tape, journal, self.ledger, self.ancestry, sync_every, lambda: self.outer_step
        )
        self._actions: deque[Action] = deque()
        self._arrivals: deque[sm.UpdateArrived] = deque()  # They outlast a wait for the shards.
        earlier = saved.checkpoint.path if saved is not None else None
        saver = Saver(run_directory, run_spec, self.state, self.initial_model, journal, earlier)
        self.checkpointer = Checkpointer(
            saver,
            self._shards,
            self.state,
            tape,
            self._facts,
            mirror,
            spikes=self.health.spikes,
            catalog=self.catalog,
            pending=self.writes,
            wait=self._wait,
        )
        recovered = None
        if saved is not None:
            recovered = self._resume(saved, resumption, run_directory)
            saver.due_at = time.monotonic()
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
        self.divergence = DivergenceWatch(self.view, run_directory)
        self._had_stopped_early = saved is not None and resumption.history.final and saved.facts.has_stopped_early
        self.best_upload = BestUpload(
            self.catalog, self.initial_model, run_spec.layout, links, run_directory, tape, self.writes
        )
        self.score_reports = ScoreReports(self.catalog, self.view, tape, links, run_directory.path)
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
        self._preemptions: dict[int, str] = {}  # the reasons that learners have announced on their current connection

    def _resume(self, saved: SavedRun, resumption: Resumption, directory: RunDirectory) -> Recovered:
        history = resumption.history
        recovery = recover(saved, resumption, directory.journal, self.state, self._pump, self._tape)
        self.data.restore(saved.facts.data, saved.later_events(directory.tape), recovery.merges)
        saved.restore_auxiliary(self.initial_model, history, directory.journal)
        self.ledger.restore(saved.facts, history, recovery.merges)
        if saved.counts_lost_merges(directory.tape):
            merges = read_history(directory.tape).merges
            self.ledger.recount(merges)
            self.data.recount(read_events(directory.tape), merges)
        self.overlap.restore(saved.facts.trained_sample)
        self._updates.detector.restore(saved.facts.norms, recovery.norms())
        if history.training is not None:
            self.run_spec.set_training(history.training)
        self.run_spec.recipe = stored_recipe(saved, history, self.ledger)
        self._lost_until = recovery.lost_until
        return recovery.protocol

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
    def has_stopped_early(self) -> bool:
        """Whether the script of a learner has ended its training early."""
        return self._had_stopped_early or self.rounds.has_stopped_early

    @property
    def has_lost_first_learner(self) -> bool:
        """Whether the learner that defined a new run was refused, or left before it had sent the initial model."""
        return not self.initial_model.complete and not self._is_connected(self._supplier_id)

    def abandon(self) -> None:
        """Give up a run that has no initial model, and disconnect its learners so that they introduce themselves again.

        Another learner cannot send the model instead: the run's step and data position belong to the first one's.
        """
        first, step = self._supplier_id, self.run_spec.hello.resumed_at
        if step and first in self.view.members:
            self._tape.warn(
                f"Learner {first} disconnected before it had sent its model of step {step}. The run begins again with "
                "the model of the next learner that connects. If that is another one, you may want to start a new run."
            )
        reason = f"the run begins again, because learner {first} left without sending the model"
        waiting = [learner_id for learner_id in self.view.members if self._is_connected(learner_id)]
        for learner_id in waiting:
            self._links.drop(learner_id, reason)
        for learner_id in waiting:
            self.disconnect(learner_id, reason)
        self.close()

    def refusal_by_history(self, hello: ms.Hello) -> ms.Refused | None:
        """Return the refusal for a learner whose parameters or checkpoint do not fit the run's history, if any."""
        newest = max(self._lost_until, *(version.outer_step for version in self.state.versions))
        refusal = refusal_of_running(hello, self.ancestry, newest)
        return refusal or refusal_of_checkpoint(hello, self.ancestry, self.run_spec, self.outer_step)

    @property
    def _run_key(self) -> str:
        return self.ancestry.run_key(self.run_spec.length.amount, self.run_spec.num_reopenings)

    def as_joined(self) -> JoinedRun:
        """Return what a learner that asks to join is compared with."""
        return JoinedRun(
            self.run_spec,
            self.data,
            self.view.members,
            awaits_stage=self.run_spec.awaits_stage(self._run_key),
            has_merged=self.ledger.num_merges > 0 and self.view.phase is RunPhase.TRAINING,
            exported=self._directory.model,
            is_pretrained=self.initial_model.complete and not self.view.is_from_scratch,
            has_started=self.view.started,
            ancestry=self.ancestry,
        )

    def join(self, learner_id: int, hello: ms.Hello, admission: Admission) -> None:
        """Add a learner to the run after it has passed the compatibility checks."""
        if self.divergence.refusal is not None:
            self._links.send([learner_id], self.divergence.refusal)
            return
        self.evictions.read()
        if learner_id in self.evictions.reasons:
            self._refuse_evicted(learner_id)
            return
        account = self.ledger.account(learner_id)
        num_records = self.data.num_records(learner_id)
        decision = decide_on_checkpoint(hello, account, self.view, self.ancestry, self.state.merged, num_records)
        hello = replace(hello, saved_work=decision.saved, data=admission.data or hello.data)
        self.run_spec.complete_from(hello)
        if decision.saved and decision.accounted:
            hello = replace(hello, incarnation=decision.saved.incarnation)
            logger.info("[syncer] Learner %d brings unmerged steps from its checkpoint.", learner_id)
        if (account.has_ended or not hello.global_step) and self.view.phase is RunPhase.TRAINING:
            account.skip_to(self.outer_step, self.run_spec.config.sync_every)
        is_extended = self.view.phase is RunPhase.TRAINING and self.run_spec.extend(learner_id, hello)
        site = self._plan_site(learner_id, hello)
        own_step = max(min(account.own_step, self.outer_step), 0) if site else None
        tokens_lost = account.begin(hello)
        if self.view.phase is RunPhase.FINISHED:  # it only fetches the final parameters
            self.ledger.end()
        lost = f" Its previous process lost at least {tokens_lost:,} unmerged tokens." if tokens_lost else ""
        logger.info("[syncer · step %d] Learner %d connected from %s.%s", self.step, learner_id, hello.host, lost)
        self._tape.record(
            events.Join(
                learner_id=learner_id,
                incarnation=hello.incarnation,
                host=hello.host,
                tokens_lost=tokens_lost,
                predecessor=self.view.members.predecessor_of(learner_id),
                held=hello.arrivals,
                roundings=hello.roundings if any(hello.roundings) else (),
                saved_tokens={decision.saved.incarnation: decision.saved.trained.tokens} if decision.saved else {},
                site=site,
                own_step=own_step,
            )
        )
        is_own = self.ancestry.knows(hello.run_key)
        plan = self.data.join(learner_id, hello, has_started=self.view.started, is_own=is_own)
        others = []  # These must hear of a new length.
        self._preemptions.pop(learner_id, None)
        self.evaluations.forget(learner_id)
        if is_extended:
            logger.info("[syncer · step %d] Extended the run to %d steps.", self.step, hello.total_steps)
            others = [one.learner_id for one in self.view.members.connected() if one.learner_id != learner_id]
        self._auxiliary.join(learner_id, hello)
        self.score_reports.join(learner_id, hello)
        run_key = self._run_key
        self.shared_progress.begin_stage(learner_id, hello, run_key)
        welcome = self.run_spec.welcome(self.view.incarnation, self.outer_step, plan)
        welcome = replace(welcome, run_key=run_key, ancestry=self.ancestry, has_peers=self._has_peers(learner_id))
        digest = digest_to_check(self.run_spec.hello.constants_digest)
        welcome = replace(welcome, digest_to_check=digest, shares_auxiliary=not digest)
        welcome = replace(welcome, unfrozen_names=self.shared_progress.unfrozen_names)
        self._links.send([learner_id], stamped(replace(welcome, own_step=own_step), 0, time.monotonic()))
        if others:
            self._links.send(others, stamped(welcome, 0, time.monotonic()))
        if decision.accounted or decision.warning:
            self._links.send([learner_id], ms.CheckpointAhead(accounted=decision.accounted))
        if decision.warning:
            self._tape.warn(decision.warning, [learner_id])
            self._links.send([learner_id], ms.Notice(text=decision.warning))
        self.shared_progress.join(learner_id, hello, admission, run_key)
        self._shards.open_session(learner_id)
        self._handle(learner_id, self.shared_progress.on_run_clock(learner_id, hello))

    def _plan_site(self, learner_id: int, hello: ms.Hello) -> SiteSteps | None:
        spec = self.run_spec
        if self.view.phase is not RunPhase.TRAINING or not is_site(hello, spec.length, spec.config):
            return None
        continues = bool(hello.resumed_at) or self.view.members.predecessor_of(learner_id) is not None
        num_steps, first_step = min(hello.total_steps or 0, spec.last_step), spec.hello.resumed_at
        outer_step = max(self.outer_step, first_step)
        return self.ledger.account(learner_id).plan_site(num_steps, outer_step, first_step, continues=continues)

    def _has_peers(self, learner_id: int) -> bool:
        """Return whether another learner is connected, or whether several have ever shared a merge."""
        workload = self.ledger.workload
        has_shared_merge = workload is not None and workload.max_participants > 1
        return has_shared_merge or any(one.learner_id != learner_id for one in self.view.members.connected())

    def disconnect(self, learner_id: int, reason: str) -> None:
        """Record that a learner's connection has ended, unless the learner has already said goodbye."""
        self.score_reports.disconnect(learner_id, was_uploading=self.best_upload.is_from(learner_id))
        self.amendments.forget(learner_id)
        self.best_upload.forget(learner_id)
        if self._is_connected(learner_id):
            preemption = self._preemptions.get(learner_id)
            goodbye = ms.Goodbye(reason=preemption or reason, for_good=False, preempted=preemption is not None)
            self._remove(learner_id, goodbye)

    def _remove(self, learner_id: int, goodbye: ms.Goodbye) -> None:
        account = self.ledger.account(learner_id)
        if self.view.phase in MERGING:
            account.record_end(self.view.members[learner_id].standing, goodbye)
        if goodbye.for_good:
            self._updates.detector.forget(learner_id)
        how = "left" if goodbye.for_good else "disconnected"
        logger.info("[syncer · step %d] Learner %d %s: %s", self.step, learner_id, how, goodbye.reason)
        self._tape.record(
            events.Leave(
                learner_id=learner_id,
                reason=goodbye.reason,
                for_good=goodbye.for_good,
                preempted=goodbye.preempted,
                evicted=goodbye.is_eviction,
                tokens_trained=account.trained.get(account.incarnation, 0),
            )
        )
        self.evaluations.forget(learner_id)
        self._auxiliary.leave(learner_id, is_final=account.has_ended)
        self.shared_progress.forget(learner_id)
        self._shards.close_session(learner_id)
        self._count_work()
        self._handle(learner_id, goodbye)
        waits_for = self.view.waits_for(time.monotonic())
        if waits_for and self.view.started:
            logger.warning(
                "[syncer · step %d] Waiting for %d learners (min_quorum); %d are ready.",
                self.step,
                waits_for["learners_needed"],
                waits_for["learners_here"],
            )

    def _evict(self, learner_id: int) -> None:
        if goodbye := self.rounds.eviction(learner_id, self.evictions.reasons[learner_id]):
            self._refuse_evicted(learner_id)
            self.ledger.account(learner_id).has_ended = True
            self._remove(learner_id, goodbye)

    def _refuse_evicted(self, learner_id: int) -> None:
        notice = eviction_notice(learner_id, self.evictions.reasons[learner_id], self._directory.path)
        self._tape.warn(notice, [learner_id])
        self._links.send([learner_id], ms.Refused(reason=notice, is_evicted=True))

    def take(self, learner_id: int, message: ms.Message, payload: Tensor | None) -> None:
        """Handle a message from an admitted learner. Raise ``MessageError`` if it is invalid."""
        self.score_reports.observe(learner_id, message)
        if not self._is_connected(learner_id):
            self.amendments.take(learner_id, message, payload, self.run_spec.layout)
            if self.score_reports.has_stayed(learner_id):
                self.best_upload.take(learner_id, message, payload)
            return  # it has left, was rejected, or has not sent its Hello
        self.ledger.bytes_received += 0 if payload is None or isinstance(message, ms.Probe) else payload.numel()
        match message:
            case ms.Alive():
                if message.begins_evaluation:
                    self.evaluations.confirm(learner_id)
                self._handle(learner_id, message)
            case ms.Progress():
                self._on_progress(learner_id, message)
            case ms.ScheduleApplied():
                self.shared_progress.acknowledge(learner_id, message)
            case ms.MayEnd():
                self._handle(learner_id, message)
                for answer in self.rounds.answer_possible_end(learner_id, message):
                    self._links.send(list(answer.learner_ids), answer.message)
            case ms.DataReport():
                self._perform(self.rounds.review(learner_id, time.monotonic()))
                self._handle(learner_id, self.shared_progress.take_data_report(learner_id, message))
            case ms.Probe():
                if not message.is_result:
                    self._links.send([learner_id], stamped(message, message.num_bytes, time.monotonic()), payload)
                self._handle(learner_id, message)
            case ms.TrainedExamples():
                peers = self.data.unchecked_peers(learner_id, self.view.members)
                self.overlap.take(learner_id, message, peers, self.data.part_of(learner_id))
            case ms.Staying():
                self._auxiliary.leave(learner_id, is_final=True)
                self.evaluations.final.confirm(learner_id)
            case ms.EvaluationBegins() | ms.ScriptEvaluated():
                pass  # observed above
            case ms.Unfrozen():
                self.shared_progress.record_unfrozen(message)
            case ms.Evaluated():
                self.evaluations.end(learner_id, message, self.step)
            case ms.Update():
                if message.fragment_index not in self.state.remote:  # else it was routed before the run was resharded
                    self._on_update(self._updates.owner.receive(learner_id, message, payload))
            case ms.Applied():
                self._on_applied(learner_id, message)
            case ms.WasReset(at_step=at_step):
                self._tape.record(events.Reset(learner_id=learner_id, at_step=at_step))
            case ms.NeedFull(fragment_index=index):
                is_misfit = message.held is None and 0 <= index < len(self.view.current)
                if is_misfit and self.view.members[learner_id].fragments[index].version:
                    self._tape.record(events.Refusal(learner_id=learner_id, fragment_index=index, reason="misfit"))
                self._handle(learner_id, message)
            case ms.NeedAuxiliary() | ms.AuxiliaryChanged() | ms.AuxiliaryUpdate():
                self._auxiliary.take(learner_id, message, payload, self.data.dataset_of(learner_id))
            case ms.Leaving(reason=reason):
                logger.info("[syncer · step %d] Learner %d is leaving: %s", self.step, learner_id, reason)
                if message.preempted:
                    self._preemptions[learner_id] = reason
                self._handle(learner_id, message)
            case ms.Goodbye():
                self.ledger.account(learner_id).has_ended = True
                if message.will_amend:
                    self.amendments.expect(learner_id)
                self._remove(learner_id, message)
            case _:
                self._on_initial_model(learner_id, message, payload)

    def _on_progress(self, learner_id: int, message: ms.Progress) -> None:
        message = self.shared_progress.on_run_clock(learner_id, message)
        self._count_tokens(learner_id, message)
        self._count_work(learner_id)
        self._handle(learner_id, message)
        self._perform(self.shared_progress.review(learner_id, message))
        step = self.step
        # The last merges are numbered after the last step, and a checkpoint of them must keep its name too.
        outer_step = max(self.outer_step, self._merged_step)
        self.catalog.scale = self.catalog.scale.following(outer_step, step, self.shared_progress.recipe.growth)
        self.evaluations.request_if_due(step)

    def _on_initial_model(self, learner_id: int, message: ms.Message, payload: Tensor | None) -> None:
        if not self.initial_model.complete and learner_id != self._supplier_id:
            return  # it answers the request of a run that was abandoned, or a faster learner has taken over
        if isinstance(message, ms.OfferBase):
            if self._base_fetch is None and not self.initial_model.complete:
                self._base_fetch = BaseFetch(message, self.view.members[learner_id].upload_meter.seconds_per_byte)
        elif self.initial_model.take(message, payload, self.state):
            self._tape.record(events.Values(learner_id=learner_id, digests=self.state.digests))
            self._auxiliary.answer_all(supplier=learner_id)
            self._handle(learner_id, message)
            self.ledger.begin(self.outer_step)
            self.checkpointer.begin()  # training starts only when the run can be resumed

    def _poll_base_fetch(self) -> None:
        if self._base_fetch is None or not self._base_fetch.is_over or not self._is_connected(self._supplier_id):
            return
        self.initial_model.base, warning = self._base_fetch.result()
        self._base_fetch = None
        if warning:
            self._tape.warn(warning, [self._supplier_id])
            self._links.send([self._supplier_id], ms.Notice(text=warning))
        found = {name: tensor.num_values for name, tensor in self.initial_model.base.items()}
        self._send(self.rounds.request_initial_values(found, time.monotonic()))

    def _on_update(self, arrived: sm.UpdateArrived) -> None:
        try:
            dataset = self.data.mixture_of(arrived.learner_id)
            update, verdict = self._updates.classify(arrived, self.rounds.verdict, dataset)
            self._auxiliary.record_update(arrived, is_rejected=verdict is not None)
            if verdict is not None:
                self.divergence.record_verdict(arrived.learner_id, arrived.update, verdict)
                self.data.rejected(arrived.learner_id)
                self._count_work(arrived.learner_id)
                if not verdict.resets and self._updates.detector.is_on_probation(arrived.learner_id):
                    self.rounds.repeat_final_round(update.fragment_index)  # no later update would include these steps
            self._handle(arrived.learner_id, update)
        finally:
            self._updates.drop()
        if verdict is not None and verdict.action == "exclude":
            with contextlib.suppress(OSError):  # on a full disk, the eviction lasts until the syncer restarts
                self.evictions.add(arrived.learner_id, verdict.reason)
            self._evict(arrived.learner_id)
        if self.divergence.refusal is not None:
            self._refuse_all(self.divergence.refusal)

    def _refuse_all(self, refusal: ms.Refused) -> None:
        if learner_ids := [member.learner_id for member in self.view.members.connected()]:
            self._tape.warn(refusal.reason, learner_ids)
            self._links.send(learner_ids, refusal)
        for learner_id in learner_ids:
            self.disconnect(learner_id, "the training diverges")

    def _count_tokens(self, learner_id: int, progress: ms.Progress) -> None:
        account = self.ledger.account(learner_id)
        discarded = progress.tokens_overwritten
        if discarded > account.overwritten.get(account.incarnation, 0):
            if self.run_spec.config.on_arrival == "carry":  # `overwrite` discards steps by design
                self.data.rejected(learner_id)
            event = events.Discarded(
                learner_id=learner_id,
                tokens_trained=progress.tokens,
                tokens_discarded=discarded,
                reason=progress.discard_reason.value,
            )
            self._tape.record(event)
        account.report(progress, self.view.members[learner_id].throughput.tokens_per_second)

    def _on_applied(self, learner_id: int, message: ms.Applied) -> None:
        if not 0 <= message.fragment_index < len(self.view.current):
            return
        self._tape.record(events.Applied.from_message(learner_id, message))
        self._handle(learner_id, message)

    def _is_connected(self, learner_id: int) -> bool:
        member = self.view.members.get(learner_id)
        return member is not None and member.connection in LINKED

    def _count_work(self, learner_id: int | None = None) -> None:
        self.shared_progress.measure.count(time.monotonic(), learner_id)

    def _handle(self, learner_id: int, message: ms.Message) -> None:
        self._perform(self.rounds.handle(learner_id, message, time.monotonic()))

    def suspend(self, deadline: float) -> None:
        """Have all learners merge their steps and exit by ``deadline``, without ending the run."""
        self._perform(self.rounds.suspend(deadline, time.monotonic()))

    def tick(self) -> None:
        """Execute any protocol actions that are due, such as timeouts."""
        now = time.monotonic()
        self._count_work()
        actions = self.rounds.tick(now)
        for learner_id in self.view.hung:
            self.data.revoke(learner_id)
        self.evaluations.withdraw_if_stuck(self.view.hung, now)
        self._perform(actions)

    def poll(self) -> None:
        """Process pending shard reports. Call this after every event and at :meth:`wake_at`."""
        self._poll_base_fetch()
        self._take_reports()
        self._updates.start_merges()
        self._perform(())
        self.evaluations.final.begin_if_settled()
        if self.evictions.poll(time.monotonic()):
            for learner_id in self.evictions.reasons:
                self._evict(learner_id)
        while self._arrivals:
            arrived = self._arrivals.popleft()
            self.ledger.bytes_received += arrived.num_bytes
            try:
                self._on_update(arrived)
            except MessageError as error:
                if self.has_failed:
                    raise
                self._links.drop(arrived.learner_id, str(error))

    def _take_reports(self) -> None:
        """Commit finished merges, and queue the resulting actions and the updates that other shards received."""
        self._on_committed(self._updates.poll())
        while self._shards.reports:
            match report := self._shards.reports.popleft():
                case sm.UpdateArrived():
                    self._arrivals.append(report)
                case sm.Merged():
                    self._on_committed([self._updates.commit(report)])
                case sm.Published():
                    self.ledger.bytes_sent += report.num_bytes
                case Reachable():
                    self._actions.extend(self.rounds.set_reachable(*report, time.monotonic()))
                case ShardLost():
                    lost = report.fragment_indices
                    self._arrivals = deque(one for one in self._arrivals if one.update.fragment_index not in lost)
                    self._updates.abandon(lost)
                    self._actions.extend(self.rounds.shard_lost(lost, time.monotonic()))
        self.writes.update(Write.JOURNAL, self._updates.owner.journal_error or self._shards.journal_error)

    def _on_committed(self, merges: Iterable[events.Round]) -> None:
        for merge in merges:
            self.data.record_merge(merge)
            self.divergence.record_merge(merge)
            self.ledger.formats.add(merge)
            self.ledger.damping.add(merge)
            self._count_work()
            if merge.participants:
                self.health.record_merge(
                    merge, self.view.members, time.monotonic(), self.view.is_awaited, self.data.mixture_of
                )
            measures = MergeMeasures(merge.update_size, merge.merge_seconds, merge.update_seconds)
            self._actions.extend(self.rounds.merged(merge.round, time.monotonic(), measures))

    def _perform(self, actions: Iterable[Action]) -> None:
        self._actions.extend(actions)
        try:
            self._perform_queued()
        except Exception:
            self.has_failed = True
            raise
        self.wait_report.update(time.monotonic())

    def _perform_queued(self) -> None:
        while self._actions:
            match action := self._actions.popleft():
                case ms.Send():
                    self._send(action)
                case Warn():
                    self._tape.warn(action.text, [action.learner_id])
                case AcceptUpdate():
                    self._updates.accept(action)
                case RejectUpdate():
                    self.ledger.account(action.learner_id).reject(action.reason, time.monotonic())
                    self._tape.record(events.Late(learner_id=action.learner_id, reason=action.reason))
                case MergeRound():
                    self._on_committed(self._updates.merge(action))
                case DiscardRound():
                    self._updates.discard(action.round)
                case ReplaceSupplier():
                    self._supplier_id = action.new_id
                    reason = f"learner {action.new_id} has the same weights and uploads them faster"
                    self._links.drop(action.old_id, reason)  # which empties its queue
                case RetireLearner():
                    self.ledger.retire(action.learner_id)
                    self.data.retire(action.learner_id)
                    self._auxiliary.retire(action.learner_id)
                    self._count_work()
                    self._updates.detector.forget(action.learner_id)
                case SaveFinal():
                    self.wait_report.update(time.monotonic())
                    self._updates.drop()  # now, because a shard that restarts during the save forgets the update
                    self.save()
                    if self.saved:  # else the syncer was stopped while a shard was missing
                        self._actions.extend(self.rounds.saved(time.monotonic(), self.score_reports.best_holder()))

    def _send(self, action: ms.Send) -> None:
        message = action.message
        payload = None
        has_final_model = isinstance(message, ms.Released) and message.is_final
        if has_final_model or isinstance(message, ms.Suspend):
            self.evaluations.final.ask_one_of(action.learner_ids)
        if isinstance(message, ms.Released) and message.is_final:
            message = replace(message, lacks_last_score=self.score_reports.lacks_last_score)
            payload = self.initial_model.auxiliary.final_buffers
        if isinstance(message, ms.Start):
            self._tape.record(events.Begin(learner_ids=list(action.learner_ids), outer_step=message.outer_step))
        if isinstance(message, ms.Publication):
            message = replace(message, num_participants=len(self.ledger.last_participants))
            if message.catch_up is not None and message.base is None and message.catch_up.digest:
                learner_id, digest = message.catch_up.learner_id, message.catch_up.digest
                self._tape.record(
                    events.Loaded(learner_id=learner_id, fragment_index=message.fragment_index, digest=digest)
                )
            if message.fragment_index in self.state.remote:
                self._shards.publish(action.learner_ids, replace(message, stamp=ms.Stamp(time.monotonic(), 0)))
                return
            message, payload = self.state.fill(message)
            self.ledger.bytes_sent += len(action.learner_ids) * payload.numel()
        message = stamped(message, 0 if payload is None else payload.numel(), time.monotonic())
        self._links.send(list(action.learner_ids), message, payload)

    def wake_at(self, now: float) -> float:
        """Return the time at which :meth:`tick`, :meth:`poll` and :meth:`poll_checkpoints` should next be called."""
        soon = self.checkpointer.wake_at(now, may_begin=self._may_checkpoint())
        if self._updates.owner.is_busy:
            soon = now + POLL_SECONDS
        return min(soon, self.rounds.wake_at if self.rounds.wake_at is not None else math.inf)

    def _may_checkpoint(self) -> bool:
        return self.rounds.has_values and self.view.phase in MERGING

    def poll_checkpoints(self, now: float) -> None:
        """Check on the background checkpoint and start a new one if due. Raise if the initial checkpoint fails."""
        self.best_upload.poll()
        self.score_reports.poll()
        try:
            has_completed = self.checkpointer.poll()
        except DiLoCoError as error:
            if not self.rounds.has_values:
                raise
            self._tape.warn(str(error))
            return
        if has_completed and not self.rounds.has_values:
            self._shards.begin(self.run_spec, self.state)
            self._perform(self.rounds.saved(now))
        if self._may_checkpoint():
            self.checkpointer.begin_if_due(now)

    @property
    def _merged_step(self) -> int:
        """The global step of a checkpoint that is written now."""
        return min(max(version.outer_step for version in self.state.versions), self.run_spec.last_step)

    def _facts(self) -> Facts:
        newest = max(version.outer_step for version in self.state.versions)  # the global step may be ahead
        gone = {who for who, member in self.view.members.items() if member.connection is Connection.LEFT}
        return Facts(
            incarnation=self.view.incarnation,
            outer_step=self._merged_step,
            started=self.view.started,
            known_learners=sorted(self.view.members.keys() - gone),
            accounts=[account.save() for account in self.ledger.accounts.values()],
            num_merges=self.ledger.num_merges,
            num_participants=self.ledger.num_participants,
            tape_bytes=self._tape.size_bytes,
            final=self.view.phase is RunPhase.SAVING,
            running_statistics=sorted(self.initial_model.auxiliary.running),
            changed_at=dict(self.initial_model.auxiliary.changed_at),
            outdated_tensors=sorted(self.initial_model.auxiliary.outdated),
            norms=self._updates.detector.norms,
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
        )

    def save(self) -> None:
        """Write a full-model checkpoint before shutdown, and set :attr:`saved` on success.

        Raises:
            AbandonedWriteError: A disk does not take it, and waiting cannot help or is no longer allowed.
        """
        if self.saved or not self.initial_model.complete:
            return
        self._updates.cancel_unstarted()
        self._wait(lambda: not self._updates.is_merging or (Write.JOURNAL in self.writes and self._tape.gives_up()))
        if self._updates.is_merging:  # The parameters in memory contain a merge that no learner has seen.
            raise self.writes.abandon()
        if (remote := self.checkpointer.collect()) is None:
            return
        if self.view.phase is RunPhase.SAVING:
            self.best_upload.verify()
            self.state.reset_to_published()
            for member in self.view.members.connected():
                self.ledger.account(member.learner_id).record_end(member.standing)
            self.ledger.end()
            if num_epochs := self.rounds.end_after_epoch():
                self.data.end_after(num_epochs)
            self.shared_progress.end(self.checkpointer.latest_step())
            self.shared_progress.tell_latecomers()
            has_chosen_to_stop = self.has_stopped_early and any(one.score.metric for one in self.catalog.offers)
            if not has_chosen_to_stop:
                self.data.warn_if_unread()
        scale = self.catalog.scale
        if self.shared_progress.measure.num_recipe_steps:
            scale = scale.ending(self._merged_step, self.step)
        self.overlap.measure()
        self._auxiliary.finish()
        self.score_reports.poll()
        self.checkpointer.write_complete(remote, scale)
        self.score_reports.poll()
        warn_if_unrepaired(self.view, self._directory, self._tape)  # after old checkpoints are deleted
        self.saved = True

    def _wait(self, is_done: Callable[[], bool]) -> None:
        """Block until ``is_done`` returns True. Merges in progress are committed, but no new ones are started."""

        def check() -> bool:
            self._take_reports()
            return is_done()

        self._pump.wait(check)

    def close(self) -> None:
        """Stop background work and free the merge buffers. Idempotent."""
        if self._base_fetch is not None:
            self._base_fetch.close()
        self._updates.owner.close()
        self._shards.close()
