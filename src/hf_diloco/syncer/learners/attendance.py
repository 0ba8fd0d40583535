"""Adds admitted learners to the parts of a run, and removes those that leave or are evicted."""

import logging
from collections.abc import Callable
from dataclasses import replace

from hf_diloco import timebase as time
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.link_meter import stamped
from hf_diloco.protocol.sites import SiteSteps, is_site
from hf_diloco.protocol.syncer.ending.stages import MERGING, RunPhase
from hf_diloco.storage import events
from hf_diloco.storage.migrations.frozen_digests import digest_to_check
from hf_diloco.syncer.history.saved_work import decide_on_checkpoint
from hf_diloco.syncer.learners.admission import Admission
from hf_diloco.syncer.learners.evictions import eviction_notice
from hf_diloco.syncer.run_state import RunState

logger = logging.getLogger(__name__)


class Attendance:
    """Follows the connections of the learners. ``handle`` passes a message to the protocol and executes its actions."""

    def __init__(self, run: RunState, handle: Callable[[int, ms.Message], None]) -> None:
        self._run = run
        self._handle = handle
        self.preemptions: dict[int, str] = {}  # the reasons that learners have announced on their current connection

    def join(self, learner_id: int, hello: ms.Hello, admission: Admission) -> None:
        """Add a learner to the run after it has passed the compatibility checks."""
        run = self._run
        if run.divergence.refusal is not None:
            run.links.send([learner_id], run.divergence.refusal)
            return
        run.evictions.read()
        if learner_id in run.evictions.reasons:
            self._refuse_evicted(learner_id)
            return
        account = run.ledger.account(learner_id)
        num_records = run.data.num_records(learner_id)
        decision = decide_on_checkpoint(hello, account, run.view, run.ancestry, run.state.merged, num_records)
        hello = replace(hello, saved_work=decision.saved, data=admission.data or hello.data)
        run.run_spec.complete_from(hello)
        if decision.saved and decision.accounted:
            hello = replace(hello, incarnation=decision.saved.incarnation)
            logger.info("[syncer] Learner %d brings unmerged steps from its checkpoint.", learner_id)
        is_new_process = account.has_ended or not hello.global_step
        continues_own_data = account.num_planned_steps > 0 and hello.resumed_at > 0  # A site then misses nothing.
        if is_new_process and not continues_own_data and run.view.phase is RunPhase.TRAINING:
            account.skip_to(run.outer_step, run.run_spec.config.sync_every)
        is_extended = run.view.phase is RunPhase.TRAINING and run.run_spec.extend(learner_id, hello)
        site = self._plan_site(learner_id, hello)
        own_step = max(min(account.own_step, run.outer_step), 0) if site else None
        tokens_lost = account.begin(hello)
        if run.view.phase is RunPhase.FINISHED:
            account.serve_latecomer()
        lost = f" Its previous process lost at least {tokens_lost:,} unmerged tokens." if tokens_lost else ""
        logger.info("[syncer · step %d] Learner %d connected from %s.%s", run.step, learner_id, hello.host, lost)
        run.tape.record(
            events.Join(
                learner_id=learner_id,
                incarnation=hello.incarnation,
                host=hello.host,
                tokens_lost=tokens_lost,
                predecessor=run.view.members.predecessor_of(learner_id),
                held=hello.arrivals,
                roundings=hello.roundings if any(hello.roundings) else (),
                saved_tokens={decision.saved.incarnation: decision.saved.trained.tokens} if decision.saved else {},
                site=site,
                own_step=own_step,
            )
        )
        is_own = run.ancestry.knows(hello.run_key)
        plan = run.data.join(learner_id, hello, has_started=run.view.started, is_own=is_own)
        others = []  # These must hear of a new length.
        self.preemptions.pop(learner_id, None)
        run.evaluations.forget(learner_id)
        if is_extended:
            logger.info("[syncer · step %d] Extended the run to %d steps.", run.step, hello.total_steps)
            others = [one.learner_id for one in run.view.members.connected() if one.learner_id != learner_id]
        run.auxiliary.join(learner_id, hello)
        run.score_reports.join(learner_id, hello)
        run_key = run.run_key
        run.shared_progress.begin_stage(learner_id, hello, run_key)
        welcome = run.run_spec.welcome(run.view.incarnation, run.outer_step, plan)
        welcome = replace(welcome, run_key=run_key, ancestry=run.ancestry, has_peers=self._has_peers(learner_id))
        digest = digest_to_check(run.run_spec.hello.constants_digest)
        welcome = replace(welcome, digest_to_check=digest, shares_auxiliary=not digest)
        welcome = replace(welcome, unfrozen_names=run.shared_progress.unfrozen_names)
        run.links.send([learner_id], stamped(replace(welcome, own_step=own_step), 0, time.monotonic()))
        if others:
            run.links.send(others, stamped(welcome, 0, time.monotonic()))
        if decision.accounted or decision.warning:
            run.links.send([learner_id], ms.CheckpointAhead(accounted=decision.accounted))
        if decision.warning:
            run.tape.warn(decision.warning, [learner_id])
            run.links.send([learner_id], ms.Notice(text=decision.warning))
        run.shared_progress.join(learner_id, hello, admission, run_key)
        run.shards.open_session(learner_id)
        self._handle(learner_id, run.shared_progress.on_run_clock(learner_id, hello))

    def _plan_site(self, learner_id: int, hello: ms.Hello) -> SiteSteps | None:
        run = self._run
        spec = run.run_spec
        if run.view.phase is not RunPhase.TRAINING or not is_site(hello, spec.length, spec.config):
            return None
        continues = bool(hello.resumed_at) or run.view.members.predecessor_of(learner_id) is not None
        num_steps, first_step = min(hello.total_steps or 0, spec.last_step), spec.hello.resumed_at
        outer_step = max(run.outer_step, first_step)
        return run.ledger.account(learner_id).plan_site(num_steps, outer_step, first_step, continues=continues)

    def _has_peers(self, learner_id: int) -> bool:
        """Return whether another learner is connected, or whether several have ever shared a merge."""
        run = self._run
        workload = run.ledger.workload
        has_shared_merge = workload is not None and workload.max_participants > 1
        return has_shared_merge or any(one.learner_id != learner_id for one in run.view.members.connected())

    def disconnect(self, learner_id: int, reason: str) -> None:
        """Record that a learner's connection has ended, unless the learner has already said goodbye."""
        run = self._run
        run.score_reports.disconnect(learner_id, was_uploading=run.best_upload.is_from(learner_id))
        run.amendments.forget(learner_id)
        run.best_upload.forget(learner_id)
        if run.is_connected(learner_id):
            preemption = self.preemptions.get(learner_id)
            goodbye = ms.Goodbye(reason=preemption or reason, for_good=False, preempted=preemption is not None)
            self.remove(learner_id, goodbye)

    def remove(self, learner_id: int, goodbye: ms.Goodbye) -> None:
        """Take a learner out of the protocol."""
        run = self._run
        account = run.ledger.account(learner_id)
        if run.view.phase in MERGING:
            account.record_end(run.view.members[learner_id].standing, goodbye)
        if goodbye.for_good:
            run.updates.detector.forget(learner_id)
        how = "left" if goodbye.for_good else "disconnected"
        logger.info("[syncer · step %d] Learner %d %s: %s", run.step, learner_id, how, goodbye.reason)
        run.tape.record(
            events.Leave(
                learner_id=learner_id,
                reason=goodbye.reason,
                for_good=goodbye.for_good,
                preempted=goodbye.preempted,
                evicted=goodbye.is_eviction,
                tokens_trained=account.trained.get(account.incarnation, 0),
            )
        )
        run.evaluations.forget(learner_id)
        run.auxiliary.leave(learner_id, is_final=account.has_ended)
        run.shared_progress.forget(learner_id)
        run.shards.close_session(learner_id)
        run.count_work()
        self._handle(learner_id, goodbye)
        waits_for = run.view.waits_for(time.monotonic())
        if waits_for and run.view.started:
            logger.warning(
                "[syncer · step %d] Waiting for %d learners (min_quorum); %d are ready.",
                run.step,
                waits_for["learners_needed"],
                waits_for["learners_here"],
            )

    def evict(self, learner_id: int) -> None:
        """Remove a learner that is listed in the evictions, unless it is gone."""
        run = self._run
        if goodbye := run.rounds.eviction(learner_id, run.evictions.reasons[learner_id]):
            self._refuse_evicted(learner_id)
            run.ledger.account(learner_id).has_ended = True
            self.remove(learner_id, goodbye)

    def _refuse_evicted(self, learner_id: int) -> None:
        run = self._run
        notice = eviction_notice(learner_id, run.evictions.reasons[learner_id], run.directory.path)
        run.tape.warn(notice, [learner_id])
        run.links.send([learner_id], ms.Refused(reason=notice, is_evicted=True))

    def refuse_all(self, refusal: ms.Refused) -> None:
        """Disconnect the learners of a run that has diverged."""
        run = self._run
        if learner_ids := [member.learner_id for member in run.view.members.connected()]:
            run.tape.warn(refusal.reason, learner_ids)
            run.links.send(learner_ids, refusal)
        for learner_id in learner_ids:
            self.disconnect(learner_id, "the training diverges")
