"""Learner-side protocol state machine, the counterpart of :class:`~hf_diloco.protocol.syncer.rounds.Rounds`.

``LearnerState`` does no I/O and never blocks. :class:`~hf_diloco.learner.exchange.Exchange` drives it as follows:

- To apply a global update, it decodes the ``Arrival`` from ``handle``, calls ``decoded``, and runs the operation
  returned by ``plan``.
- To compare the model with a checksum from the syncer, it runs the read from ``plan``, checks the ``Arrival`` from
  ``record_executed``, and passes the result to ``compared``.
- To send a local update, it runs the read from ``plan``, encodes the ``PendingUpdate`` from ``record_executed``, and
  passes the payload to ``encoded``.
- To finish or leave, it polls :class:`~hf_diloco.protocol.learner.departure.Departure`, which advances ``leaving``.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from enum import Flag, auto
from typing import Any

from hf_diloco.core.fragments import Additions
from hf_diloco.errors import LearnerRefusedError, MessageError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.learner import life_cycle
from hf_diloco.protocol.learner.auxiliary_budget import AuxiliaryBudget
from hf_diloco.protocol.learner.auxiliary_fetch import AuxiliaryFetch
from hf_diloco.protocol.learner.auxiliary_outbox import AuxiliaryOutbox, AuxiliarySnapshot
from hf_diloco.protocol.learner.copy_budget import CopyBudget
from hf_diloco.protocol.learner.counters import Counters, StepRate
from hf_diloco.protocol.learner.life_cycle import AFTER_LOOP, Leaving, LeavingEvent, Stage, StageEvent
from hf_diloco.protocol.learner.link_state import LinkState
from hf_diloco.protocol.learner.local_fragment import AppliedVersion, Arrival, LocalFragment, PendingUpdate, SentUpdate
from hf_diloco.protocol.learner.operations import Operation, OperationKind, plan_arrival
from hf_diloco.protocol.learner.phases import PhaseTimer
from hf_diloco.protocol.link_meter import stamped
from hf_diloco.protocol.pace import Clock
from hf_diloco.protocol.saved_work import SavedWork, SentWork
from hf_diloco.protocol.schedule import Schedule, StepSpec
from hf_diloco.protocol.transitions import next_state


class _Reset(Flag):
    """The state of a reset to the global parameters."""

    NONE = 0
    WANTED = auto()  # `plan` waits for the run's auxiliary state, and until no arrival is being decoded
    PLANNED = auto()  # `plan` returns nothing else until the reset is executed


# Work for the driver: send a message, an update or a snapshot, decode, encode, or acknowledge a version.
Action = ms.Message | SentUpdate | AuxiliarySnapshot | Arrival | PendingUpdate | AppliedVersion


class LearnerState:
    """Tracks a learner's synchronization state and plans the operations to run between training steps.

    The state may be read from any thread, but methods that modify it must not be called concurrently.

    Args:
        learner_id: Id of this learner.
        hello: Template for the first message of each connection. The global step and versions are filled in.
        clock: The learner's global step counter.
        is_on_accelerator: Whether copies of the model's fragments are limited by a ``CopyBudget``.
    """

    def __init__(self, learner_id: int, hello: ms.Hello, clock: Clock, *, is_on_accelerator: bool = False) -> None:
        self._learner_id = learner_id
        self._hello = hello
        self._is_on_accelerator = is_on_accelerator
        self._copy_budget: CopyBudget | None = None
        self.clock = clock
        self.fragments: list[LocalFragment] = []
        self.link = LinkState()
        self.counters = Counters()
        self.phases = PhaseTimer()
        # The auxiliary state
        self.fetch = AuxiliaryFetch()
        self.outbox = AuxiliaryOutbox()
        self._auxiliary_budget = AuxiliaryBudget()
        # The life cycle
        self.welcome: ms.Welcome | None = None
        self.started_at: int | None = None  # outer step at the start of training or at the last reconnection
        self.stage = Stage.JOINING
        self.leaving = Leaving.NOT_BEGUN
        self.fatal: Exception | None = None  # the error that has ended the exchange with the syncer
        self.uploads = False
        self.is_early_stop = False  # The script has ended the training before the run did.
        self.is_released_early = False  # The syncer has let it go without the final model.
        self.has_trained = False
        self.has_new_optimizer = False
        self.found_summary_inflated = False
        self.is_checkpoint_ahead = False
        self.continued: SavedWork | None = None  # of the process that this one continues
        self.suspended_until: float | None = None  # when a syncer that is being stopped ends its merges
        # The syncer's requests for the next step boundary
        self._priority_operations: dict[OperationKind, Operation] = {}  # operations that precede all others, in order
        self._reset = _Reset.NONE
        self._next_schedule: ms.SetSchedule | None = None
        # The global step to which the clock must advance after a pause or a cut link. Every later schedule repeats it,
        # because a replay applies only the last schedule of each step, and would otherwise miss the advance.
        self._min_global_step = 0.0
        self.values_request = ms.SendValues()
        self.additions: Additions = ()  # of the run's layout
        self.must_evaluate = False
        self.best_score: float | None = None  # of the run's previous evaluations
        self._pause_at_step: int | None = None  # in a replay, the inner step to pause at

    # Queries

    @property
    def _incarnation(self) -> str:
        return (self.continued or self._hello).incarnation

    @property
    def has_begun(self) -> bool:
        """Whether the learner has received every fragment and the auxiliary state, and may start training."""
        is_healed = bool(self.fragments) and all(fragment.version is not None for fragment in self.fragments)
        has_values = is_healed and self.fetch.is_complete
        return has_values and self.stage is not Stage.JOINING and not self._priority_operations

    @property
    def _holds_global_parameters(self) -> bool:
        return any(fragment.applied.version.incarnation for fragment in self.fragments)

    @property
    def _interval_steps(self) -> int:
        """The number of steps between two of this learner's updates of a fragment."""
        assert self.welcome is not None
        return max(self.welcome.sync_every, self.link.interval_steps)

    @property
    def _damping_obstacle(self) -> DampingObstacle | None:
        return self._hello.damping_obstacle or self.counters.rate.damping_obstacle

    @property
    def schedule(self) -> Schedule:
        """The schedule that was applied last."""
        return self._hello.schedule[0] if self._hello.schedule else Schedule()

    @property
    def steps_left(self) -> int:
        """The steps that the run is expected to have left for this learner, and at least one."""
        num_steps = self.clock.total_steps - self.clock.counted_step
        schedule, at_step = self._hello.schedule or (Schedule(), 0)
        if self.welcome is not None and self.welcome.recipe_steps and schedule.progress_per_step:
            share_left = 1 - schedule.after(self.counters.steps - at_step).progress
            num_steps = math.ceil(share_left / schedule.progress_per_step)
        return max(num_steps, 1)

    @property
    def step_spec(self) -> StepSpec:
        """The script's optimizer step, as far as it has been observed."""
        return self._hello.step

    @property
    def has_final_values(self) -> bool:
        """Whether the learner is released, and all global updates that it needs have been applied or scheduled."""
        has_all = self.is_released_early or all(fragment.arrival is None for fragment in self.fragments)
        return self.stage is Stage.RELEASED and has_all

    @property
    def has_work(self) -> bool:
        """Whether an operation is pending for the next step boundary."""
        if self._priority_operations or self._next_schedule is not None:
            return True
        if _Reset.WANTED in self._reset:
            return self.fetch.is_complete
        return any(fragment.has_arrived or fragment.has_offer or fragment.can_answer for fragment in self.fragments)

    @property
    def num_cuts(self) -> int:
        """The number of local updates that are planned but not yet encoded."""
        return sum(fragment.cut is not None for fragment in self.fragments)

    @property
    def halts(self) -> bool:
        """Whether the learner has reached the step at which it must pause during a replay."""
        return self._pause_at_step is not None and self.counters.steps >= self._pause_at_step

    def num_free_copies(self, *, has_lag: bool) -> int | None:
        """Return how many reads may be planned now, if there is a limit. With ``has_lag``, they run a step later."""
        if self._copy_budget is None:
            return None
        per_step = self._copy_budget.max_copies
        return max(min(per_step, (1 + has_lag) * per_step - self.num_cuts), 0)

    def unmerged_steps(self) -> int:
        """Return the largest number of unmerged steps in any fragment."""
        return max((self.counters.steps - fragment.accounted_steps for fragment in self.fragments), default=0)

    def seconds_without_syncer(self, now: float) -> float:
        """Return how long the learner has waited for the syncer. The time in which it kept training does not count."""
        return 0.0 if self.link.is_up else now - max(self.link.down_since, self.phases.stepped_at or 0.0)

    def metrics(self) -> dict[str, float]:
        """Return the metrics of :meth:`Counters.metrics`."""
        return self.counters.metrics(self.fragments, self.welcome.total_steps if self.welcome else 0)

    def report(self) -> ms.Progress:
        """Return a progress message for the syncer."""
        report = self.counters.report(self.clock.global_step, finished=self.stage in AFTER_LOOP)
        num_fragments = max(len(self.fragments), 1)
        tokens = sum(fragment.accounted_tokens for fragment in self.fragments) // num_fragments
        examples = sum(fragment.accounted_examples for fragment in self.fragments) // num_fragments
        copies_per_step = self._copy_budget.copies_per_step(report.step_seconds) if self._copy_budget else 0.0
        return replace(
            report,
            is_early_stop=self.is_early_stop,
            tokens_accounted=tokens,
            examples_accounted=examples,
            copies_per_step=copies_per_step,
            damping_obstacle=self._damping_obstacle,
            step=self._hello.step,
        )

    def stamped(self, message: ms.Message, num_bytes: int, now: float) -> ms.Message:
        """Add the measurements of the link to a message that is about to be sent with ``num_bytes`` of payload."""
        if isinstance(message, ms.Progress):
            message = replace(message, phase_seconds=self.phases.seconds(now))
        if num_bytes and isinstance(message, ms.Update):
            self.link.last_payload = now, num_bytes
        return stamped(message, num_bytes, now, self.link.download_meter.seconds_per_byte, self.link.last_payload)

    def saved_work(self) -> SavedWork:
        """Describe the steps of this process for a checkpoint.

        They can be merged from it only if the learner is cut off. Otherwise they are few and about to be merged, and
        averaging the checkpoint with the global model would undo more than it adds.
        """
        assert self.welcome is not None
        has_diverged = any(fragment.diverged_at is not None for fragment in self.fragments)
        is_cut_off = has_diverged or not self.link.is_up or self.suspended_until is not None
        keeps_steps = self.stage is not Stage.RELEASED and self._reset is _Reset.NONE
        is_mergeable = is_cut_off and keeps_steps and self.unmerged_steps()
        schedule, at_step = self._hello.schedule or (Schedule(), 0)
        return SavedWork(
            incarnation=self._incarnation,
            run_key=self.welcome.run_key,
            global_step=self.clock.global_step,
            trained=self.counters.work,
            tokens_overwritten=self.counters.tokens_overwritten,
            examples_overwritten=self.counters.examples_overwritten,
            step_seconds=self.counters.timer.step_seconds,
            fragments=tuple(fragment.saved() for fragment in self.fragments) if is_mergeable else (),
            progress=schedule.after(self.counters.steps - at_step).progress,
        )

    # Connection and messages

    def link_up(self) -> ms.Hello:
        """Record a new connection and return the ``Hello`` message with the learner's current fragment versions."""
        self.link.is_up = True
        self.link.num_connections += 1
        self.link.sent_reason = None
        self.link.download_meter.reconnect()
        self.fetch.reconnect()
        if not self._holds_global_parameters:
            # The run may have been rolled back since it answered, and it refuses only learners with its old parameters.
            self.fetch.restart()
        for fragment in self.fragments:
            fragment.ask = fragment.arrival = None
            fragment.reconnect()
        held = tuple(fragment.applied.version for fragment in self.fragments)
        applied_at = tuple(fragment.applied.at_step for fragment in self.fragments)
        kept = tuple(fragment.index for fragment in self.fragments if fragment.applied.keeps_local)
        hello = self._hello  # with the run key of its checkpoint, until that checkpoint's parameters are replaced
        if any(fragment.version is not None for fragment in self.fragments):
            hello = replace(hello, incarnation=self._incarnation, saved_work=None)
        elif self.continued is not None:  # the run may have changed, so the syncer decides again
            self.continued = None
            self.counters = Counters()
            self.fragments = [LocalFragment(fragment.index) for fragment in self.fragments]
        if self.welcome and self._holds_global_parameters:
            hello = replace(hello, run_key=self.welcome.run_key)
        return replace(
            hello,
            global_step=self.clock.global_step,
            damping_obstacle=self._damping_obstacle,
            held=held,
            applied_at=applied_at,
            kept=kept,
            roundings=tuple(fragment.applied.rounding for fragment in self.fragments),
            download_seconds_per_byte=self.link.download_meter.seconds_per_byte,
        )

    def hello_with(self, **changes: Any) -> ms.Hello:
        """Replace fields of the learner's description, and return the ``Hello`` that starts this connection again."""
        self.describe(**changes)
        return self.link_up()

    def describe(self, **changes: Any) -> None:
        """Replace fields of the learner's description for its later connections."""
        self._hello = replace(self._hello, **changes)

    def link_down(self, now: float, *, is_starting: bool = False) -> None:
        """Record a lost connection. Unmerged steps and received global updates are kept."""
        self.link.down_since = now if self.link.is_up or is_starting else self.link.down_since
        self.link.is_up = False
        self.link.stay = None
        self._priority_operations.pop(OperationKind.SUPPLY, None)  # the syncer asks again if it needs this model
        for fragment in self.fragments:
            fragment.ask = None

    def handle(self, message: ms.Message, now: float) -> Action | None:
        """Process one message from the syncer.

        Args:
            message: The message.
            now: The time of its arrival, in seconds on a monotonic clock.

        Returns:
            The action to perform immediately, if any.

        Raises:
            LearnerRefusedError: The syncer serves a different run.
            MessageError: The message refers to an unknown fragment.
        """
        was_probing = self.link.download_meter.is_probing
        self.link.download_meter.record(message, now)
        match message:
            case ms.Probe() if was_probing and not self.link.download_meter.is_probing:
                return ms.Probe(is_result=True)
            case ms.Welcome():
                self._on_welcome(message)
                return self.fetch.take_request(message)
            case ms.ExtendLayout():
                self._on_extend_layout(message.additions)
            case ms.Supplied():
                self.fetch.complete()
            case ms.AuxiliaryReceived():
                self.link.num_receipts += 1
            case ms.CheckpointAhead():
                self._on_checkpoint_ahead(message)
            case ms.SendValues():
                self.values_request = message
                self._prioritize(OperationKind.SUPPLY)
            case ms.Start():
                self.transition(StageEvent.START)
                self.started_at = message.outer_step
                saved_step = self.continued.global_step if self.continued else 0
                self._prioritize(OperationKind.ADVANCE_CLOCK, max(message.outer_step, saved_step))
            case ms.Publication():
                return self._on_publication(message)
            case ms.Ask():
                self.link.interval_steps = message.interval_steps
                if self._copy_budget is not None:
                    self._copy_budget = replace(self._copy_budget, slowdown=message.slowdown)
                return self._fragment(message.fragment_index).ask_for(message, self.counters.steps, now)
            case ms.RoundClosed():
                self._fragment(message.fragment_index).close(message.round, is_missed=message.is_missed)
            case ms.SendProbes():  # its updates are not wanted for now, so they are not overdue
                for fragment in self.fragments:
                    fragment.asked_at = None
            case ms.Attached():
                for index in message.fragment_indices:
                    self._fragment(index).reconnect()
            case ms.UpdateRefused():
                return self._on_update_refused(message)
            case ms.AllMerged() if self.link.all_merged is None:
                self.link.all_merged = message
            case ms.Stay():
                self.link.stay = message
            case ms.Evaluate(is_final=True):
                self.link.stay, self.best_score = message, message.best_score
            case ms.Evaluate():
                self.must_evaluate = True
                self.best_score = message.best_score
            case ms.SetSchedule():
                self._next_schedule = message
                reached = min(message.schedule.min_global_step, self.clock.total_steps - 1)
                self._min_global_step = max(self._min_global_step, reached)
            case ms.TrainUntil():
                self._pause_at_step = message.steps
            case ms.Stop():
                self.transition(StageEvent.STOP)
            case ms.Suspend():
                self.suspended_until = now + message.seconds
            case ms.Released():
                self.transition(StageEvent.RELEASE)
                self.uploads = message.uploads
                self.is_released_early = not message.is_final
        return None

    def transition(self, event: StageEvent | LeavingEvent) -> None:
        """Change a stage according to the tables in ``life_cycle``."""
        if isinstance(event, StageEvent):
            self.stage = next_state(life_cycle.STAGE_TRANSITIONS, self.stage, event)
        else:
            self.leaving = next_state(life_cycle.LEAVING_TRANSITIONS, self.leaving, event)

    def _prioritize(self, kind: OperationKind, outer_step: int = 0) -> None:
        self._priority_operations[kind] = Operation(kind, outer_step=outer_step)

    def _on_welcome(self, message: ms.Welcome) -> None:
        if self.welcome is None:
            self.fragments = [LocalFragment(index) for index in range(message.num_fragments)]
            self.link.download_meter.set_layout(message.num_fragments, message.syncer_shards)
        elif self.welcome.num_fragments != message.num_fragments:
            raise LearnerRefusedError(
                f"The syncer now serves a different run, with {message.num_fragments} fragments instead of "
                f"{self.welcome.num_fragments}. Restart this learner to join it."
            )
        elif message.digest_to_check not in ("", self.welcome.digest_to_check):
            raise LearnerRefusedError("The syncer now serves a different run. Restart this learner to join it.")
        # Until a run has published parameters it may begin again, with another id and data plan.
        if self.welcome is None or not self._holds_global_parameters or self.welcome.total_steps != message.total_steps:
            self._prioritize(OperationKind.WELCOME)  # all ranks need the run's settings
        self.welcome = message
        if self._is_on_accelerator:
            self._copy_budget = CopyBudget(
                self._hello.num_parameters, message.num_fragments, message.sync_every, self._hello.apply_lag_steps
            )

    def _on_extend_layout(self, additions: Additions) -> None:
        if additions[: len(self.additions)] != self.additions:
            raise LearnerRefusedError(
                "The run has gone back to before this learner unfroze some parameters. Restart this learner to join it."
            )
        if additions != self.additions:  # else the answer to an earlier connection's request is under way
            self.additions = additions
            self._prioritize(OperationKind.EXTEND)

    def _on_checkpoint_ahead(self, message: ms.CheckpointAhead) -> None:
        self.is_checkpoint_ahead = True
        saved = self._hello.saved_work
        if saved is None or not message.accounted:
            return
        self.continued = saved
        self.counters.steps, self.counters.tokens, self.counters.examples, self.counters.rate_deficit = saved.trained
        self.counters.tokens_overwritten = saved.tokens_overwritten
        self.counters.examples_overwritten = saved.examples_overwritten
        self.counters.timer.step_seconds = saved.step_seconds
        for fragment, stored, accounted in zip(self.fragments, saved.fragments, message.accounted, strict=True):
            fragment.restore(stored, accounted, saved.trained.steps)

    def _on_publication(self, message: ms.Publication) -> Action | None:
        self.counters.record_publication(message, self._learner_id)
        action = self._fragment(message.fragment_index).publish(message, self._learner_id)
        return None if message.is_offer and isinstance(action, Arrival) else action

    def _on_update_refused(self, message: ms.UpdateRefused) -> ms.NeedAuxiliary | None:
        assert self.welcome is not None
        self._fragment(message.fragment_index).close(message.round)
        if not message.start_over:
            return None
        if _Reset.WANTED not in self._reset:
            self.fetch.begin_reset()

        # Reset everything at one boundary, because a diverged fragment or buffer would corrupt the others again.
        self._reset |= _Reset.WANTED
        self.counters.discard_reason = message.discard_reason
        self.outbox.discard()
        return self.fetch.take_request(self.welcome)

    def _fragment(self, index: int) -> LocalFragment:
        if not 0 <= index < len(self.fragments):
            raise MessageError(f"The syncer referred to fragment {index}, but there are only {len(self.fragments)}.")
        return self.fragments[index]

    def decoded(self, arrival: Arrival, value: Any, correction: Any = None) -> Action | None:
        """Queue a decoded global update for the next step boundary.

        Args:
            arrival: The global update.
            value: The fragment's new global parameters, or ``None`` if their checksum did not match.
            correction: The tensor to add to the model: the change in global parameters plus the merged local update.

        Returns:
            A request for the full fragment if the checksum did not match, otherwise ``None``.
        """
        arrival.value = value
        arrival.correction = correction
        index = arrival.publication.fragment_index
        if value is not None or self.fragments[index].arrival is not arrival:  # or the offer is from an old connection
            return None
        self.fragments[index].arrival = None
        return ms.NeedFull(fragment_index=index)

    def compared(self, offer: Arrival, value: Any, digest: str) -> Action | None:
        """Accept an offer if the model's parameters ``value`` have its digest, or ask for the difference from them."""
        request = self.decoded(offer, value if digest == offer.publication.digest else None)
        fragment = self.fragments[offer.publication.fragment_index]
        if request is None or fragment.version is not None:
            return request
        fragment.anchor = value
        return ms.NeedFull(fragment_index=fragment.index, digest=digest)

    def encoded(self, cut: PendingUpdate, payload: Any) -> Action:
        """Store the encoded payload of a pending update and return the update to send."""
        return self.fragments[cut.ask.fragment_index].encoded(payload)

    # Step boundaries

    def begin(self, now: float) -> None:
        """Start timing the first inner step."""
        self.counters.timer.begin(now)
        self.phases.begin(now)
        self.has_trained = self.has_trained or self.continued is not None

    def step(self, loss: float | None, now: float, rate: StepRate | None = None) -> None:
        """Record one inner step and its duration."""
        self.clock.step()
        self.counters.loss = loss
        self.counters.rate = rate or StepRate()
        self.has_trained = True
        self.counters.end_step(self.schedule, self.step_spec)
        self.counters.timer.step(now)
        self.phases.stepped_at = now

    def choose_auxiliary(self, sizes: Mapping[str, int], num_bytes_sent: int, num_bytes_received: int) -> set[str]:
        """Return the changed tensors to take a snapshot of, given their sizes and the traffic so far."""
        if not self.link.is_up or not self.outbox.has_room:
            return set()
        return self._auxiliary_budget.choose(sizes, num_bytes_sent, num_bytes_received)

    def hold_auxiliary(self, read: Callable[[], dict[str, Any]], *, is_last: bool = False) -> None:
        """Keep a snapshot from after the latest step. :meth:`record_executed` returns it when that step is merged."""
        is_void = self._reset is not _Reset.NONE
        snapshot = AuxiliarySnapshot(self.counters.num_ended_steps, self.clock.global_step, read, is_void)
        self.outbox.hold(snapshot, is_last=is_last)

    def final_messages(self, reason: str = "", *, preempted: bool = False, seconds: float = 0.0) -> list[ms.Message]:
        """Return the messages to send after the last step. They are resent on reconnect in case the syncer restarted.

        Args:
            reason: Why the learner is leaving early. Empty if it has finished.
            preempted: Whether it is shutting down after a signal.
            seconds: How long it waits for its last merges if it is leaving early.
        """
        if not reason:
            self.transition(StageEvent.LOOP_ENDS)
        if not self.link.is_up or self.link.sent_reason == reason:
            return []
        self.link.sent_reason = reason
        return [self.report(), *([ms.Leaving(reason=reason, preempted=preempted, seconds=seconds)] if reason else [])]

    def plan(self, max_operations: int, now: float, max_copies: int | None = None) -> list[Operation]:
        """Return the operations to run at this step boundary.

        A pending global update is always applied to a fragment before the fragment is copied for sending.

        Args:
            max_operations: The maximum number of operations to return.
            now: Seconds on a monotonic clock.
            max_copies: The maximum number of fragments to copy in order to send their pseudogradients to the syncer.
                The oldest requests are answered first. If ``None``, there is no limit.
        """
        if not max_operations or _Reset.PLANNED in self._reset:
            return []
        if self._priority_operations:
            return [self._priority_operations.pop(next(iter(self._priority_operations)))]
        if _Reset.WANTED in self._reset:
            # A publication being decoded may include a local update that the reset would discard.
            is_decoding = any(fragment.arrival is not None and not fragment.has_arrived for fragment in self.fragments)
            return [] if is_decoding or not self.fetch.is_complete else [self._plan_reset()]
        planned: list[Operation] = []
        requests = sorted((one.ask[1], one.index) for one in self.fragments if one.ask is not None and one.can_answer)
        answered = {index for _, index in requests[:max_copies]}
        # Plan requested fragments first, because the syncer is waiting for them and the plan's size is limited.
        for fragment in sorted(self.fragments, key=lambda fragment: fragment.ask is None):
            if fragment.has_arrived and len(planned) < max_operations:
                assert self.welcome is not None
                planned.append(
                    plan_arrival(fragment, self.counters, self.welcome, self._interval_steps, self.has_trained)
                )
            if fragment.has_offer and len(planned) < max_operations:
                assert fragment.arrival is not None
                fragment.arrival.is_read = True
                planned.append(Operation(OperationKind.CUT, fragment.index, offer=fragment.arrival))
            if fragment.ask is not None and fragment.index in answered and len(planned) < max_operations:
                (ask, arrived_at), fragment.ask = fragment.ask, None
                if fragment.version is not None:
                    fragment.cut = PendingUpdate(
                        ask, now - arrived_at, fragment.anchor, fragment.version, diverged_at=fragment.diverged_at
                    )
                    planned.append(Operation(OperationKind.CUT, fragment.index, cut=fragment.cut))
        if self.must_evaluate and len(planned) < max_operations:  # after applying the pending global updates
            self.must_evaluate = False
            planned.append(Operation(OperationKind.EVALUATE))
        return planned

    def plan_schedule(self, num_new_steps: int) -> Schedule | None:
        """Return the schedule to apply at this step boundary, if there is a new one."""
        message, self._next_schedule = self._next_schedule, None
        if message is None:
            return None
        # Until its first report, the syncer takes a process to be at step 0, even if it continues a checkpoint's count.
        at_step = max(message.at_step, self.continued.trained.steps if self.continued else 0)
        schedule = message.schedule.after(self.counters.steps + num_new_steps - at_step)
        if schedule.steps_set_back > self.clock.steps_set_back:  # not behind a merge that it has applied
            merged_at = [fragment.version.outer_step for fragment in self.fragments if fragment.version]
            self._min_global_step = max([self._min_global_step, *merged_at])
        return schedule._replace(min_global_step=float(self._min_global_step))

    def record_schedule(self, schedule: Schedule) -> ms.ScheduleApplied:
        """Record that all ranks have applied a schedule, and return the acknowledgement."""
        self._hello = replace(self._hello, schedule=(schedule, self.counters.steps))
        return ms.ScheduleApplied(schedule=schedule, at_step=self.counters.steps)

    def record_observed_step(self, num_by_hand: int, counts_by_itself: bool, count_varies: bool) -> None:
        """Record how the training loop takes its steps, which all later reports and connections tell the syncer."""
        step = self._hello.step._replace(
            num_by_hand=num_by_hand, counts_by_itself=counts_by_itself, count_varies=count_varies
        )
        self._hello = replace(self._hello, step=step)

    def record_division(self, *, divides_batch: bool) -> None:
        """Record whether the learner has found that it can divide its device batch."""
        self._hello = replace(self._hello, step=self._hello.step._replace(divides_batch=divides_batch))

    def _plan_reset(self) -> Operation:
        """Plan to restore the global parameters of all fragments together, and block other operations until then."""
        self._reset = _Reset.PLANNED
        settled = [fragment.start_over(self.counters.steps) for fragment in self.fragments]
        outer_step = max(one.version.outer_step for one in settled)
        values = self.fetch.take_values()
        return Operation(OperationKind.START_OVER, outer_step=outer_step, settled=settled, auxiliary=values)

    def record_executed(self, steps: int, tokens: int, done: Iterable[tuple[Operation, Any]]) -> list[Action]:
        """Record the steps and operations that were completed at a step boundary.

        Args:
            steps: Number of newly completed inner steps.
            tokens: Number of tokens in those steps, summed over ranks.
            done: The executed operations in order, each paired with the parameters that it read.

        Returns:
            The actions to perform, in order.
        """
        self.counters.count(steps, tokens)
        overwritten_before = self.counters.tokens_overwritten
        actions: list[Action] = []
        for operation, live in done:
            for settled in operation.settled:
                settled.live = live
                self.counters.record_applied(settled, self.fragments)
                actions.append(settled)
            if operation.cut is not None:
                operation.cut.live = live
                actions.append(self._answer(operation.cut))
            if operation.offer is not None:
                operation.offer.live = live
                actions.append(operation.offer)
            if operation.kind is OperationKind.START_OVER:
                self._reset &= ~_Reset.PLANNED
                actions.append(ms.WasReset(at_step=self.counters.steps))
        actions += self.outbox.take_merged(self.fragments)
        if steps and self.welcome is not None and self.welcome.on_arrival == "carry":
            for fragment in self.fragments:
                fragment.check_divergence(self.counters.steps, self._interval_steps, is_connected=self.link.is_up)
        if steps and self.stage is not Stage.FINISHED and self.counters.timer.take_report(force=self.halts):
            actions.append(self.report())
        elif not steps and self.counters.tokens_overwritten > overwritten_before:
            # No later step may report this loss, and the run can end as soon as the version is acknowledged.
            actions.insert(0, self.report())
        return actions

    def _answer(self, cut: PendingUpdate) -> Action:
        """Return the update to encode, or an empty update if the fragment has no unmerged step."""
        assert self.welcome is not None
        fragment = self.fragments[cut.ask.fragment_index]
        ask = cut.ask
        mean_rates = self.counters.mean_rates(fragment)
        cut.update = ms.Update(
            round=ask.round,
            fragment_index=ask.fragment_index,
            update_id=f"{self._incarnation}/{ask.round.incarnation}.{ask.round.number}",
            steps=self.counters.steps - fragment.accounted_steps,
            tokens=self.counters.tokens - fragment.accounted_tokens,
            examples=self.counters.examples - fragment.accounted_examples,
            rate_factor=self.counters.rate_factor(fragment),
            anchor=cut.version,
            wire_format=ask.wire_format or self.welcome.wire_format,
            held_seconds=cut.held_seconds,
            at_step=self.counters.steps,
            tokens_trained=self.counters.tokens,
            diverged_at=cut.diverged_at,
            asked_at=ask.asked_at,
            has_new_optimizer=self.has_new_optimizer,
            found_summary_inflated=self.found_summary_inflated,
            min_rate=min(mean_rates),
            max_rate=max(mean_rates),
        )
        fragment.last_sent = SentWork(ask.round, self.counters.work)
        return cut if cut.update.steps else fragment.encoded(None)
