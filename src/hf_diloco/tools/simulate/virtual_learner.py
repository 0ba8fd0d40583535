"""A learner in virtual time: the real ``Exchange`` and data client, driven by events instead of a training loop."""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol, cast

import torch
from torch import Tensor

from hf_diloco.algorithm.part_sizes import SizeCounter
from hf_diloco.core.fragments import Fragment
from hf_diloco.core.spans import Spans, positions_of
from hf_diloco.data.leases.cursor import DataCursor
from hf_diloco.errors import LearnerRefusedError
from hf_diloco.learner.exchange import Exchange
from hf_diloco.learner.joining import fragment_upload
from hf_diloco.learner.model.snapshots import Snapshot
from hf_diloco.learner.notice import Notice
from hf_diloco.links.base import LearnerLink, LinkDown, LinkEvent, LinkUp, Received
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.counters import StepRate
from hf_diloco.protocol.learner.life_cycle import Leaving
from hf_diloco.protocol.learner.local_fragment import PendingUpdate
from hf_diloco.protocol.learner.operations import Operation, OperationKind
from hf_diloco.protocol.learner.position import Position
from hf_diloco.protocol.learner.step_examples import StepRead
from hf_diloco.protocol.pace import Clock
from hf_diloco.protocol.schedule import Schedule
from hf_diloco.tools.simulate.real_size import Costs
from hf_diloco.tools.simulate.virtual_network import Agenda, Channel, Speed, Worker
from hf_diloco.tools.simulate.virtual_optimizer import VirtualOptimizer

_EMPTY = torch.empty(0, dtype=torch.uint8)
_POLLS_PER_NOTICE = 100


class Model(Protocol):
    """Interface for a simulated learner's model. Fragments are flat fp32 vectors.

    Some attributes are optional. ``loss`` and ``mean_rate`` are reported to the syncer after each step. Before each
    step, ``schedule`` is set to the run's :class:`~hf_diloco.protocol.schedule.Schedule`, whose factors the model
    should apply, and ``positions`` to the list of the step's examples, if the run distributes data. ``adapters`` names
    the tensors of an adapter, and ``uses_muon`` declares that optimizer. ``step_spec`` describes its step, and
    ``is_untrained`` says that it trains from scratch.

    A model with a list of PyTorch ``optimizers`` and their ``weights`` by name starts and summarizes them as a real
    learner does. ``max_gradient_norm`` declares its clipping.
    """

    shapes: dict[str, tuple[int, ...]]  # of the trainable tensors

    def begin_step(self, global_step: int) -> None:
        """Begin an inner step, given the step of its scheduler. The model is not modified until :meth:`end_step`."""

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


@dataclass
class Milestones:
    """When a learner process reached each stage of its life, in virtual seconds."""

    started_at: float
    first_step_at: float | None = None
    last_step_at: float | None = None  # when that step ended
    exited_at: float | None = None


@dataclass(eq=False)
class _Connection:
    upload: Channel
    download: Channel
    num_queued_bytes: int = 0  # of uploads


class _InlineExchange(Exchange):
    """An exchange whose background work is done by its caller."""

    delay_encoding: Callable[[int, Callable[[], None]], None]  # takes the index of the fragment, and the work

    def _encode(self, cut: PendingUpdate) -> None:
        self.delay_encoding(cut.ask.fragment_index, partial(super()._encode, cut))

    def handle(self, event: LinkEvent, now: float) -> None:
        self._on_event(event, now)
        self.work()

    def work(self) -> None:
        while not self._work.empty() and (item := self._work.get()):
            item()


