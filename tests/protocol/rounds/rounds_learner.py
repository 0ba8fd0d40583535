"""A simulated learner that drives the real :class:`~hf_diloco.protocol.learner.state.LearnerState` in virtual time.

It replaces learner/exchange.py and learner/leader.py, and simulates their background and training threads. Instead of
tensors, each fragment is a dict that counts the inner steps contributed by each learner process. These dicts are added
and subtracted like tensors, so losing a step, merging it twice or subtracting the wrong base changes the result.
"""

from collections import deque
from dataclasses import dataclass

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.life_cycle import OVER, Stage
from hf_diloco.protocol.learner.local_fragment import AppliedVersion, Arrival, PendingUpdate, SentUpdate
from hf_diloco.protocol.learner.operations import Operation, OperationKind
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.protocol.pace import Clock

Value = dict[str, int]

BROKEN = "broken"  # marks a value that must never be merged
PAUSE_SECONDS = 0.005  # polling interval while the learner is not training
WINDOW = 8  # with several ranks, the maximum number of planned operations


@dataclass(frozen=True, kw_only=True)
class Speed:
    """The speed of a learner and its connection. Times are scaled by a random factor between 1 and ``jitter``."""

    step_seconds: float = 1.0
    jitter: float = 1.0
    up_seconds: float = 0.01
    down_seconds: float = 0.01
    link_jitter: float = 1.0
    coding_seconds: float = 0.0  # maximum time to encode or decode a fragment
    lag: int = 0  # step boundaries between planning and executing an operation; positive with several ranks


def plus(one: Value, other: Value, sign: int = 1) -> Value:
    total = {who: one.get(who, 0) + sign * other.get(who, 0) for who in one.keys() | other.keys()}
    return {who: number for who, number in total.items() if number}


def make_hello(incarnation: str, global_step: int = 0, held: tuple[ms.Version, ...] = ()) -> ms.Hello:
    return ms.Hello(
        incarnation=incarnation, host="", shapes=(), constants_digest="", total_steps=None,
        num_shards=None, library_version="", global_step=global_step, held=held,
    )  # fmt: skip


