"""Syncer-side protocol state machine (Algorithm 2 of the paper).

``Rounds`` takes messages and returns actions. It does no I/O, never blocks and takes the time as an argument, so real
runs, simulations and tests use the same code. Its counterpart is ``protocol.learner.state.LearnerState``.

After an input, ``_next_actions`` recomputes all pending work from the current state, so that reordered or lost messages
cannot leave work undone. That visits every learner, so a *routine* message, which changes nobody's role in a run that
just trains, only recomputes the work that involves its sender. Every global step and merge still recomputes all.

Messages from unknown learners or about unknown fragments are ignored.
"""

import math
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.length import RunLength, WorkDone
from hf_diloco.protocol.messages import RoundId, Send, Version
from hf_diloco.protocol.pace import Pace
from hf_diloco.protocol.sites import is_site
from hf_diloco.protocol.syncer.damping.control import MergeMeasures
from hf_diloco.protocol.syncer.damping.damper import Damper
from hf_diloco.protocol.syncer.ending.awaited_sites import AwaitedSites
from hf_diloco.protocol.syncer.ending.deliveries import Deliveries
from hf_diloco.protocol.syncer.ending.delivery_times import DeliveryTimes
from hf_diloco.protocol.syncer.ending.departures import Departures
from hf_diloco.protocol.syncer.ending.possible_end import PossibleEnd
from hf_diloco.protocol.syncer.ending.stages import MERGING, Ending, RunPhase, SaveFinal
from hf_diloco.protocol.syncer.faults.detection import Verdict
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, LINKED, STARTED, Activity, Connection, Event
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.membership.roster import Recovered, RetireLearner, Roster
from hf_diloco.protocol.syncer.membership.standings import Standings
from hf_diloco.protocol.syncer.membership.start_gate import StartGate
from hf_diloco.protocol.syncer.membership.supplier import ReplaceSupplier, Supplier
from hf_diloco.protocol.syncer.merging.answers import Answers
from hf_diloco.protocol.syncer.merging.crashes import Crashes
from hf_diloco.protocol.syncer.merging.due_fragments import DueFragments
from hf_diloco.protocol.syncer.merging.open_rounds import (
    AcceptUpdate,
    DiscardRound,
    MergeRound,
    OpenRound,
    OpenRounds,
    RejectUpdate,
)
from hf_diloco.protocol.syncer.merging.rivals import Rivals
from hf_diloco.protocol.syncer.merging.shares import WorkShares
from hf_diloco.protocol.syncer.progress.workload import Workload
from hf_diloco.protocol.syncer.transfers.downloads import Downloads
from hf_diloco.protocol.syncer.transfers.flow import Flow
from hf_diloco.protocol.syncer.transfers.publisher import Publisher
from hf_diloco.protocol.syncer.transfers.traffic import Traffic
from hf_diloco.protocol.syncer.waits import Waits
from hf_diloco.protocol.syncer.warning import Warn
from hf_diloco.protocol.wait_reason import Wait, WaitReason

Action = (
    Send | AcceptUpdate | RejectUpdate | MergeRound | DiscardRound | SaveFinal | RetireLearner | ReplaceSupplier | Warn
)


