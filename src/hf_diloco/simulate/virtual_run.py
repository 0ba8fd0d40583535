"""Simulates a run in virtual time, using the real protocol, merge algorithm and wire formats.

Only inner steps and message delivery advance the clock. Runs with the same arguments are bitwise identical.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

import hf_diloco
from hf_diloco._deprecated import renamed
from hf_diloco.algorithm.codec import digest, encode, encoded_size
from hf_diloco.core.fragments import Fragment
from hf_diloco.core.settings import SyncerConfig, require
from hf_diloco.errors import ConfigError, MessageError
from hf_diloco.learner.exchange import decoded
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.protocol.learner.life_cycle import OVER
from hf_diloco.protocol.learner.local_fragment import AppliedVersion, Arrival, PendingUpdate, SentUpdate
from hf_diloco.protocol.learner.state import Action, LearnerState, Operation, OperationKind
from hf_diloco.protocol.link_meter import probes, stamped
from hf_diloco.protocol.pace import Clock
from hf_diloco.protocol.syncer.ending import SaveFinal
from hf_diloco.protocol.syncer.fault_detection import FaultDetector, Verdict
from hf_diloco.protocol.syncer.link_policy import LinkPlan
from hf_diloco.protocol.syncer.open_rounds import AcceptUpdate, DiscardRound, MergeRound
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.storage import events
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.merge.merging import CheckedUpdate, MergeExecutor
from hf_diloco.syncer.merge.updates import participant, refusal_event, round_event


class Model(Protocol):
    """Interface for a simulated learner's model. Fragments are flat fp32 vectors.

    If the model has a ``loss`` attribute, it is reported to the syncer after each step.
    """

    shapes: dict[str, tuple[int, ...]]  # of the trainable tensors

    def begin_step(self, global_step: int) -> None:
        """Begin an inner step. The model is not modified until :meth:`end_step`."""

    def end_step(self) -> int:
        """Finish the inner step and return the number of tokens that it processed."""

    def read(self, fragment: Fragment) -> Tensor:
        """Return a copy of the fragment's values."""

    def add_(self, fragment: Fragment, correction: Tensor) -> None:
        """Add a correction to the fragment."""

    def write_(self, fragment: Fragment, value: Tensor) -> None:
        """Overwrite the fragment."""

    def forget(self) -> None:
        """Simulate a crash by discarding the optimizer state and the current step."""


@dataclass(frozen=True, kw_only=True)
class Speed:
    """The step time and network connection of a simulated learner."""

    step_seconds: float = 1.0
    link_seconds: float = 0.1  # one-way latency, independent of message size
    bytes_per_second: float = math.inf  # of payloads; divide it by n to simulate a model that is n times larger
    upload_bytes_per_second: float | None = None  # if it differs from the download rate
    jitter: float = 0.0  # each step and transfer takes up to this fraction more or less time

    def __post_init__(self) -> None:
        require(self, "bytes_per_second", self.bytes_per_second > 0, "above 0")
        upload = self.upload_bytes_per_second
        require(self, "upload_bytes_per_second", upload is None or upload > 0, "above 0")
        require(self, "jitter", 0 <= self.jitter < 1, "at least 0 and below 1")

    def vary(self, seconds: float, generator: random.Random) -> float:
        """Return a duration with jitter applied."""
        return seconds * (1 + generator.uniform(-self.jitter, self.jitter))


class _Channel:
    """One direction of a connection. Payloads queue for its bandwidth, and other messages may overtake them."""

    def __init__(self, generator: random.Random, *, is_upload: bool) -> None:
        self._generator = generator
        self._is_upload = is_upload
        self._busy_until = 0.0

    def arrival_time(self, now: float, payload: Tensor | None, speed: Speed) -> float:
        """Queue a message that is sent at ``now``, and return when it arrives."""
        if payload is None:
            return now + speed.link_seconds
        upload_rate = speed.upload_bytes_per_second or speed.bytes_per_second
        rate = upload_rate if self._is_upload else speed.bytes_per_second
        self._busy_until = max(self._busy_until, now) + speed.vary(payload.nbytes / rate, self._generator)
        return self._busy_until + speed.link_seconds


class _Connection(NamedTuple):
    upload: _Channel
    download: _Channel