class VirtualLearner:
    """One process of a single-rank learner. It is also the link of its own exchange.

    ``deliver`` is called with each of its messages when that reaches the syncer. The initial parameters take no time
    unless ``uploads_base`` is set.
    """

    def __init__(
        self,
        agenda: Agenda,
        learner_id: int,
        hello: ms.Hello,
        model: Model,
        speed: Speed,
        *,
        deliver: Callable[[VirtualLearner, ms.Message, Tensor | None], None],
        seed: int,
        uploads_base: bool,
        costs: Costs,
    ) -> None:
        self.learner_id = learner_id
        self.hello = hello
        self.model = model
        self.speed = speed
        self.link: _Connection | None = None  # messages in flight are lost with it
        self.bytes_moved = 0  # of payloads, in both directions
        self.paused_seconds = 0.0  # added to the current step
        self.milestones = Milestones(agenda.now)
        self._agenda = agenda
        self._deliver = deliver
        self._uploads_base = uploads_base
        self._step_jitter = random.Random(f"steps {seed} {hello.incarnation}")
        self._link_jitter = random.Random(f"link {seed} {hello.incarnation}")
        self._exchange = _InlineExchange(learner_id, cast(LearnerLink, self), hello, Clock())
        self._exchange.delay_encoding = self._delay_encoding
        self._optimizer = VirtualOptimizer(learner_id, model, self._exchange, hello.step.num_examples)
        self._costs = costs
        self._background = Worker(agenda)
        self.copy_seconds = 0.0  # in total, to and from the accelerator
        self.state = self._exchange.state
        self._schedule: Schedule | None = None  # set by the first `Welcome`
        self._position = Position(self.state.clock, lambda: self._schedule or Schedule())
        self._position.num_script_steps = hello.total_steps or 0
        self._batch: Spans = ()
        self._size_counter = SizeCounter()
        self._batch_share = 1.0  # The current step has this part of the script's batches.
        self._waits: Callable[[], None] | None = self._wait_for_start  # None during a step
        self._poll_at = 0.0
        self._preemption: tuple[Notice, float] | None = None  # with the time of the signal

    @property
    def is_alive(self) -> bool:
        """Whether the process is running."""
        return self.milestones.exited_at is None

    @property
    def tokens(self) -> int:
        """The number of tokens that this learner process has trained on."""
        return self.state.counters.tokens

    def exit(self) -> None:
        """End the process. The messages that it has sent still arrive unless it is disconnected."""
        if self.is_alive:
            self.milestones.exited_at = self._agenda.now

    def preempt(self, notice_seconds: float = 30.0) -> None:
        """Leave after the current step, as a real learner does that takes no time to save its checkpoint."""
        self._preemption = Notice.lasting(notice_seconds), self._agenda.now
        if self._waits is not None and self._waits != self._wait_to_leave:
            self._drain(*self._preemption)

    # The link

    def connect(self) -> None:
        """Connect to the syncer."""
        channel = partial(Channel, self._link_jitter, size_factor=self.hello.size_factor)
        self.link = _Connection(channel(is_upload=True), channel(is_upload=False))
        self._handle(LinkUp(self.learner_id))

    def disconnect(self) -> None:
        """Drop the connection to the syncer."""
        self.link = None
        self._handle(LinkDown(self.learner_id, "cut off"))

    def download(self, message: ms.Message, payload: Tensor | None) -> None:
        """Deliver a message from the syncer to this learner after the simulated transfer."""
        if (link := self.link) is not None:
            event = Received(self.learner_id, message, payload)
            self.bytes_moved += 0 if payload is None else payload.nbytes
            arrives_at = link.download.arrival_time(self._agenda.now, payload, self.speed)
            self._agenda.at(arrives_at, lambda: self._handle(event) if self.link is link else None)

    def send(self, message: ms.Message, payload: Tensor | None = None) -> None:
        """Deliver a message to the syncer after the simulated transfer."""
        if (link := self.link) is None:
            return
        is_free = isinstance(message, ms.SupplyFragment | ms.Supplied) and not self._uploads_base
        num_bytes = 0 if payload is None else payload.nbytes
        link.num_queued_bytes += num_bytes
        self.bytes_moved += 0 if is_free else num_bytes

        def arrive() -> None:
            link.num_queued_bytes -= num_bytes
            if self.link is link:
                self._deliver(self, message, payload)

        self._agenda.at(link.upload.arrival_time(self._agenda.now, None if is_free else payload, self.speed), arrive)

    def queued_bytes(self) -> int:
        """Return the size of the uploads that have not arrived."""
        return 0 if self.link is None else self.link.num_queued_bytes

    # The background thread

    def _size_of(self, fragment_index: int) -> int:
        return self._exchange.fragments[fragment_index].num_parameters

    def _delay_encoding(self, fragment_index: int, encode: Callable[[], None]) -> None:
        def finish() -> None:
            if self.is_alive:
                encode()
                self._wake()

        if self._costs.coding:
            self._background.submit(self._size_of(fragment_index) * (self._costs.copy + self._costs.coding), finish)
        else:
            encode()

    def _handle(self, event: LinkEvent) -> None:
        seconds = 0.0
        if isinstance(event, Received) and isinstance(event.message, ms.Publication) and self._exchange.fragments:
            seconds = self._size_of(event.message.fragment_index) * self._costs.coding
        self._background.submit(seconds, partial(self._process, event, self._agenda.now))

    def _process(self, event: LinkEvent, arrived_at: float) -> None:
        if not self.is_alive:
            return
        self._exchange.handle(event, arrived_at)
        if isinstance(self._exchange.state.fatal, LearnerRefusedError):
            self.exit()
        self._wake()

    # The waits of `Leader`

    def _wait(self, check: Callable[[], None]) -> None:
        self._waits = check
        self._wake()

    def _wake(self) -> None:
        if self.is_alive and self._waits is not None:
            while self.state.has_work:
                if not self._boundary(steps=0, tokens=0):
                    break  # the remaining reads wait until others are encoded
            self._waits()

    def _wait_for_start(self) -> None:
        welcome = self.state.welcome
        if welcome is None or not self.state.has_begun:
            return
        self._optimizer.begin()
        if self.hello.data is not None and welcome.data is not None:
            self._exchange.distribute(DataCursor(self.learner_id, self.hello.data, welcome.data))
            self._position.begin_data(welcome.data, self.hello.data)
        self._exchange.begin()
        self._continue()

    def _wait_for_data(self) -> None:
        data = self._exchange.data
        assert data is not None
        if self._is_over or data.cursor.has_data(is_linked=self.state.link.is_up):
            self._exchange.begin()
            self._continue()
        else:
            self._poll(data.poll)

    def _wait_for_end(self) -> None:
        if self._is_over or not self._position.expects_end:
            self._exchange.begin()
            self._continue()
        else:
            self._poll(lambda: self._exchange.send(replace(self.state.report(), expects_end=True)))

    def _poll(self, ask: Callable[[], object]) -> None:
        if self._agenda.now >= self._poll_at:
            ask()
            self._poll_at = self._agenda.now + self.speed.step_seconds / 2
            self._agenda.at(self._poll_at, self._wake)

    def _wait_for_release(self) -> None:
        self._exchange.poll_departure(is_signalled=False)
        if self.state.has_final_values:
            self._restore()
            self._say_goodbye()

    def _drain(self, notice: Notice, signalled_at: float) -> None:
        now = self._agenda.now
        rest = notice.after(now - signalled_at)
        self._exchange.departure.drain("preempted", now, rest.drain_seconds, rest.send_seconds, notice.drain_seconds)
        self._waits = self._wait_to_leave
        self._wake_every(rest.seconds / _POLLS_PER_NOTICE)

    def _wake_every(self, seconds: float) -> None:
        self._wake()
        if self.is_alive:
            self._agenda.after(seconds, partial(self._wake_every, seconds))

    def _wait_to_leave(self) -> None:
        stage, departure = self.state.leaving, self._exchange.departure
        if stage is Leaving.SAVING:
            self._optimizer.hold_last()
            departure.leave(departure.goodbye, self._agenda.now)
        elif stage is Leaving.CLOSING:
            self._say_goodbye()
        else:
            self._exchange.poll_departure(is_signalled=True)
        if self.state.leaving is not stage:
            self._wait_to_leave()

    def _say_goodbye(self) -> None:
        self._exchange.send_goodbye()
        self._exchange.work()
        self.exit()

    # Steps

    @property
    def _is_over(self) -> bool:
        return self._exchange.is_over or not self._position.has_step_left

    def _continue(self) -> None:
        data, schedule = self._exchange.data, self._schedule
        assert schedule is not None
        if self._preemption is not None:
            self._drain(*self._preemption)
        elif self._is_over:
            self._optimizer.hold_last()
            self._exchange.departure.finish()
            self._wait(self._wait_for_release)
        elif self._position.expects_end:
            self._wait(self._wait_for_end)
        elif data is None:
            self._take_batches(schedule)
            self._begin_step()
        elif (allotment := data.allot(round(self._take_batches(schedule) * data.cursor.spec.step_size), 0)).spans:
            self._batch = allotment.spans
            self._tell_model("positions", list(positions_of(self._batch)))
            self._position.num_read = allotment.progress
            self._position.follow_data(allotment.schedule_step)
            self._begin_step()
        else:
            if self.state.has_trained:
                self._exchange.send(self.state.report())
            self._wait(self._wait_for_data)

    def _take_batches(self, schedule: Schedule) -> float:
        """Choose the share of the script's examples that the next step has, and return it."""
        step, share = self.hello.step, schedule.batch_share
        self._batch_share = self._size_counter.take(step.units_around(share)) / step.num_units(share)
        return self._batch_share

    def _tell_model(self, name: str, value: object) -> None:
        if hasattr(self.model, name):
            setattr(self.model, name, value)

    def _begin_step(self) -> None:
        self._waits = None
        if self.milestones.first_step_at is None:
            self.milestones.first_step_at = self._agenda.now
        self._tell_model("schedule", self._schedule)
        self.model.begin_step(self._position.schedule_step)
        seconds = self.speed.seconds_for(self._batch_share)
        self._agenda.after(self.speed.vary(seconds, self._step_jitter), self._end_step)

    def _end_step(self) -> None:
        if not self.is_alive:
            return
        if self.paused_seconds:
            self._agenda.after(self.paused_seconds, self._end_step)
            self.paused_seconds = 0.0
            return
        tokens = self.model.end_step()
        self.milestones.last_step_at = self._agenda.now
        if self._exchange.data is not None:
            self._exchange.data.read(self._batch)
        else:
            step = self.hello.step
            self.state.counters.record_read(StepRead(round(self._batch_share * step.num_examples * step.num_by_hand)))
        applied: Schedule = getattr(self.model, "schedule", Schedule())
        rate = StepRate(damping_factor=applied.damping_factor, mean_rate=getattr(self.model, "mean_rate", 1.0))
        self._exchange.step(getattr(self.model, "loss", None), rate)
        assert self._schedule is not None
        self._optimizer.step(self._schedule)
        self._boundary(steps=1, tokens=tokens)
        self._continue()

    def _boundary(self, *, steps: int, tokens: int) -> bool:
        """Run the operations that are due, and return whether there were any."""
        exchange = self._exchange
        planned = exchange.plan(1 << 30)
        replacement = None
        if self._schedule is not None:
            self._schedule = self._schedule.after(steps)
            replacement = exchange.plan_schedule(steps)
        exchange.complete_boundary(steps, tokens, [(one, self._execute(one)) for one in planned])
        if replacement is not None:
            self._schedule = replacement
            self.state.clock.follow(replacement)
            exchange.record_schedule(replacement)
        exchange.work()
        if steps:
            self._charge_copies(planned)
        return bool(planned)

    def _charge_copies(self, operations: list[Operation]) -> None:
        """Count the time of copies. Writes delay the next step, while reads run on a side stream."""
        for operation in operations:
            if not operation.kind.concerns_all:
                seconds = self._size_of(operation.fragment_index) * self._costs.copy
                self.copy_seconds += seconds
                if operation.kind.has_payload:
                    self.paused_seconds += seconds

    def _execute(self, operation: Operation) -> Snapshot | None:
        welcome = self.state.welcome
        assert welcome is not None
        fragment = self._exchange.fragments[operation.fragment_index]
        match operation.kind:
            case OperationKind.WELCOME:
                self._position.begin(welcome)
                self._schedule = self._schedule or Schedule(decay_factor=welcome.weight_decay_factor)
            case OperationKind.SUPPLY:
                for one in self._exchange.fragments:
                    self._exchange.send(*fragment_upload(one, self.model.read(one)))
                self._exchange.send(ms.Supplied(is_untrained=getattr(self.model, "is_untrained", False)), _EMPTY)
            case OperationKind.CUT:
                values = self.model.read(fragment)
                return Snapshot(lambda: values)
            case OperationKind.ADD:
                self.model.add_(fragment, operation.payload)
            case OperationKind.MIX:
                self.model.write_(fragment, operation.payload.lerp(self.model.read(fragment), welcome.local_mix))
            case OperationKind.WRITE:
                self.model.write_(fragment, operation.payload)
            case OperationKind.START_OVER:
                self._restore()
                self._optimizer.reset(operation.auxiliary)
            case OperationKind.EVALUATE:
                self._exchange.send(ms.Evaluated(outer_step=self.state.clock.global_step, loss=None, score=None))
        self.state.clock.advance_to(operation.outer_step)
        return None

    def _restore(self) -> None:
        for fragment, local in zip(self._exchange.fragments, self.state.fragments, strict=True):
            self.model.write_(fragment, local.anchor)