class Rounds:
    """Schedules merge rounds and tracks each learner's fragment versions.

    Args:
        config: Run settings. ``num_fragments`` must be the number of fragments in the model's layout.
        incarnation: Sequence number of this syncer process, which is included in versions and round ids.
        recovered: State to resume from. Its versions are published again under ``incarnation``. If ``None``, the run
            is new and the first learner supplies the initial parameters.
        now: Current time in seconds. When resuming, all learners are considered disconnected as of this time.
        remote_fragments: Fragments owned by other shards. They are unreachable until :meth:`set_reachable` is called.
        num_epochs: The length of a run by epochs. See possible_end.py.
        rate_factor: The damping that a resumed run had reached. See damper.py.
        is_from_scratch: Whether a resumed run began with untrained weights.
    """

    def __init__(
        self,
        config: SyncerConfig,
        *,
        incarnation: int = 1,
        recovered: Recovered | None = None,
        now: float = 0.0,
        remote_fragments: Collection[int] = (),
        num_epochs: float | None = None,
        rate_factor: float = 1.0,
        is_from_scratch: bool = False,
    ) -> None:
        self._remote_fragments = remote_fragments
        self.config = config
        self.incarnation = incarnation
        self.members = Members(config)
        self.workload = Workload(self.members)
        held = recovered.held if recovered else [Version(incarnation, 0)] * config.num_fragments
        self.current = [Version(incarnation, version.outer_step) for version in held]
        self.outer_step = max(version.outer_step for version in held)  # the clock is never ahead of the values
        self._previous: list[Version | None] = list(held) if recovered else [None] * config.num_fragments
        self._roster = Roster(config, self.members, self.current)
        # Updates from before the restart that these versions do not include will never be merged.
        closed = [RoundId(incarnation, 0) if recovered else None] * config.num_fragments
        self._pace = Pace(config)
        self.traffic = Traffic(config, self.members)
        self._flow = Flow(config, self.members)
        self.shares = WorkShares(config, self.members, held, self.traffic.is_awaited)
        self._downloads = Downloads(config, self.members, self._flow, self.traffic, self.current, self._previous)
        # The fragments that no merge changes any more.
        self._final = set(range(config.num_fragments) if recovered and recovered.ended else ())
        self._repeated: set[int] = set()  # see `repeat_final_round`
        self._due = DueFragments(config)
        self._crashes = Crashes(config, self.members, self.outer_step)
        self.damper = Damper(config, self.members, self.outer_step, rate_factor, is_from_scratch=is_from_scratch)
        self._departures = Departures(self.members, self.traffic)
        sites = AwaitedSites(config, self.members, self.workload)
        self.open_rounds = OpenRounds(
            config,
            self.current,
            self._due,
            self.members,
            self._pace,
            self._flow,
            closed,
            self.shares,
            self.traffic,
            self._downloads,
            self._departures,
            sites,
        )
        self._answers = Answers(config, incarnation, self.open_rounds, self.current, self._previous)
        self._publisher = Publisher(
            self.members, self.current, self._downloads, self.open_rounds, self.shares, self._pace
        )
        phase = RunPhase.DRAINING if recovered and recovered.ended else RunPhase.TRAINING
        self._ending = Ending(config, self.members, phase, self.workload, sites)
        self.delivery_times = DeliveryTimes(config, self.members, self.traffic, self.workload)
        self.deliveries = Deliveries(self.members, self.traffic, self.workload, self.delivery_times)
        self._standings = Standings(
            config, self.members, self.traffic, self.delivery_times, self._ending, self.workload
        )
        self.possible_end = PossibleEnd(self.members, num_epochs)
        self._waits = Waits(
            config, self.members, self._ending, self.workload, self.deliveries, self.possible_end, sites
        )
        self.hangs = self._standings.hangs
        repaired_at = recovered.repaired_at if recovered else 0
        self.rivals = Rivals(self.current, self.shares, self.members, self.workload, repaired_at)
        self.has_values = recovered is not None
        if recovered:
            self._roster.recover(recovered, now)
        self.members.refresh(now)
        self.supplier = Supplier(self.members, self.traffic)
        self._start_gate = StartGate(config, self.members, is_open=bool(recovered and recovered.started))
        self._merged_at: deque[int] = deque(maxlen=len(self.current) + 1)  # outer steps of recent merges with a quorum
        self.waits: list[Wait] = []  # as of the last input
        # Whether no learner is leaving or out of work, and the run waits for nothing but training.
        self._just_trains = False
        self._ticked_at = now
        self.wake_at: float | None = None  # the next time at which to call `tick`
        self._actions: list[Action] = []

    # Inputs and queries

    def handle(self, learner_id: int, message: ms.Message, now: float) -> list[Action]:
        """Process one message from a learner.

        Args:
            learner_id: The sender.
            message: The message. Pass ``Hello`` only for an admitted learner, ``Goodbye(for_good=False)`` for a lost
                connection, and an ``Update`` with zero steps for a payload that must not be merged.
            now: Seconds on a monotonic clock.

        Returns:
            The actions to perform, in order.
        """
        if isinstance(message, ms.Hello):
            self._join(learner_id, message, now)
        elif (member := self.members.get(learner_id)) is not None:
            self._dispatch(member, message, now)
            is_report = isinstance(message, ms.Progress | ms.Alive) and member.connection in LINKED
            if not isinstance(message, ms.MayEnd) and self._is_routine(member, now):
                return self._routine_actions(member, now, is_report=is_report)
            return self._next_actions(now, reporter=member if is_report else None)
        return self._next_actions(now)

    def record_work(self, length: RunLength, done: WorkDone, last_step: int) -> None:
        """Record the run's length, its work and its expected last step. Call this before the input that changes one."""
        self.workload.record(length, done, last_step)

    def review(self, learner_id: int, now: float) -> Sequence[Action]:
        """Decide on the standing of a learner that has sent a data report, before that is answered and handled."""
        return self._review(self.members[learner_id], now)

    def _review(self, member: Member, now: float) -> Sequence[Action]:
        standing = member.standing
        actions = self._standings.review(member, now)
        if member.standing is not standing:
            self._just_trains = False
            self._refresh(now)
        return actions

    def instruct(self, learner_id: int, now: float, *, is_waiting: bool, has_step_left: bool) -> list[Action]:
        """Decide whether a learner that has just reported takes more steps. See :meth:`Deliveries.instruct`."""
        member = self.members[learner_id]
        activity = member.activity
        if stop := self.deliveries.instruct(member, now, is_waiting=is_waiting, has_step_left=has_step_left):
            return [stop]
        return [] if member.activity is activity else self._next_actions(now)

    def verdict(self, learner_id: int, update: ms.Update, found: Verdict | None) -> Verdict | None:
        """Decide on an update, given what the fault detector has ``found``. Call this before :meth:`handle`."""
        if found is not None:
            return self._departures.answer_rejection(learner_id, update.fragment_index, found)
        if (member := self.members.get(learner_id)) is None:
            return None
        return self.rivals.verdict(member, update, self.outer_step, self._num_steps_left)

    @property
    def _num_steps_left(self) -> int:
        """The steps until the model is saved. There are none if the run is stopped, or all learners are leaving."""
        are_leaving = all(member.connection is not Connection.CONNECTED for member in self.members.values())
        if self.phase is not RunPhase.TRAINING or self.members.suspended_until is not None or are_leaving:
            return 0
        return self.workload.steps_left(self.outer_step)

    def merged(self, round_id: RoundId, now: float, measures: MergeMeasures | None = None) -> list[Action]:
        """Record that a ``MergeRound`` is complete, and return the actions that publish it."""
        if (round := self.open_rounds.take_merged(round_id)) is not None:
            pace = self.traffic.step_seconds, self.traffic.min_interval
            self.damper.end_merge(round.fragment_index, measures or MergeMeasures(), *pace)
            self._take_version(round, now)
            self._actions += self.deliveries.stop_if_delivered(now)
        return self._next_actions(now)

    def saved(self, now: float, best_holder: int | None = None) -> list[Action]:
        """Record that the initial or final parameters are on disk, and return the next actions.

        ``best_holder`` is the learner whose script will load the run's best model. If it finishes, it uploads that.
        """
        self.has_values = True
        self._ending.saved(now, best_holder)
        return self._next_actions(now)

    def suspend(self, deadline: float, now: float) -> list[Action]:
        """Ask all learners, and those that connect later, to merge their steps by ``deadline`` and exit.

        A run that has begun its final merges finishes instead.
        """
        if self.phase is RunPhase.TRAINING:
            self.members.suspended_until = deadline
            self._send_suspend(self.members.connected(), now)
        return self._next_actions(now)

    def _send_suspend(self, members: Sequence[Member], now: float) -> None:
        if members and self.members.suspended_until is not None:
            message = ms.Suspend(seconds=self.members.suspended_until - now)
            self._actions.append(Send(tuple(member.learner_id for member in members), message))

    def eviction(self, learner_id: int, reason: str) -> ms.Goodbye | None:
        """Return the ``Goodbye`` to handle on behalf of an evicted learner, or ``None`` if it is already gone."""
        return self._roster.eviction(learner_id, reason, is_training=self.phase is RunPhase.TRAINING)

    def restore_final_step(self, outer_step: int) -> None:
        """Set the clock of a run that had ended to its last step, which may be later than its last merge."""
        self.outer_step = max(self.outer_step, outer_step)

    def request_initial_values(self, found: Mapping[str, int], now: float) -> Send:
        """Ask the supplier for the initial values, except for those that were ``found`` in the base model's files."""
        return self.supplier.request_rest(found, now)

    def answer_possible_end(self, learner_id: int, request: ms.MayEnd) -> list[Send]:
        """Return the answers to the learners that wait after an epoch. Call this after :meth:`handle`."""
        return self.possible_end.answer(learner_id, request, self.current, self.workload.share())

    def end_after_epoch(self) -> int | None:
        """Record that the run ends, and return its number of epochs if the scripts have ended it after one."""
        return self.possible_end.end(self.workload.share())

    def repeat_final_round(self, fragment_index: int) -> None:
        """If a fragment's final round is collecting updates, follow it with another. This works only once."""
        round = self.open_rounds.opened.get(fragment_index)
        if round is not None and round.final and round.collecting and fragment_index not in self._repeated:
            self._repeated.add(fragment_index)
            self._due[fragment_index] = round.outer_step

    def set_reachable(self, learner_id: int, fragment_indices: Sequence[int], is_up: bool, now: float) -> list[Action]:
        """Record that a learner connected to or disconnected from the shard that owns these fragments."""
        if (member := self.members.get(learner_id)) is not None:
            self._publisher.set_reachable(member, fragment_indices, is_up)
        return self._next_actions(now)

    def shard_lost(self, fragment_indices: Sequence[int], now: float) -> list[Action]:
        """Handle a shard failure by cancelling the rounds of its fragments. Learners keep their progress."""
        if self.phase in MERGING:
            self._final.difference_update(fragment_indices)
        for fragment_index in fragment_indices:
            self._actions += self.open_rounds.cancel(fragment_index)
        for member in self.members.values():
            self._publisher.set_reachable(member, fragment_indices, False)
            if member.to_merge:  # a leaving learner's answers may have been in the cancelled rounds
                member.to_merge.update(fragment_indices)
        return self._next_actions(now)

    def tick(self, now: float) -> list[Action]:
        """Return the actions that are due. Call this when ``wake_at`` is reached and no message is left to handle."""
        self._ticked_at = now
        self._actions += self._standings.check_hangs(now)
        return self._next_actions(now)

    @property
    def started(self) -> bool:
        """Whether training has started."""
        return self._start_gate.is_open

    @property
    def phase(self) -> RunPhase:
        """The current phase of the run."""
        return self._ending.phase

    @property
    def has_stopped_early(self) -> bool:
        """Whether the script of a learner has considered the training done."""
        return self._ending.has_stopped_early

    def present(self, now: float) -> list[Member]:
        """Return the learners that can take part in a round."""
        return [member for member in self.members.values() if member.present(now)]

    @property
    def effective_sync_every(self) -> float:
        """The measured merge interval in steps. It is below H early in a run and above H on a slow network."""
        steps = self._merged_at[-1] - self._merged_at[0] if self._merged_at else 0
        measured = steps * len(self.current) / max(len(self._merged_at) - 1, 1)
        if steps < self.config.sync_every:  # too few steps to tell that merges are behind, or they are catching up
            return max(self._due.interval, min(measured, self.config.sync_every))
        return measured

    def bytes_until(self, last_step: int) -> float:
        """Estimate the payload bytes of the merges up to ``last_step`` and of the final ones, in both directions."""
        # The measured interval also reflects limits that the link plan does not know, such as the syncer's CPU.
        min_interval = max(self.traffic.min_interval, self.effective_sync_every)
        num_intervals = self._due.num_intervals(min(self.outer_step, last_step), last_step, min_interval)
        return self.traffic.expected_bytes(max(last_step - self.outer_step, 0), num_intervals)

    def done(self, now: float) -> bool:
        """Return whether the final model is saved and every learner has received it, left or timed out."""
        return self.phase is RunPhase.FINISHED and not self._waits.at(now)

    # Message handlers

    def _dispatch(self, member: Member, message: ms.Message, now: float) -> None:
        self.traffic.record(member, message, now)
        match message:
            case ms.Update() | ms.Applied() | ms.NeedFull() if 0 <= message.fragment_index < len(self.current):
                self._dispatch_for_fragment(member, message, now)
            case ms.Supplied():
                self._on_supplied(message)
            case ms.Progress():
                self._on_progress(member, message, now)
            case ms.Probe() if member.steps and not member.upload_meter.is_probing:
                self._refresh(now)
                self._just_trains = False
                self.delivery_times.estimate_end(member, now)
            case ms.Alive():
                member.alive_at = now
            case ms.DataRequest():
                member.transition(Event.LACKS_DATA if message.is_waiting else Event.HAS_DATA)
                if message.is_waiting and not message.is_settled and not member.to_merge:
                    member.begin_delivery(now)  # the clock may not advance, so its merges would never fall due
            case ms.MayEnd() if member.can_help and not (message.is_settled or member.to_merge):
                member.begin_delivery(now)
            case ms.Leaving():
                member.transition(Event.ANNOUNCES_LEAVING)
                self._departures.announce(member, message.seconds, now)
            case ms.Goodbye():
                self._on_goodbye(member, message, now)

    def _dispatch_for_fragment(self, member: Member, message: ms.Update | ms.Applied | ms.NeedFull, now: float) -> None:
        match message:
            case ms.Update():
                self._actions += self._answers.take(member, message, self.phase, now)
            case ms.Applied():
                self._publisher.record_applied(member, message, now)
            case ms.NeedFull():
                self._publisher.record_need_full(member, message)
        self._publisher.review(member, message.fragment_index)

    def _join(self, learner_id: int, hello: ms.Hello, now: float) -> None:
        member = self._roster.admit(learner_id, hello, now)
        member.is_site = is_site(hello, self.workload.length, self.config)
        if hello.continues_checkpoint:
            self._ending.expects_checkpoints = True
        self._send_suspend([member], now)
        for fragment_index in range(len(self.current)):
            self._publisher.set_reachable(member, [fragment_index], fragment_index not in self._remote_fragments)
        self.supplier.introduce(learner_id, hello)
        self.damper.introduce(member, hello)
        self._standings.record_hello(member, now)
        self._crashes.record_hello(member)
        member.apply_lag_steps = hello.apply_lag_steps
        self._flow.set_model((shape for _, shape in hello.shapes), hello.size_factor)
        self.traffic.set_model((shape for _, shape in hello.shapes), hello.size_factor)
        self._due.adapt(len(self.members.connected()), hello.training, is_adapter=bool(hello.adapters))
        member.upload_meter.reconnect()
        member.download_seconds_per_byte = hello.download_seconds_per_byte
        member.to_merge.clear()  # a leaving learner repeats `Leaving` after reconnecting
        member.global_step = max(member.global_step, hello.global_step)
        if hello.global_step > 0:
            # The run started before the syncer restarted.
            self._start_gate.is_open = True
        if member.instruction in STARTED:
            self._start(member)

    def _on_goodbye(self, member: Member, message: ms.Goodbye, now: float) -> None:
        if member.connection in LINKED:
            member.absent_since = now
            member.absent_because = message.reason
            if not message.is_eviction:
                self._crashes.record_disconnect(member, self.outer_step)
            self._standings.record_goodbye(member, message, now)
            is_unannounced = member.connection is Connection.CONNECTED and not message.preempted
            if is_unannounced and self.traffic.model_seconds(member.download_seconds_per_byte):
                self._ending.record_lost_download(member, now)
        member.transition(Event.LEAVES if message.for_good else Event.DISCONNECTS)
        self._ending.record_goodbye(message, now)
        member.requests.clear()
        self.supplier.forget(member.learner_id)

    def _on_supplied(self, message: ms.Supplied) -> None:
        self.supplier.complete()
        if not self.has_values:  # the values only count once they are saved
            first = Version(self.incarnation, message.global_step)
            self.outer_step = max(self.outer_step, message.global_step)
            self._crashes.first_step = self.outer_step
            self.damper.is_from_scratch = message.is_untrained
            self.current[:] = [max(version, first) for version in self.current]

    def _on_progress(self, member: Member, message: ms.Progress, now: float) -> None:
        if member.connection not in LINKED:
            return
        member.global_step = max(member.global_step, message.global_step)
        member.steps_at_return = min(member.steps_at_return, message.steps)
        self.damper.record_obstacle(member, message.damping_obstacle)
        if message.step_seconds > 0:
            member.step_seconds = message.step_seconds
        if 0 <= message.copies_per_step <= len(self.current):
            member.copies_per_step = message.copies_per_step
        if message.steps > member.steps:
            member.steps = message.steps
            member.tokens = message.tokens
            member.throughput.record(message)
            member.transition(Event.STEPS)
            self.delivery_times.record_step(member, now)
            member.progressed_at = now
            if self.deliveries.is_due_after_last_step(member):
                member.begin_delivery(now)
        if message.finished:
            if member.activity is Activity.ACTIVE and self.deliveries.precedes_final_rounds(member):
                member.begin_delivery(now)  # so that it delivers while the others still train
            member.transition(Event.FINISHES)
            if message.is_early_stop:
                self._ending.record_early_stop(member, now)
            if not message.is_ahead:
                member.final_steps = message.steps

    # Derived actions

    def _next_actions(self, now: float, reporter: Member | None = None) -> list[Action]:
        self._retire(now)
        if not self.has_values:
            self._actions += self.supplier.request(now)
        self._open_start_gate(now)
        self._departures.advance(now)
        self._refresh(now)
        if reporter is not None:
            self._actions += self._review(reporter, now)
        self._advance_clock()
        self._finish(now)
        self._actions += map(self._adjusted, self.open_rounds.advance(self.phase, self.outer_step, now))
        if self.phase is RunPhase.DRAINING and not self._due and not self.open_rounds.opened:
            self._conclude(now)
        self._publish()
        self._actions += self._ending.release(self.current, now)
        if self.phase is not RunPhase.TRAINING:
            self.waits = self._waits.at(now)
        is_leaving = any(map(_is_leaving_or_delivering, self.members.connected()))
        is_ending = is_leaving or bool(self.members.resting) or self.has_stopped_early
        self._just_trains = not is_ending and [wait.reason for wait in self.waits] == [WaitReason.TRAINING]
        return self._take_actions(now)

    def _is_routine(self, sender: Member, now: float) -> bool:
        if sender.connection not in LINKED:
            return False
        is_unchanged = self._just_trains and self.has_values and now < (self.wake_at or math.inf)
        return is_unchanged and self.traffic.is_planned_for(self.outer_step) and self.members.follow(sender, now)

    def _routine_actions(self, sender: Member, now: float, *, is_report: bool) -> list[Action]:
        if is_report:
            self._actions += self._review(sender, now)
        pace_setter = self.members.pace_setter
        moves_clock = pace_setter is not None and pace_setter.global_step > self.outer_step
        has_changed = _is_leaving_or_delivering(sender) or not self.open_rounds.knows_link(sender)
        if moves_clock or has_changed or not self._just_trains:
            return self._next_actions(now)
        self._actions += map(self._adjusted, self.open_rounds.advance(self.phase, self.outer_step, now, sender))
        self._publish(sender)
        return self._take_actions(now)

    def _take_actions(self, now: float) -> list[Action]:
        self.wake_at = self._next_deadline(now)
        actions = self._actions
        self._actions = []
        return actions

    def _refresh(self, now: float) -> None:
        self.members.refresh(now)
        self.traffic.refresh(self.outer_step, self._due.wanted_interval)

    def _adjusted(self, action: Action) -> Action:
        if not isinstance(action, MergeRound):
            return action
        updates = self.open_rounds.opened[action.fragment_index].updates.values()
        num_learners = action.shares.num_learners if action.shares else len(updates)
        damping = self.damper.begin_merge(
            action.fragment_index, updates, self.outer_step, self._due.interval, num_learners
        )
        obstacle = None if damping else self.damper.obstacle
        merge = self.rivals.adjusted(action, updates, self._num_steps_left)
        return replace(merge, damping=damping, damping_obstacle=obstacle, repaired_at=self.rivals.repaired_at)

    def _conclude(self, now: float) -> None:
        """Round the fragments on which a learner lags, and then save the model."""
        for index in sorted(set(range(len(self.current))) - self._final):
            if len(self.open_rounds.opened) >= self.config.syncer_shards:  # each holds its difference in fp32
                return
            if self._downloads.needs_final_rounding(index):
                reachable = [member.fragments[index].reachable for member in self.members.connected()]
                if index not in self._remote_fragments or any(reachable):
                    self._actions.append(self.open_rounds.round_final(index, now))
                elif reachable:
                    return  # its shard is restarting
            self._final.add(index)
        if not self.open_rounds.opened:
            self._actions.append(self._ending.save())

    def _retire(self, now: float) -> None:
        for member in self._roster.retire(now, self.open_rounds.involve):
            self._standings.forget(member.learner_id)
            self._actions.append(RetireLearner(member.learner_id))

    def _take_version(self, round: OpenRound, now: float) -> None:
        fragment_index = round.fragment_index
        self._previous[fragment_index] = self.current[fragment_index]
        self.current[fragment_index] = Version(self.incarnation, round.outer_step)
        closed_at = now if round.closed_at is None else round.closed_at
        self._publisher.record_version(fragment_index, closed_at)
        self._departures.record_merge(closed_at, now)
        num_tokens = sum(update.tokens for update in round.updates.values())
        self.shares.num_tokens[fragment_index] += num_tokens
        for learner_id, update in round.updates.items():
            held = self.members[learner_id].fragments[fragment_index]
            held.merged_update = update.update_id
            held.merged_version = self.current[fragment_index]
            held.merged_steps = update.at_step
            held.num_tokens_merged = round.answered[learner_id].num_tokens + num_tokens
        if round.final and round.num_late:  # a late update lacks its learner's last steps
            self._due[fragment_index] = round.outer_step
        self._pace.round_seconds.add(now - round.opened_at)
        is_at_end = any(member.activity is Activity.FINISHED for member in self.members.values())
        if self.phase is RunPhase.TRAINING and not is_at_end:
            self._merged_at.append(self.outer_step)  # the outer step stops once a learner has finished

    def await_at_most(self, num_learners: int) -> None:
        """Start with fewer learners than expected, though not with fewer than a quorum. Takes effect in `tick`."""
        self._start_gate.await_at_most(num_learners)

    def _open_start_gate(self, now: float) -> None:
        ready = self._start_gate.advance(now)
        if self.phase is RunPhase.TRAINING:
            for member in ready:
                self._start(member)

    def _start(self, member: Member) -> None:
        member.transition(Event.START_SENT)
        self._actions.append(Send((member.learner_id,), ms.Start(outer_step=self.outer_step)))

    def waits_for(self, now: float) -> dict[str, float | None]:
        """Return the required and current learner counts if the run is waiting for learners, or an empty dict."""
        if self.started:
            if self.phase is not RunPhase.TRAINING or not self.members.lacks_quorum(now):
                return {}
            return {"learners_needed": self.members.quorum(), "learners_here": self.members.num_training(now)}
        return self._start_gate.waits_for(now)

    def _advance_clock(self) -> None:
        pace_setter = self.members.pace_setter
        if len(self.members.present) < self.members.quorum():
            self._merged_at.clear()  # merges are delayed by missing learners, not by the network
        if pace_setter is None or self.phase is not RunPhase.TRAINING:
            return
        if pace_setter.global_step > self.outer_step:
            self._due.max_interval = self._crashes.max_interval(self.outer_step)
        min_interval = max(self.traffic.min_interval, self.damper.min_interval)
        self._due.advance(self.outer_step, pace_setter.global_step, min_interval)
        self.outer_step = max(self.outer_step, pace_setter.global_step)
        self.workload.record_step(self.outer_step)
        delivering = [one for one in self.members.present if one.to_merge and self.traffic.is_awaited(one)]
        self._due.expedite(delivering, self.open_rounds.opened, self.outer_step)

    @property
    def _may_drain(self) -> bool:
        return not self.waits and self.phase is RunPhase.TRAINING and self.members.suspended_until is None

    def _finish(self, now: float) -> None:
        if self.members.suspended_until is None:
            self._actions += self._ending.stop_stragglers(now)
        if self.phase is RunPhase.TRAINING:
            self.waits = self._waits.at(now, None if self.started else self._start_gate.opens_by)
            goes_on = any(wait.reason in (WaitReason.TRAINING, WaitReason.RESTART) for wait in self.waits)
            if self.has_stopped_early and goes_on:
                self._actions += self._ending.release_early(now)
        # If the syncer has stalled, as on a full disk, a learner only seems silent, and its reports are still queued.
        # A wait therefore expires only in a tick, which comes after them.
        if self._may_drain and not self._waits.at(self._ticked_at):
            self._ending.drain()
            # With a quorum above 1, the clock has followed a slower learner than the one that finished the run.
            finished_steps = [member.global_step for member in self.members.values() if member.activity in FINISHED]
            self.outer_step = max([self.outer_step, *finished_steps]) + 1
            self._due.all_at(self.outer_step)

    def _publish(self, only_to: Member | None = None) -> None:
        if self.has_values:
            self._actions += self._publisher.publish(self._final, only_to)

    def _next_deadline(self, now: float) -> float | None:
        if self._may_drain:
            return math.nextafter(now, math.inf)
        deadlines = [wait.until for wait in self.waits] + self.members.deadlines() + self._departures.deadlines()
        if self.phase is RunPhase.TRAINING and self._ending.finish_at is not None:
            deadlines.append(self._ending.finish_at)
        return min((deadline for deadline in deadlines if now < deadline < math.inf), default=None)


def _is_leaving_or_delivering(member: Member) -> bool:
    return member.connection is Connection.LEAVING or (member.can_help and bool(member.to_merge))