@renamed(hear="receive")
class VirtualRun:
    """Simulates a syncer and one learner per model. ``config`` must set ``total_steps``.

    The first model provides the initial parameters. ``record`` is called for each tape event, like ``Tape.write``.
    ``seed`` determines the jitter.
    """

    def __init__(
        self,
        config: SyncerConfig,
        models: Sequence[Model],
        speeds: Sequence[Speed],
        record: Callable[..., object] = lambda kind, **fields: None,
        seed: int = 0,
    ) -> None:
        if config.total_tokens is not None or config.lr_scale != 1:
            raise ConfigError("A simulation takes its length from --total-steps. Omit --total-tokens and --lr-scale.")
        self.now = 0.0
        self.seed = seed
        self._write_line = record
        self.participants: Counter[int] = Counter()  # merges by number of learners
        self.verdicts: list[tuple[int, Verdict]] = []  # of all rejected updates, with their learner
        hello = ms.Hello(
            incarnation="0", host="", shapes=tuple(models[0].shapes.items()), held=(), constants_digest="",
            library_version=hf_diloco.__version__, num_shards=len(models), total_steps=config.total_steps, global_step=0
        )  # fmt: skip
        self.run_spec = RunSpec.from_first(config, 0, hello)
        self.state = GlobalState(self.run_spec.layout, self.run_spec.config)
        self._rounds = Rounds(self.run_spec.config)
        self._executor = MergeExecutor(self.state)
        self._detector = FaultDetector(self.run_spec.config.num_fragments, config.sync_every)
        self._losses: dict[int, float | None] = {}
        self._participants: dict[ms.RoundId, list[events.Participant]] = {}  # for the tape
        self._arrived: tuple[VirtualLearner, CheckedUpdate] | None = None  # the update that is being handled
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._ticks_at: float | None = None
        self._learners = {
            learner_id: VirtualLearner(self, learner_id, replace(hello, incarnation=f"{learner_id}-0"), model, speed)
            for learner_id, (model, speed) in enumerate(zip(models, speeds, strict=True))
        }
        self._cut_until = dict.fromkeys(self._learners, 0.0)
        for learner_id in self._learners:
            self._connect(learner_id)

    @property
    def is_over(self) -> bool:
        """Whether every learner has received the final parameters."""
        return self._rounds.done(self.now)

    @property
    def outer_step(self) -> int:
        """The syncer's global step."""
        return self._rounds.outer_step

    @property
    def link_plan(self) -> LinkPlan:
        """The formats and intervals that the run uses now."""
        return self._rounds.traffic.plan

    def run(self, until: float = math.inf) -> None:
        """Run the simulation to completion, or until the given virtual time."""
        while not self.is_over and self._queue[0][0] <= until:
            self.now, _, action = heapq.heappop(self._queue)
            action()

    def at(self, time: float, action: Callable[[], None]) -> None:
        """Schedule an action at the given virtual time."""
        heapq.heappush(self._queue, (time, next(self._order), action))

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        """Schedule an action after a delay."""
        self.at(self.now + seconds, action)

    def crash(self, learner_id: int, away_seconds: float) -> None:
        """Kill a learner and restart it after ``away_seconds`` with the same model object."""
        dead = self._learners[learner_id]
        if not dead.is_alive:
            return
        dead.is_alive = False
        dead.model.forget()
        self._disconnect(dead, "killed")
        self.after(away_seconds, lambda: self._restart(dead))

    def cut(self, learner_id: int, seconds: float) -> None:
        """Disconnect a learner for ``seconds`` while it keeps training. The learner and syncer both notice at once."""
        self._cut_until[learner_id] = max(self.now + seconds, self._cut_until[learner_id])
        self._disconnect(self._learners[learner_id], "cut off")
        self.after(seconds, lambda: self._connect(learner_id))

    def pause(self, learner_id: int, seconds: float) -> None:
        """Lengthen a learner's current step by ``seconds`` without disconnecting it."""
        self._learners[learner_id].paused_seconds += seconds

    def set_speed(self, learner_id: int, speed: Speed) -> None:
        """Change a learner's speed for the steps and transfers that have not begun or been queued yet."""
        self._learners[learner_id].speed = speed

    def _restart(self, dead: VirtualLearner) -> None:
        number = int(dead.hello.incarnation.rpartition("-")[2]) + 1
        hello = replace(dead.hello, incarnation=f"{dead.learner_id}-{number}")
        self._learners[dead.learner_id] = VirtualLearner(self, dead.learner_id, hello, dead.model, dead.speed)
        self._connect(dead.learner_id)

    def _connect(self, learner_id: int) -> None:
        learner = self._learners[learner_id]
        if self.now >= self._cut_until[learner_id] and learner.is_alive and learner.link is None:
            learner.connect()

    def _disconnect(self, learner: VirtualLearner, reason: str) -> None:
        if learner.link is not None:
            learner.disconnect()
            self._leave(learner.learner_id, ms.Goodbye(reason=reason, for_good=False))

    def receive(self, learner: VirtualLearner, message: ms.Message, payload: Tensor | None) -> None:
        """Handle a message that the syncer received from a learner."""
        if isinstance(message, ms.Hello):
            welcome = self.run_spec.welcome(self._rounds.incarnation, self._rounds.outer_step)
            join = events.Join(learner_id=learner.learner_id, incarnation=message.incarnation, held=message.arrivals)
            self._record(join)
            self._send(ms.Send((learner.learner_id,), welcome))
        elif isinstance(message, ms.Supplied):
            for fragment in self.run_spec.layout.fragments:
                self.state.set_initial(fragment.index, learner.model.read(fragment))
            self._record(events.Values(learner_id=learner.learner_id, digests=list(self.state.digests)))
            self._perform(self._rounds.saved(self.now))
            return
        elif isinstance(message, ms.Update) and message.steps:
            if verdict := self._classify(learner, message, payload):
                self._refuse(learner, message, verdict)
                return
        elif isinstance(message, ms.Progress):
            self._losses[learner.learner_id] = message.loss
        elif isinstance(message, ms.WasReset):
            self._record(events.Reset(learner_id=learner.learner_id, at_step=message.at_step))
        elif isinstance(message, ms.Applied):
            self._record(events.Applied.from_message(learner.learner_id, message))
        elif isinstance(message, ms.Goodbye):
            self._leave(learner.learner_id, message)
            return
        self._perform(self._rounds.handle(learner.learner_id, message, self.now))

    def _classify(self, learner: VirtualLearner, update: ms.Update, payload: Tensor | None) -> Verdict | None:
        norm, problem = 0.0, None
        try:
            checked = self._executor.check(update, payload)
            self._arrived = learner, checked
            norm = checked.norm
        except (MessageError, ValueError) as error:
            problem = str(error)
        loss = self._losses.get(learner.learner_id)
        return self._detector.classify(learner.learner_id, update, norm, loss=loss, problem=problem)

    def _refuse(self, learner: VirtualLearner, update: ms.Update, verdict: Verdict) -> None:
        learner_id = learner.learner_id
        self.verdicts.append((learner_id, verdict))
        self._record(refusal_event(learner_id, update, verdict))
        learner.send(verdict.message_for(update), None)
        self._perform(self._rounds.handle(learner_id, replace(update, steps=0, tokens=0), self.now))
        if verdict.action == "exclude" and (goodbye := self._rounds.eviction(learner_id, verdict.reason)):
            learner.is_alive = False
            learner.disconnect()
            self._detector.forget(learner_id)
            self._leave(learner_id, goodbye)

    def _leave(self, learner_id: int, goodbye: ms.Goodbye) -> None:
        self._record(events.Leave(learner_id=learner_id, reason=goodbye.reason, for_good=goodbye.for_good))
        self._perform(self._rounds.handle(learner_id, goodbye, self.now))

    def _perform(self, requested: Iterable[object]) -> None:
        actions = deque(requested)
        while actions:
            action = actions.popleft()
            if isinstance(action, ms.Send):
                self._send(action)
            elif isinstance(action, AcceptUpdate):
                self._accept(action)
            elif isinstance(action, MergeRound):
                self._detector.close(action.round)
                self._executor.merge(
                    action.round,
                    action.fragment_index,
                    action.version,
                    dict(action.participants),
                    action.shares,
                    action.formats,
                )
                self._keep_difference(action.fragment_index)
                self._record_merge(action)
                self.participants[len(action.participants)] += 1
                actions.extend(self._rounds.merged(action.round, self.now))
            elif isinstance(action, DiscardRound):
                self._detector.close(action.round)
                self._executor.discard(action.round)
                self._participants.pop(action.round, None)
            elif isinstance(action, SaveFinal):
                self.state.reset_to_published()
                actions.extend(self._rounds.saved(self.now))
        self._schedule_tick()

    def _keep_difference(self, fragment_index: int) -> None:
        """Stand in for the journal, from which a learner that has missed some versions catches up."""
        differences = self.state.differences[fragment_index]
        newest = differences.newest()
        differences.stored(lambda: newest)

    def _accept(self, action: AcceptUpdate) -> None:
        assert self._arrived is not None
        learner, checked = self._arrived
        checked = checked.in_round(action.round)
        update, loss = checked.update, self._losses.get(learner.learner_id)
        weight = self.state.weight(update) * action.discount
        norm = self._executor.add(checked, weight, stale_anchor=action.stale_anchor)
        self._participants.setdefault(update.round, []).append(
            participant(
                learner.learner_id,
                update,
                tokens_trained=learner.tokens,
                loss=loss,
                weight=weight,
                norm=norm,
                discount=action.discount,
            )
        )

    def _record(self, event: events.Event) -> None:
        fields = events.to_line(event)
        self._write_line(fields.pop("kind"), **fields)

    def _record_merge(self, merge: MergeRound) -> None:
        index = merge.fragment_index
        participants = self._participants.pop(merge.round)
        size = self.run_spec.layout.fragments[index].num_parameters
        num_bytes = encoded_size(size, self.state.differences[index].newest_format)
        bytes_received = sum(encoded_size(size, one.wire_format) for one in participants)
        arithmetic = self.state.arithmetic.name
        report = sm.Merged(merge.round, self.state.digests[index], [], num_bytes, None, 0.0, arithmetic=arithmetic)
        self._record(round_event(merge, report, participants, bytes_received))

    def _send(self, action: ms.Send) -> None:
        message = action.message
        payload = None
        if isinstance(message, ms.Start):
            self._record(events.Begin(learner_ids=list(action.learner_ids), outer_step=message.outer_step))
        if isinstance(message, ms.Publication):
            message, payload = self.state.fill(message)
            payload = payload.clone()  # the full value changes with the next merge
        for learner_id in action.learner_ids:
            self._learners[learner_id].send(message, payload)

    def _schedule_tick(self) -> None:
        wake_at = self._rounds.wake_at
        if wake_at is not None and (self._ticks_at is None or wake_at < self._ticks_at):
            self._ticks_at = wake_at
            self.at(wake_at, self._tick)

    def _tick(self) -> None:
        self._ticks_at = None
        self._perform(self._rounds.tick(self.now))


