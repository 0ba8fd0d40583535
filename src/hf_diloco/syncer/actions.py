"""Executes the actions of the ``Rounds`` state machine, commits merges, and writes the checkpoints that are due."""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace

from hf_diloco import timebase as time
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.protocol.link_meter import stamped
from hf_diloco.protocol.syncer.damping.control import MergeMeasures
from hf_diloco.protocol.syncer.ending.stages import MERGING, SaveFinal
from hf_diloco.protocol.syncer.membership.roster import RetireLearner
from hf_diloco.protocol.syncer.membership.supplier import ReplaceSupplier
from hf_diloco.protocol.syncer.merging.open_rounds import AcceptUpdate, DiscardRound, MergeRound, RejectUpdate
from hf_diloco.protocol.syncer.rounds import Action
from hf_diloco.protocol.syncer.warning import Warn
from hf_diloco.storage import events
from hf_diloco.storage.journal import Journal
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import SavedRun
from hf_diloco.storage.saver import Saver
from hf_diloco.syncer.history.checkpointing import Checkpointer
from hf_diloco.syncer.history.last_checkpoint import save_last
from hf_diloco.syncer.history.pending_writes import Write
from hf_diloco.syncer.history.rebuilding import rebuild_evaluated
from hf_diloco.syncer.run_state import Host, RunState
from hf_diloco.syncer.shards.remote import Reachable, ShardLost


class ActionRunner(RunState):
    """A run that carries out what its protocol decides. Must only be used from the event loop thread."""

    def __init__(
        self, run_spec: RunSpec, host: Host, saved: SavedRun | None = None, journal: Journal | None = None
    ) -> None:
        super().__init__(run_spec, host, saved, journal)
        self.saved = False
        self.has_failed = False  # An action has raised, so the protocol would wait for its result forever.
        self._actions: deque[Action] = deque()
        self._arrivals: deque[sm.UpdateArrived] = deque()  # They outlast a wait for the shards.
        earlier = saved.checkpoint.path if saved is not None else None
        saver = Saver(
            host.directory, run_spec, self.state, self.initial_model, self.journal, rebuild_evaluated, earlier
        )
        self.checkpointer = Checkpointer(
            saver,
            self.shards,
            self.state,
            host.tape,
            self.facts,
            host.mirror,
            spikes=self.health.spikes,
            catalog=self.catalog,
            pending=self.writes,
            wait=self._wait,
        )
        if saved is not None:
            saver.due_at = time.monotonic()

    def _handle(self, learner_id: int, message: ms.Message) -> None:
        self._perform(self.rounds.handle(learner_id, message, time.monotonic()))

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
                    self.tape.warn(action.text, [action.learner_id])
                case AcceptUpdate():
                    self.updates.accept(action)
                case RejectUpdate():
                    self.ledger.account(action.learner_id).reject(action.reason, time.monotonic())
                    self.tape.record(events.Late(learner_id=action.learner_id, reason=action.reason))
                case MergeRound():
                    self._on_committed(self.updates.merge(action))
                case DiscardRound():
                    self.updates.discard(action.round)
                case ReplaceSupplier():
                    self.supplier_id = action.new_id
                    reason = f"learner {action.new_id} has the same weights and uploads them faster"
                    self.links.drop(action.old_id, reason)  # which empties its queue
                case RetireLearner():
                    self.ledger.retire(action.learner_id)
                    self.data.retire(action.learner_id)
                    self.auxiliary.retire(action.learner_id)
                    self.count_work()
                    self.updates.detector.forget(action.learner_id)
                case SaveFinal():
                    self.wait_report.update(time.monotonic())
                    self.updates.drop()  # now, because a shard that restarts during the save forgets the update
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
        if isinstance(message, ms.Stop):
            self.shared_progress.announce_last_epoch(*action.learner_ids)
        if isinstance(message, ms.Start):
            self.tape.record(events.Begin(learner_ids=list(action.learner_ids), outer_step=message.outer_step))
        if isinstance(message, ms.Publication):
            message = replace(message, num_participants=len(self.ledger.last_participants))
            if message.catch_up is not None and message.base is None and message.catch_up.digest:
                learner_id, digest = message.catch_up.learner_id, message.catch_up.digest
                self.tape.record(
                    events.Loaded(learner_id=learner_id, fragment_index=message.fragment_index, digest=digest)
                )
            if message.fragment_index in self.state.remote:
                self.shards.publish(action.learner_ids, replace(message, stamp=ms.Stamp(time.monotonic(), 0)))
                return
            message, payload = self.state.fill(message)
            self.ledger.bytes_sent += len(action.learner_ids) * payload.numel()
        message = stamped(message, 0 if payload is None else payload.numel(), time.monotonic())
        self.links.send(list(action.learner_ids), message, payload)

    def _take_reports(self) -> None:
        """Commit finished merges, and queue the resulting actions and the updates that other shards received."""
        self._on_committed(self.updates.poll())
        while self.shards.reports:
            match report := self.shards.reports.popleft():
                case sm.UpdateArrived():
                    self._arrivals.append(report)
                case sm.Merged():
                    self._on_committed([self.updates.commit(report)])
                case sm.Published():
                    self.ledger.bytes_sent += report.num_bytes
                case Reachable():
                    self._actions.extend(self.rounds.set_reachable(*report, time.monotonic()))
                case ShardLost():
                    lost = report.fragment_indices
                    self._arrivals = deque(one for one in self._arrivals if one.update.fragment_index not in lost)
                    self.updates.abandon(lost)
                    self._actions.extend(self.rounds.shard_lost(lost, time.monotonic()))
        self.writes.update(Write.JOURNAL, self.updates.owner.journal_error or self.shards.journal_error)

    def _on_committed(self, merges: Iterable[events.Round]) -> None:
        for merge in merges:
            self.data.record_merge(merge)
            self.divergence.record_merge(merge)
            self.ledger.formats.add(merge)
            self.ledger.damping.add(merge)
            self.count_work()
            if merge.participants:
                self.health.record_merge(
                    merge, self.view.members, time.monotonic(), self.view.is_awaited, self.data.mixture_of
                )
            measures = MergeMeasures(merge.update_size, merge.merge_seconds, merge.update_seconds)
            self._actions.extend(self.rounds.merged(merge.round, time.monotonic(), measures))

    def _wait(self, is_done: Callable[[], bool]) -> None:
        """Block until ``is_done`` returns True. Merges in progress are committed, but no new ones are started."""

        def check() -> bool:
            self._take_reports()
            return is_done()

        self._pump.wait(check)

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
            self.tape.warn(str(error))
            return
        if has_completed and not self.rounds.has_values:
            self.shards.begin(self.run_spec, self.state)
            self._perform(self.rounds.saved(now))
        if self._may_checkpoint():
            self.checkpointer.begin_if_due(now)

    def save(self, *, resumes: bool = False) -> None:
        """Write a full-model checkpoint before shutdown, and set :attr:`saved` on success.

        Pass ``resumes`` if the run continues from it at once.

        Raises:
            AbandonedWriteError: A disk does not take it, and waiting cannot help or is no longer allowed.
        """
        if self.saved or not self.initial_model.complete:
            return
        self.saved = save_last(self, self.checkpointer, self._wait, resumes=resumes)
