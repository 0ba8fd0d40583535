"""Coordinates a run by passing the learners' messages and the passage of time to its parts."""

import contextlib
import logging
import math

from torch import Tensor

from hf_diloco import timebase as time
from hf_diloco.errors import MessageError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.protocol.link_meter import stamped
from hf_diloco.storage import events
from hf_diloco.storage.journal import Journal
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import SavedRun
from hf_diloco.syncer.actions import ActionRunner
from hf_diloco.syncer.learners.admission import Admission
from hf_diloco.syncer.learners.attendance import Attendance
from hf_diloco.syncer.learners.base_model import BaseFetch
from hf_diloco.syncer.run_state import Host
from hf_diloco.syncer.shards.owner import POLL_SECONDS

logger = logging.getLogger(__name__)


class RunCoordinator(ActionRunner):
    """Drives the merge protocol of one training run. Must only be used from the event loop thread."""

    def __init__(
        self, run_spec: RunSpec, host: Host, saved: SavedRun | None = None, journal: Journal | None = None
    ) -> None:
        super().__init__(run_spec, host, saved, journal)
        self._attendance = Attendance(self, self._handle)
        self._base_fetch: BaseFetch | None = None

    @property
    def has_lost_first_learner(self) -> bool:
        """Whether the learner that defined a new run was refused, or left before it had sent the initial model."""
        return not self.initial_model.complete and not self.is_connected(self.supplier_id)

    def abandon(self) -> None:
        """Give up a run that has no initial model, and disconnect its learners so that they introduce themselves again.

        Another learner cannot send the model instead: the run's step and data position belong to the first one's.
        """
        first, step = self.supplier_id, self.run_spec.hello.resumed_at
        if step and first in self.view.members:
            self.tape.warn(
                f"Learner {first} disconnected before it had sent its model of step {step}. The run begins again with "
                "the model of the next learner that connects. If that is another one, you may want to start a new run."
            )
        reason = f"the run begins again, because learner {first} left without sending the model"
        waiting = [learner_id for learner_id in self.view.members if self.is_connected(learner_id)]
        for learner_id in waiting:
            self.links.drop(learner_id, reason)
        for learner_id in waiting:
            self.disconnect(learner_id, reason)
        self.close()

    def join(self, learner_id: int, hello: ms.Hello, admission: Admission) -> None:
        """Add a learner to the run after it has passed the compatibility checks."""
        self._attendance.join(learner_id, hello, admission)

    def disconnect(self, learner_id: int, reason: str) -> None:
        """Record that a learner's connection has ended."""
        self._attendance.disconnect(learner_id, reason)

    def take(self, learner_id: int, message: ms.Message, payload: Tensor | None) -> None:
        """Handle a message from an admitted learner. Raise ``MessageError`` if it is invalid."""
        self.score_reports.observe(learner_id, message)
        if not self.is_connected(learner_id):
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
                    self.links.send(list(answer.learner_ids), answer.message)
            case ms.DataReport():
                self._perform(self.rounds.review(learner_id, time.monotonic()))
                self._handle(learner_id, self.shared_progress.take_data_report(learner_id, message))
            case ms.Probe():
                if not message.is_result:
                    self.links.send([learner_id], stamped(message, message.num_bytes, time.monotonic()), payload)
                self._handle(learner_id, message)
            case ms.TrainedExamples():
                peers = self.data.unchecked_peers(learner_id, self.view.members)
                self.overlap.take(learner_id, message, peers, self.data.part_of(learner_id))
            case ms.Staying():
                self.auxiliary.leave(learner_id, is_final=True)
                self.evaluations.final.confirm(learner_id)
            case ms.EvaluationBegins() | ms.ScriptEvaluated():
                pass  # observed above
            case ms.Unfrozen():
                self.shared_progress.record_unfrozen(message)
            case ms.Evaluated():
                self.evaluations.end(learner_id, message, self.step)
            case ms.Update():
                if message.fragment_index not in self.state.remote:  # else it was routed before the run was resharded
                    self._on_update(self.updates.owner.receive(learner_id, message, payload))
            case ms.Applied():
                self._on_applied(learner_id, message)
            case ms.WasReset(at_step=at_step):
                self.tape.record(events.Reset(learner_id=learner_id, at_step=at_step))
            case ms.NeedFull(fragment_index=index):
                is_misfit = message.held is None and 0 <= index < len(self.view.current)
                if is_misfit and self.view.members[learner_id].fragments[index].version:
                    self.tape.record(events.Refusal(learner_id=learner_id, fragment_index=index, reason="misfit"))
                self._handle(learner_id, message)
            case ms.NeedAuxiliary() | ms.AuxiliaryChanged() | ms.AuxiliaryUpdate():
                self.auxiliary.take(learner_id, message, payload, self.data.dataset_of(learner_id))
            case ms.Leaving(reason=reason):
                logger.info("[syncer · step %d] Learner %d is leaving: %s", self.step, learner_id, reason)
                if message.preempted:
                    self._attendance.preemptions[learner_id] = reason
                self._handle(learner_id, message)
            case ms.Goodbye():
                self.ledger.account(learner_id).has_ended = True
                if message.will_amend:
                    self.amendments.expect(learner_id)
                self._attendance.remove(learner_id, message)
            case _:
                self._on_initial_model(learner_id, message, payload)

    def _on_progress(self, learner_id: int, message: ms.Progress) -> None:
        message = self.shared_progress.on_run_clock(learner_id, message)
        self._count_tokens(learner_id, message)
        self.count_work(learner_id)
        self._handle(learner_id, message)
        self._perform(self.shared_progress.review(learner_id, message))
        step = self.step
        # The last merges are numbered after the last step, and a checkpoint of them must keep its name too.
        outer_step = max(self.outer_step, self.merged_step)
        self.catalog.scale = self.catalog.scale.following(outer_step, step, self.shared_progress.recipe.growth)
        self.evaluations.request_if_due(step)

    def _on_initial_model(self, learner_id: int, message: ms.Message, payload: Tensor | None) -> None:
        if not self.initial_model.complete and learner_id != self.supplier_id:
            return  # it answers the request of a run that was abandoned, or a faster learner has taken over
        if isinstance(message, ms.OfferBase):
            if self._base_fetch is None and not self.initial_model.complete:
                self._base_fetch = BaseFetch(message, self.view.members[learner_id].upload_meter.seconds_per_byte)
        elif self.initial_model.take(message, payload, self.state):
            self.tape.record(events.Values(learner_id=learner_id, digests=self.state.digests))
            self.auxiliary.answer_all(supplier=learner_id)
            self._handle(learner_id, message)
            self.ledger.begin(self.outer_step)
            self.checkpointer.begin()  # training starts only when the run can be resumed

    def _poll_base_fetch(self) -> None:
        if self._base_fetch is None or not self._base_fetch.is_over or not self.is_connected(self.supplier_id):
            return
        self.initial_model.base, warning = self._base_fetch.result()
        self._base_fetch = None
        if warning:
            self.tape.warn(warning, [self.supplier_id])
            self.links.send([self.supplier_id], ms.Notice(text=warning))
        found = {name: tensor.num_values for name, tensor in self.initial_model.base.items()}
        self._send(self.rounds.request_initial_values(found, time.monotonic()))

    def _on_update(self, arrived: sm.UpdateArrived) -> None:
        try:
            dataset = self.data.mixture_of(arrived.learner_id)
            update, verdict = self.updates.classify(arrived, self.rounds.verdict, dataset)
            self.auxiliary.record_update(arrived, is_rejected=verdict is not None)
            if verdict is not None:
                self.divergence.record_verdict(arrived.learner_id, arrived.update, verdict)
                self.data.rejected(arrived.learner_id)
                self.count_work(arrived.learner_id)
                if not verdict.resets and self.updates.detector.is_on_probation(arrived.learner_id):
                    self.rounds.repeat_final_round(update.fragment_index)  # no later update would include these steps
            self._handle(arrived.learner_id, update)
        finally:
            self.updates.drop()
        if verdict is not None and verdict.action == "exclude":
            with contextlib.suppress(OSError):  # on a full disk, the eviction lasts until the syncer restarts
                self.evictions.add(arrived.learner_id, verdict.reason)
            self._attendance.evict(arrived.learner_id)
        if self.divergence.refusal is not None:
            self._attendance.refuse_all(self.divergence.refusal)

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
            self.tape.record(event)
        account.report(progress, self.view.members[learner_id].throughput.tokens_per_second)

    def _on_applied(self, learner_id: int, message: ms.Applied) -> None:
        if not 0 <= message.fragment_index < len(self.view.current):
            return
        self.tape.record(events.Applied.from_message(learner_id, message))
        self._handle(learner_id, message)

    def suspend(self, deadline: float) -> None:
        """Have all learners merge their steps and exit by ``deadline``, without ending the run."""
        self._perform(self.rounds.suspend(deadline, time.monotonic()))

    def tick(self) -> None:
        """Execute any protocol actions that are due, such as timeouts."""
        now = time.monotonic()
        self.count_work()
        actions = self.rounds.tick(now)
        for learner_id in self.view.hung:
            self.data.revoke(learner_id)
        self.evaluations.withdraw_if_stuck(self.view.hung, now)
        self._perform(actions)

    def poll(self) -> None:
        """Process pending shard reports. Call this after every event and at :meth:`wake_at`."""
        self._poll_base_fetch()
        self._take_reports()
        self.updates.start_merges()
        self._perform(())
        self.evaluations.final.begin_if_settled()
        if self.evictions.poll(time.monotonic()):
            for learner_id in self.evictions.reasons:
                self._attendance.evict(learner_id)
        while self._arrivals:
            arrived = self._arrivals.popleft()
            self.ledger.bytes_received += arrived.num_bytes
            try:
                self._on_update(arrived)
            except MessageError as error:
                if self.has_failed:
                    raise
                self.links.drop(arrived.learner_id, str(error))

    def wake_at(self, now: float) -> float:
        """Return the time at which :meth:`tick`, :meth:`poll` and :meth:`poll_checkpoints` should next be called."""
        soon = self.checkpointer.wake_at(now, may_begin=self._may_checkpoint())
        if self.updates.owner.is_busy:
            soon = now + POLL_SECONDS
        return min(soon, self.rounds.wake_at if self.rounds.wake_at is not None else math.inf)

    def close(self) -> None:
        """Stop background work and free the merge buffers. Idempotent."""
        if self._base_fetch is not None:
            self._base_fetch.close()
        self.updates.owner.close()
        self.shards.close()