class VirtualLearner:
    """A simulated single-rank learner that uses :class:`LearnerState` in the same way as a real learner."""

    def __init__(self, run: VirtualRun, learner_id: int, hello: ms.Hello, model: Model, speed: Speed) -> None:
        self.learner_id = learner_id
        self.hello = hello
        self.model = model
        self.speed = speed
        self.is_alive = True
        self.link: _Connection | None = None  # messages in flight are lost with it
        self.paused_seconds = 0.0  # added to the current step
        self._run = run
        self._step_jitter = random.Random(f"steps {run.seed} {hello.incarnation}")
        self._link_jitter = random.Random(f"link {run.seed} {hello.incarnation}")
        self._fragments = run.run_spec.layout.fragments
        self._progress = LearnerState(learner_id, hello, Clock())
        self._is_training = self._has_finished = False

    @property
    def tokens(self) -> int:
        """The number of tokens that this learner process has trained on."""
        return self._progress.counters.tokens

    def connect(self) -> None:
        """Connect to the syncer."""
        jitter = self._link_jitter
        self.link = _Connection(_Channel(jitter, is_upload=True), _Channel(jitter, is_upload=False))
        self._send_to_syncer(self._progress.link_up())

    def disconnect(self) -> None:
        """Drop the connection to the syncer."""
        self.link = None
        self._progress.link_down(self._run.now)

    def send(self, message: ms.Message, payload: Tensor | None) -> None:
        """Deliver a message from the syncer to this learner after the simulated transfer."""
        if self.link is not None:
            message = stamped(message, 0 if payload is None else payload.nbytes, self._run.now)
            self._deliver(self.link.download, payload, lambda: self._receive(message, payload))

    def _send_to_syncer(self, message: ms.Message, payload: Tensor | None = None) -> None:
        if self.link is not None:
            message = self._progress.stamped(message, 0 if payload is None else payload.nbytes, self._run.now)
            self._deliver(self.link.upload, payload, lambda: self._run.receive(self, message, payload))

    def _deliver(self, channel: _Channel, payload: Tensor | None, arrive: Callable[[], None]) -> None:
        link = self.link
        arrives_at = channel.arrival_time(self._run.now, payload, self.speed)
        self._run.at(arrives_at, lambda: arrive() if self.link is link else None)

    def _receive(self, message: ms.Message, payload: Tensor | None) -> None:
        if isinstance(message, ms.Welcome):
            for probe in probes(message):
                self._send_to_syncer(
                    probe, torch.empty(probe.num_bytes, dtype=torch.uint8) if probe.num_bytes else None
                )
        action = self._progress.handle(message, self._run.now)
        if isinstance(action, Arrival):
            assert payload is not None
            size = self._fragments[action.publication.fragment_index].num_parameters
            action = self._progress.decoded(action, *decoded(action, payload, size, carries=self._carries))
        self._perform(action)
        if not self._is_training:
            self._idle()

    @property
    def _carries(self) -> bool:
        assert self._progress.welcome is not None
        return self._progress.welcome.on_arrival == "carry"

    def _perform(self, action: Action | None) -> None:
        if isinstance(action, SentUpdate):
            self._send_to_syncer(action.update, action.payload)
        elif isinstance(action, PendingUpdate):
            assert action.update is not None
            try:
                payload = encode(action.anchor, action.update.wire_format, minus=action.live)
            except ValueError:  # NaN or infinite values, which the syncer rejects
                payload = None
            self._perform(self._progress.encoded(action, payload))
        elif isinstance(action, Arrival):
            is_known = digest(action.live) == action.publication.digest
            self._perform(self._progress.decoded(action, action.live if is_known else None))
        elif isinstance(action, AppliedVersion):
            self._send_to_syncer(action.acknowledgement(action.digest))
        elif action is not None:
            self._send_to_syncer(action)

    def _idle(self) -> None:
        """Process the syncer's messages before training starts or after it ends, and start training once ready."""
        progress = self._progress
        while progress.has_work:
            self._boundary(steps=0, tokens=0)
        if self._has_finished:
            for message in progress.final_messages():
                self._send_to_syncer(message)
            if progress.has_final_values:
                self._send_to_syncer(ms.Goodbye(reason="the run is over"))
        elif progress.has_begun:
            self._is_training = True
            progress.begin(self._run.now)
            self._begin_step()

    def _begin_step(self) -> None:
        self.model.begin_step(self._progress.clock.global_step)
        seconds = self.speed.vary(self.speed.step_seconds, self._step_jitter)
        self._run.after(seconds, lambda: self._end_step() if self.is_alive else None)

    def _end_step(self) -> None:
        if self.paused_seconds:
            seconds = self.paused_seconds
            self.paused_seconds = 0.0
            self._run.after(seconds, lambda: self._end_step() if self.is_alive else None)
            return
        progress = self._progress
        tokens = self.model.end_step()
        progress.step(getattr(self.model, "loss", None), self._run.now)
        self._boundary(steps=1, tokens=tokens)
        if progress.stage in OVER or progress.clock.global_step >= progress.clock.total_steps:
            self._is_training = False
            self._has_finished = True
            self._idle()
        else:
            self._begin_step()

    def _boundary(self, *, steps: int, tokens: int) -> None:
        planned = self._progress.plan(1 << 30, self._run.now)
        for action in self._progress.record_executed(steps, tokens, [(one, self._execute(one)) for one in planned]):
            self._perform(action)

    def _execute(self, operation: Operation) -> Tensor | None:
        progress = self._progress
        fragment = self._fragments[operation.fragment_index]
        if operation.kind is OperationKind.WELCOME:
            assert progress.welcome is not None
            progress.clock.total_steps = progress.welcome.total_steps
        elif operation.kind is OperationKind.SUPPLY:
            self._send_to_syncer(ms.Supplied())
        elif operation.kind is OperationKind.CUT:
            return self.model.read(fragment)
        elif operation.kind is OperationKind.ADD:
            self.model.add_(fragment, operation.payload)
        elif operation.kind is OperationKind.MIX:
            assert progress.welcome is not None
            self.model.write_(fragment, operation.payload.lerp(self.model.read(fragment), progress.welcome.local_mix))
        elif operation.kind is OperationKind.START_OVER:
            for one, local in zip(self._fragments, progress.fragments, strict=True):
                self.model.write_(one, local.anchor)
        elif operation.kind is OperationKind.WRITE:
            self.model.write_(fragment, operation.payload)
        progress.clock.advance_to(operation.outer_step)
        return None