class Learner:
    """One learner process. A restart creates a new instance."""

    def __init__(self, world, learner_id: int, number: int, speed: Speed) -> None:
        self.world = world
        self.learner_id = learner_id
        self.speed = speed
        self.incarnation = f"{learner_id}.{number}"
        self.progress = LearnerState(learner_id, make_hello(self.incarnation), Clock())
        self.alive, self.linked = True, False
        self.link = 0  # number of the current connection; messages of earlier ones are lost
        self.cut_until = 0.0  # the earliest time to reconnect
        self.activity = "join"  # then "train", then "finish" or "leave", then "nothing"
        self.frozen_until = 0.0
        self.finished_at: float | None = None
        self.released = False
        self.steps = 0
        self.started_over = False  # the discarded steps may already have been merged
        self.num_refused = 0
        self.overwritten = [0] * world.config.num_fragments  # steps
        self._others: list[Value] = [{}] * world.config.num_fragments  # the live values, without this learner's steps
        self._work: deque = deque()
        self._is_coding = self._is_polling = False
        self._planned: deque[tuple[int, list[Operation]]] = deque()

    # Background thread

    def in_background(self, work) -> None:
        """Queue a background task. If it returns a callback, call that after a simulated encoding or decoding delay."""
        self._work.append(work)
        while self._work and not self._is_coding:
            if (done := self._work.popleft()()) is not None:
                self._is_coding = True
                self.world.after(
                    self.world.random.uniform(0.0, self.speed.coding_seconds), lambda: self._finish_coding(done)
                )

    def _finish_coding(self, done) -> None:
        self._is_coding = False
        if self.alive:
            done()
            self.in_background(lambda: None)

    def link_up(self) -> None:
        self.send(self.progress.link_up())
        self.poll()

    def link_down(self) -> None:
        self.progress.link_down(self.world.now)

    def receive(self, message: ms.Message, payload: Value | None):
        before = [own.shipped for own in self.progress.fragments]
        action = self.progress.handle(message, self.world.now)
        merged = action.merged if isinstance(action, Arrival) else None
        for own, shipped in zip(self.progress.fragments, before, strict=False):
            if shipped is not None and own.shipped is None and shipped is not merged:
                assert shipped.update.update_id not in self.world.disk.merged_in, f"{message} says it was not merged"
        if isinstance(action, Arrival):
            return lambda: self._decode(action, payload)
        self._perform(action)
        self.poll()
        return None

    def _decode(self, arrival: Arrival, payload: Value) -> None:
        publication = arrival.publication
        value = payload if publication.base is None else plus(arrival.anchor, payload)
        assert value == self.world.disk.published[publication.fragment_index, publication.version]
        correction = None
        if arrival.anchor is not None:
            correction = plus(value, arrival.anchor, -1)
            if arrival.merged is not None:
                correction = plus(correction, arrival.merged.payload)
        self._perform(self.progress.decoded(arrival, value, correction))
        self.poll()

    def _encode(self, cut: PendingUpdate) -> None:
        payload = plus(cut.anchor, cut.live, -1)
        assert cut.diverged_at is not None or payload.keys() <= {self.incarnation, BROKEN}
        assert self.speed.lag or payload.get(self.incarnation, 0) == -cut.update.steps
        self._perform(self.progress.encoded(cut, payload))
        self.poll()

    def _compare(self, offer: Arrival) -> None:
        publication = offer.publication
        is_known = offer.live == self.world.disk.published[publication.fragment_index, publication.version]
        self._perform(self.progress.decoded(offer, offer.live if is_known else None))
        self.poll()

    def _perform(self, action) -> None:
        match action:
            case Arrival():
                self.in_background(lambda: lambda: self._compare(action))
            case SentUpdate():
                self.send(action.update, action.payload or {})
            case PendingUpdate():
                self.in_background(lambda: lambda: self._encode(action))
            case AppliedVersion(fragment_index=index):
                self.overwritten[index] += action.overwritten_steps
                accounted = self.live(index).get(self.incarnation, 0) + self.overwritten[index]
                assert self.speed.lag or accounted == self.steps or (self.started_over and accounted > self.steps)
                self.send(action.acknowledgement(""))
            case _ if action is not None:
                self.send(action)

    def send(self, message: ms.Message, payload: Value | None = None) -> None:
        self.world.up(self, message, payload)

    # Training thread

    def step(self) -> None:
        """Complete one inner step, then schedule the next one or finish."""
        if not self.alive or self.activity != "train":
            return
        if self.world.now < self.frozen_until:
            self.world.at(self.frozen_until, self.step)
            return
        self.steps += 1
        self.world.note_step(self)
        self.progress.step(None, self.world.now)
        has_ended = self.progress.stage in OVER
        self.boundary(steps=1)
        if has_ended or self.progress.clock.global_step >= self.world.total_steps:
            self.activity, self.finished_at = "finish", self.world.now
            self.poll()
        else:
            self.schedule_step()

    def schedule_step(self) -> None:
        self.world.after(self.speed.step_seconds * self.world.random.uniform(1.0, self.speed.jitter), self.step)

    def poll(self) -> None:
        """Process pending operations without training, while the learner is joining, finishing or leaving."""
        if not self.alive or self.activity in ("train", "nothing") or self.world.now < self.frozen_until:
            return
        if self._has_ended():
            return
        self.boundary()
        if not self._has_ended() and (self.progress.has_work or not self._is_idle) and not self._is_polling:
            self._is_polling = True
            self.world.after(PAUSE_SECONDS, self._poll_again)

    def _poll_again(self) -> None:
        self._is_polling = False
        self.poll()

    @property
    def _is_idle(self) -> bool:
        return not any(steps or operations for steps, operations in self._planned)

    def _has_ended(self) -> bool:
        progress = self.progress
        if self.activity == "join" and progress.has_begun and self._is_idle:
            self.activity = (
                "finish" if progress.stage is Stage.RELEASED else "train"
            )  # a learner that joins after the end does not train
            progress.begin(self.world.now)
            self.schedule_step()
        elif self.activity == "finish" and progress.stage is not Stage.RELEASED:
            is_flushed = progress.counters.steps == self.steps  # as after `Leader._flush`
            for report in progress.final_messages() if is_flushed else ():
                self.send(report, {})
        elif self.activity == "finish" and progress.has_final_values and self._is_idle:
            self.activity, self.released = "nothing", True
            self.send(ms.Goodbye(reason="the run is over"), {})
        elif self.activity == "leave" and self._is_idle and not progress.unmerged_steps():
            self.activity, self.alive = "nothing", False
            self.send(ms.Goodbye(reason="enough"), {})
        elif self.activity == "leave":
            for message in progress.final_messages("enough"):
                self.send(message)
        return self.activity in ("train", "nothing")

    def boundary(self, steps: int = 0) -> None:
        """Plan new operations between two steps, and execute the operations that were planned ``lag`` steps ago."""
        capacity = WINDOW - sum(len(operations) for _, operations in self._planned) if self.speed.lag else 1 << 30
        self._planned.append((steps, self.progress.plan(capacity, self.world.now)))
        if len(self._planned) > self.speed.lag:
            steps, operations = self._planned.popleft()
            done = [(operation, self._execute(operation)) for operation in operations]
            for action in self.progress.record_executed(steps, steps, done):
                self._perform(action)

    def _execute(self, operation: Operation) -> Value | None:
        index, progress = operation.fragment_index, self.progress
        match operation.kind:
            case OperationKind.WELCOME:
                progress.clock.total_steps = progress.welcome.total_steps
            case OperationKind.SUPPLY:
                self.send(ms.Supplied(), {})
            case OperationKind.CUT:
                return self.live(index)
            case OperationKind.ADD:
                self._others[index] = plus(self._others[index], operation.payload)
            case OperationKind.WRITE:
                self._write(index, operation.payload)
            case OperationKind.START_OVER:
                self.started_over = True
                for own in progress.fragments:
                    self._write(own.index, own.anchor)
        progress.clock.advance_to(operation.outer_step)
        ours = (self.incarnation, BROKEN)
        for settled in operation.settled:  # the model must hold exactly the published steps of other learners
            if settled.keeps_local:
                continue
            live = self.live(settled.fragment_index)
            held = self.world.disk.published[settled.fragment_index, settled.version]
            assert all(live.get(who, 0) == held.get(who, 0) for who in live | held if who not in ours)
        return None

    def corrupt(self) -> None:
        """Corrupt the model, as a NaN loss would."""
        self._others = [plus(value, {BROKEN: 1}) for value in self._others]

    def _write(self, index: int, value: Value) -> None:
        self._others[index] = plus(value, {self.incarnation: self.steps}, -1)

    def live(self, index: int) -> Value:
        """Return the current local value of a fragment, including the inner steps that are not merged yet."""
        return plus(self._others[index], {self.incarnation: self.steps})
