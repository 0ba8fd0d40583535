"""Background communication between a learner and the syncer.

One daemon thread queues incoming network events. A second one handles them in order, and also encodes and hashes
fragments. The :class:`~hf_diloco.protocol.learner.state.LearnerState` is guarded by a lock that is released during
this work.
"""

import logging
import queue
import random
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial

import torch
from torch import Tensor

from hf_diloco import timebase as time
from hf_diloco.algorithm.arithmetic import exact_denormals
from hf_diloco.algorithm.arrival import write_correction
from hf_diloco.algorithm.codec import Encoded, decode, decoded_slabs, digest, encode, encoded_size, slabs
from hf_diloco.algorithm.grid import decode_exactly
from hf_diloco.algorithm.kernels import arithmetic_for, check_environment
from hf_diloco.core.fragment_values import fragment_values
from hf_diloco.core.fragments import Additions, Fragment, FragmentLayout, Shape
from hf_diloco.core.memory import BufferRecycler
from hf_diloco.core.packing import pack_tensors
from hf_diloco.data.leases.cursor import DataCursor, SavedRecords
from hf_diloco.errors import (
    DiLoCoError,
    LearnerEvictedError,
    LearnerRefusedError,
    MessageError,
    RunDivergedError,
    RunLostError,
)
from hf_diloco.learner.data.client import DataClient
from hf_diloco.learner.mask_check import MaskCheck
from hf_diloco.learner.model.snapshots import Snapshot
from hf_diloco.links.base import LearnerLink, LinkEvent, LinkUp, Received
from hf_diloco.links.host.loop import DEFAULT_TIMEOUT_SECONDS
from hf_diloco.links.port.stream import stall_seconds
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.data_records import FileList
from hf_diloco.protocol.learner.auxiliary_outbox import AuxiliarySnapshot
from hf_diloco.protocol.learner.counters import StepRate
from hf_diloco.protocol.learner.departure import Conditions, Departure
from hf_diloco.protocol.learner.last_upload import WithPayload
from hf_diloco.protocol.learner.life_cycle import OVER
from hf_diloco.protocol.learner.local_fragment import AppliedVersion, Arrival, PendingUpdate, SentUpdate
from hf_diloco.protocol.learner.operations import Operation
from hf_diloco.protocol.learner.state import Action, LearnerState
from hf_diloco.protocol.link_meter import probes
from hf_diloco.protocol.message_json import from_wire, to_wire
from hf_diloco.protocol.pace import Clock
from hf_diloco.protocol.saved_work import SavedWork
from hf_diloco.protocol.schedule import Schedule

logger = logging.getLogger(__name__)

_RECEIVE_SECONDS = 0.05  # `close` waits for the current call of `receive`
_PAUSE_SECONDS = 0.1  # between boundaries while idle
_SHORT_PAUSE_SECONDS = 0.005  # while operations are pending on other ranks
_HASTY_GOODBYE_SECONDS = 1.0
_EMPTY = torch.empty(0, dtype=torch.uint8)


def decoded(
    arrival: Arrival,
    payload: Tensor,
    num_values: int,
    *,
    carries: bool,
    accelerator: torch.device | None = None,
    buffers: BufferRecycler | None = None,
) -> tuple[Tensor | None, Tensor | None]:
    """Decode a fragment update received from the syncer. The results are allocated from ``buffers`` if given.

    Returns:
        A tuple of the new global parameters (None if the digest does not match) and the tensor to apply to the model.
        The latter is an additive correction if ``carries`` is set, a pinned copy of the global parameters if there is
        an ``accelerator``, and None otherwise, in which case the global parameters are applied directly.
    """
    message = arrival.publication
    anchor = arrival.anchor
    buffers = buffers or BufferRecycler(max_spares=0)
    value = buffers.allocate(num_values)
    needs_buffer = anchor is not None and (carries or accelerator is not None)
    to_apply = buffers.allocate(num_values, pinned_for=accelerator) if needs_buffer else None
    correction = to_apply if carries else None
    merged = arrival.merged
    own = Encoded(merged.payload, merged.update.wire_format, num_values) if merged else None
    is_on_grid = message.wire_format == ms.EXACT_FORMAT
    if message.is_difference and not is_on_grid and payload.numel() == encoded_size(num_values, message.wire_format):
        difference = Encoded(payload, message.wire_format, num_values)
        found = arithmetic_for("learner", num_values).advance(anchor, difference, own, value, correction)
    else:
        if is_on_grid:
            decode_exactly(payload, anchor, value)
        elif not message.is_difference:
            for _ in decoded_slabs(payload, message.wire_format, num_values, out=value):
                pass
        else:
            wire_formats = [*message.earlier_formats, message.wire_format] if payload.numel() else []
            _add_differences(value.copy_(anchor), payload, wire_formats)
        found = digest(value)
        if correction is not None:
            write_correction(value, anchor, own, correction)
    if found != message.digest:
        return None, None
    return value, to_apply if carries or to_apply is None else to_apply.copy_(value)


@exact_denormals()
def _add_differences(value: Tensor, payload: Tensor, wire_formats: Sequence[str]) -> None:
    """Add any number of encoded differences to ``value``, one at a time so that it is rounded as at the syncer."""
    end = 0
    for wire_format in wire_formats:
        start, end = end, end + encoded_size(len(value), wire_format)
        difference = payload[start:end].clone()  # decoding needs aligned memory
        for part, step in zip(slabs(value), decoded_slabs(difference, wire_format, len(value)), strict=True):
            part.add_(step)


def _padded(sent: SentUpdate, num_values: int, num_new_values: int) -> SentUpdate:
    """Return an update for a fragment that has grown since, which leaves the added values unchanged."""
    values = torch.zeros(num_new_values, dtype=torch.float32, device="cpu")
    if sent.payload.numel():  # else the update was not finite
        values[:num_values] = decode(sent.payload, sent.update.wire_format, (num_values,))
    return SentUpdate(replace(sent.update, wire_format="fp32"), encode(values, "fp32"))


def as_payload(content: bytes) -> Tensor:
    """Return a copy of the bytes as a tensor."""
    return torch.frombuffer(bytearray(content), dtype=torch.uint8) if content else _EMPTY


def _incompressible(num_bytes: int) -> Tensor:
    """Return bytes that a compressing tunnel cannot shrink, without touching the script's random state."""
    return as_payload(random.Random(0).randbytes(num_bytes))


class Exchange:
    """Manages the connection to the syncer, the background threads and the ``LearnerState``."""

    def __init__(
        self,
        learner_id: int,
        link: LearnerLink,
        hello: ms.Hello,
        clock: Clock,
        *,
        accelerator: torch.device | None = None,
    ) -> None:
        check_environment()
        is_on_accelerator = accelerator is not None or hello.stands_for > 0
        # A caller needs the lock only to change what the background threads also change.
        self.state = LearnerState(learner_id, hello, clock, is_on_accelerator=is_on_accelerator)
        self.departure = Departure(self.state, stall_seconds(DEFAULT_TIMEOUT_SECONDS))
        self.fragments: Sequence[Fragment] = ()  # set on admission
        self.final_buffers = b""
        self.data: DataClient | None = None  # set when training begins, if the run distributes data
        self.file_lists: Callable[[Sequence[int]], tuple[FileList, ...]] | None = None  # answers SendFileKeys
        self._learner_id = learner_id
        self._link = link
        self._accelerator = accelerator  # to which updates go
        self._buffers = BufferRecycler(max_spares=1 if accelerator else 2)  # the unpinned results of one `decoded` call
        self._build_layout = partial(FragmentLayout.build, dict(hello.shapes))
        self._requested_names: tuple[str, ...] = ()
        self._mask_check = MaskCheck()
        self._notices: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._bytes_sent = self._bytes_received = 0  # payloads
        self._has_news = False  # the state has changed since the last pause
        self._changed = threading.Condition()
        self._work: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._closing = threading.Event()
        self._threads = [
            threading.Thread(target=target, name=f"hf-diloco {name}", daemon=True)
            for target, name in ((self._receive, "receive"), (self._run, "exchange"))
        ]

    # -------------------------------------------------------------------------------- called by the training thread

    def open(self) -> None:
        self.state.phases.opened_at = time.monotonic()
        self._link.open()
        for thread in self._threads:
            thread.start()

    def close(self, *, drain_seconds: float = 0.0) -> None:
        """Stop the background threads and close the connection. Safe to call more than once."""
        if self._closing.is_set():
            return
        self._closing.set()
        self._work.put(None)
        for thread in self._threads:
            if thread.is_alive() and thread is not threading.current_thread():
                thread.join(timeout=drain_seconds + 5.0)
        self._buffers.clear()
        self.departure.close()
        self._link.close(drain_seconds=drain_seconds)

    def check(self) -> None:
        """Re-raise the fatal error from a background thread, if there is one."""
        if self.state.fatal is not None:
            if isinstance(self.state.fatal, DiLoCoError):
                raise self.state.fatal
            raise DiLoCoError(f"the exchange with the syncer failed: {self.state.fatal!r}") from self.state.fatal

    @property
    def is_over(self) -> bool:
        """Whether the syncer has stopped this learner, or all of the run's data is trained."""
        return self.state.stage in OVER or (self.data is not None and self.data.cursor.is_complete)

    def queued_bytes(self) -> int:
        return self._link.queued_bytes()

    def last_error(self) -> str | None:
        return self._link.last_error()

    def notices(self) -> list[str]:
        """Return the user-facing notices received from the syncer since the last call."""
        return [self._notices.get() for _ in range(self._notices.qsize())]

    def distribute(self, cursor: DataCursor) -> None:
        """Create the client that requests training data assignments from the syncer."""
        self.data = DataClient(cursor, self.state, self._changed, self.send)

    def begin(self) -> None:
        with self._changed:
            self.state.begin(time.monotonic())

    def step(self, loss: float | None, rate: StepRate | None = None) -> None:
        with self._changed:
            self.state.step(loss, time.monotonic(), rate)

    def plan(self, max_operations: int, *, has_lag: bool = False) -> list[Operation]:
        """Return the operations to schedule now. Set ``has_lag`` if they will only run after the next step."""
        with self._changed:
            return self.state.plan(max_operations, time.monotonic(), self.state.num_free_copies(has_lag=has_lag))

    def plan_schedule(self, num_new_steps: int) -> Schedule | None:
        with self._changed:
            return self.state.plan_schedule(num_new_steps)

    def record_observed_step(self, num_by_hand: int, counts_by_itself: bool, count_varies: bool) -> None:
        with self._changed:
            self.state.record_observed_step(num_by_hand, counts_by_itself, count_varies)

    def record_schedule(self, schedule: Schedule) -> None:
        with self._changed:
            self.send(self.state.record_schedule(schedule))

    def request_parameters(self, names: tuple[str, ...]) -> None:
        """Ask the run to add these parameters to its layout, unless that is done. Each connection asks again."""
        if names != self._requested_names:
            self._requested_names = names
            with self._changed:
                self.state.describe(unfrozen=names)
                self.send(ms.AddParameters(names=names))

    def extend_anchors(self, fragments: Sequence[Fragment], first_values: Mapping[str, Tensor]) -> None:
        """Append the additions to the global parameters. No update can arrive, as the syncer awaits a new ``Hello``."""
        for fragment in fragments:
            local = self.state.fragments[fragment.index]
            if local.anchor is not None:
                local.anchor = fragment_values(fragment, first_values, local.anchor)

    def announce_layout(self, shapes: Mapping[str, Shape], additions: Additions) -> None:
        """Begin the connection again with an extended layout, once the updates of the earlier one are encoded."""
        self._work.put(partial(self._announce_layout, dict(shapes), additions))

    def set_names_to_reset(self, names: Collection[str]) -> None:
        """Name the auxiliary state that a reset must fetch from the syncer."""
        with self._changed:
            self.state.fetch.names_to_reset = names

    def choose_auxiliary(self, sizes: Mapping[str, int]) -> set[str]:
        """Return the changed tensors that should be read and sent now, given their sizes in bytes."""
        with self._changed:
            return self.state.choose_auxiliary(sizes, self._bytes_sent, self._bytes_received)

    def hold_auxiliary(self, read: Callable[[], dict[str, Tensor]], *, is_last: bool = False) -> None:
        """Keep a snapshot of auxiliary state from the step that :meth:`step` has just recorded."""
        if not is_last:
            # Other ranks may be sending their parts, so even a snapshot that is dropped must be completed.
            read = cache(read)
            self._work.put(read)
        with self._changed:
            self.state.hold_auxiliary(read, is_last=is_last)

    def complete_boundary(self, steps: int, tokens: int, done: Sequence[tuple[Operation, Snapshot | None]]) -> None:
        """Record the step count, token count and completed operations, and send any resulting messages."""
        for _, live in done:
            if live is not None:
                self._work.put(live.result)  # resolve even an unused snapshot: other ranks may be sending it
        with self._changed:
            actions = self.state.record_executed(steps, tokens, done)
            self._has_news = self._has_news or bool(done)
        settled = [action for action in actions if isinstance(action, AppliedVersion)]
        for one in settled:
            logger.debug(
                "[learner %d] holds version (%d, %d) of fragment %d%s",
                self._learner_id,
                *one.version,
                one.fragment_index,
                " as its anchor only" if one.keeps_local else "",
            )
        overwritten = [one.overwritten_steps for one in settled if one.overwritten_steps]
        if overwritten and self._carries:  # expected with `overwrite`
            logger.warning(
                "[learner %d] the global parameters replaced local progress in %d of %d fragments (up to %d unmerged "
                "steps)",
                self._learner_id,
                len(overwritten),
                len(self.fragments),
                max(overwritten),
            )
        for action in actions:
            self._perform(action)

    def pause(self, *, is_idle: bool) -> None:
        """Block until the state changes or a short timeout expires.

        If ``is_idle`` is set, the timeout is longer, and a change since the last call ends the pause immediately.
        """
        with self._changed:
            has_news = self._has_news
            self._has_news = False
            has_work = self.state.has_work and self.state.num_free_copies(has_lag=False) != 0
            if not is_idle or not (has_work or has_news):
                self._changed.wait(_PAUSE_SECONDS if is_idle else _SHORT_PAUSE_SECONDS)

    def poll_departure(self, *, is_signalled: bool) -> None:
        """Advance :attr:`departure`, and send its messages."""
        conditions = Conditions(time.monotonic(), is_signalled, is_uploading=self.queued_bytes() > 0)
        with self._changed:
            outgoing = self.departure.poll(conditions)
        for action in outgoing:
            self._perform(action)

    def send_goodbye(self) -> float:
        """Send the last messages, and return the seconds for which the connection may stay open to deliver them."""
        is_hasty = not self.departure.has_sent_all and self.queued_bytes() > 0
        self.send(self.state.report())  # the final token counts
        if is_hasty:  # without a payload, the goodbye overtakes the uploads for which no time is left
            self.send(self.departure.goodbye)
            return _HASTY_GOODBYE_SECONDS
        self.send_last(self.departure.goodbye)
        return self.departure.goodbye_seconds

    def saved_work(self) -> tuple[SavedWork, SavedRecords | None]:
        """Return the counters and the data records for a checkpoint."""
        with self._changed:
            work = self.state.saved_work()
            return work, self.data.cursor.saved(work.trained.steps) if self.data else None

    def metrics(self, default_rate: float | None = None) -> dict[str, float]:
        """Return the metrics from :meth:`LearnerState.metrics`, plus the number of payload bytes sent and received."""
        with self._changed:
            metrics = self.state.metrics()
        if default_rate is not None:
            metrics.setdefault("diloco/learning_rate", default_rate)
        return {**metrics, "diloco/bytes_sent": self._bytes_sent, "diloco/bytes_received": self._bytes_received}

    def send(self, message: ms.Message, payload: Tensor | None = None) -> None:
        if self.data is not None and isinstance(message, ms.Update | ms.Progress | ms.Goodbye):
            self.data.report(is_last=isinstance(message, ms.Goodbye))
        if payload is not None and self.state.link.is_up and not isinstance(message, ms.Probe):
            with self._changed:
                self._bytes_sent += payload.numel()
        num_bytes = 0 if payload is None else payload.numel()
        self._link.send(self.state.stamped(message, num_bytes, time.monotonic()), payload)

    def do_later(self, work: Callable[[], object]) -> None:
        """Run ``work`` in the background thread. Any exception is re-raised at the next training step."""
        self._work.put(work)

    def send_last(self, message: ms.Message) -> None:
        """Queue a message to be sent after all pending background work and payloads."""
        self._work.put(partial(self.send, message, _EMPTY))

    # ------------------------------------------------------------------------------------------- background threads

    def _receive(self) -> None:
        try:
            while not self._closing.is_set():
                if (event := self._link.receive(_RECEIVE_SECONDS)) is not None:
                    self._work.put(partial(self._on_event, event, time.monotonic()))
        except Exception as error:  # without this thread, the learner would train on and never be merged again
            self._fail(error)

    def _run(self) -> None:
        while (item := self._work.get()) is not None:
            try:
                item()
            except Exception as error:
                self._fail(error)

    def _notify(self) -> None:
        """End the current pause, or the next one if the training thread is busy. The caller must hold the lock."""
        self._has_news = True
        self._changed.notify_all()

    def _fail(self, error: Exception) -> None:
        if not isinstance(error, DiLoCoError):
            logger.error("[learner %d] the exchange with the syncer failed", self._learner_id, exc_info=error)
        with self._changed:
            self.state.fatal = self.state.fatal or error
            self._notify()

    def _on_event(self, event: LinkEvent, arrived_at: float) -> None:
        if isinstance(event, Received):
            try:
                self._on_message(event.message, event.payload, arrived_at)
            finally:
                event.release()
            return
        with self._changed:
            if isinstance(event, LinkUp):
                if self.state.link.was_up:
                    logger.warning("[learner %d] reconnected to the syncer", self._learner_id)
                self._send_hello()
            elif event.fatal is not None:
                self._fail(event.fatal)
            else:
                if self.state.link.is_up:
                    logger.warning(
                        "[learner %d] disconnected from the syncer: %s; %s",
                        self._learner_id,
                        event.reason,
                        "training continues" if self.state.has_trained else "reconnecting",
                    )
                self.state.link_down(time.monotonic(), is_starting=event.is_starting)
            self._notify()

    def _send_hello(self) -> None:
        """Begin a connection. The caller must hold the lock, so that this is the first message."""
        if self.data is not None:
            self.data.cursor.link_up()
        hello = self.state.link_up()
        from_wire(to_wire(hello))  # raises if malformed; the syncer would reject it forever
        self.send(hello)

    def _announce_layout(self, shapes: dict[str, Shape], additions: Additions) -> None:
        self._build_layout = partial(FragmentLayout.build, shapes, additions=additions)
        earlier = self.fragments
        self.fragments = self._build_layout(len(earlier)).fragments if earlier else ()
        with self._changed:
            for local, before, after in zip(self.state.fragments, earlier, self.fragments, strict=True):
                if local.shipped is not None:  # The syncer may have merged it.
                    local.shipped = _padded(local.shipped, before.num_parameters, after.num_parameters)
            self.state.describe(shapes=tuple(shapes.items()), additions=additions)
            if self.state.link.is_up:
                self._send_hello()
            self._notify()

    def _on_message(self, message: ms.Message, payload: Tensor | None, arrived_at: float) -> None:
        welcome = self.state.welcome if isinstance(message, ms.SendProbes) else message
        if isinstance(welcome, ms.Welcome):
            for probe in probes(welcome):
                self.send(probe, _incompressible(probe.num_bytes) if probe.num_bytes else None)
        if isinstance(message, ms.SupplyAuxiliary) and payload is not None:
            value = payload.clone().view(getattr(torch, message.dtype)).view(message.shape)
            with self._changed:
                self.state.fetch.receive(message, value)
        elif isinstance(message, ms.Notice) and not message.is_advice:
            self._notices.put(message.text)
        elif isinstance(message, ms.Notice | ms.Waiting):
            logger.warning("[learner %d] %s", self._learner_id, message.text)
        elif isinstance(message, ms.SendFileKeys) and self.file_lists is not None:
            other_files = self.file_lists(message.versions)
            with self._changed:
                self.send(self.state.hello_with(other_files=other_files))
        elif isinstance(message, ms.Released) and payload is not None:
            self.final_buffers = payload.numpy().tobytes()
        elif isinstance(message, ms.Refused):
            kind = LearnerEvictedError if message.is_evicted else LearnerRefusedError
            kind = RunLostError if message.is_run_lost else kind
            kind = RunDivergedError if message.has_diverged else kind
            refusal = kind(f"The syncer rejected learner {self._learner_id}: {message.reason}")
            refusal.is_final = message.is_final
            self._fail(refusal)
        elif isinstance(message, ms.UpdateRefused):
            self._mask_check.check(message)
            logger.log(
                logging.ERROR if message.start_over else logging.INFO,  # otherwise its steps are sent again
                "[learner %d] the syncer rejected an update of fragment %d: %s%s",
                self._learner_id,
                message.fragment_index,
                message.reason,
                "; training continues from the global parameters" if message.start_over else "",
            )
        elif isinstance(message, ms.Welcome) and not self.fragments:
            self.fragments = self._build_layout(message.num_fragments).fragments
        with self._changed:
            if isinstance(message, ms.DataLease) and self.data is not None:
                self.data.cursor.receive(message, time.monotonic())
            action = self.state.handle(message, arrived_at)
            self._notify()
        if isinstance(action, Arrival):
            if payload is None:
                raise MessageError(f"The syncer sent fragment {action.publication.fragment_index} without a payload.")
            self._bytes_received += payload.numel()
            self._advance(partial(self.state.decoded, action, *self._decode(action, payload)))
        elif action is not None:
            self._perform(action)

    def _advance(self, change: Callable[[], Action | None]) -> None:
        with self._changed:
            action = change()
            self._notify()
        if action is not None:
            self._perform(action)

    def _perform(self, action: Action | WithPayload) -> None:
        if isinstance(action, SentUpdate):
            self.send(action.update, _EMPTY if action.payload is None else action.payload)
        elif isinstance(action, WithPayload):
            message, content = action
            self.send(message, as_payload(content) if isinstance(content, bytes) else pack_tensors(content))
        elif isinstance(action, PendingUpdate):
            self._work.put(partial(self._encode, action))
        elif isinstance(action, AppliedVersion):
            self._work.put(partial(self._confirm, action))
        elif isinstance(action, Arrival):
            self._work.put(partial(self._compare, action))
        elif isinstance(action, AuxiliarySnapshot):
            self._work.put(partial(self._send_auxiliary, action))
        else:
            self.send(action)

    def _send_auxiliary(self, snapshot: AuxiliarySnapshot) -> None:
        if values := snapshot.read():
            self.send(ms.AuxiliaryUpdate(global_step=snapshot.global_step), pack_tensors(values))

    def _confirm(self, settled: AppliedVersion) -> None:
        self.send(settled.acknowledgement(settled.digest if settled.live is None else digest(settled.live.result())))

    @property
    def _carries(self) -> bool:
        return self.state.welcome is not None and self.state.welcome.on_arrival == "carry"

    def _decode(self, arrival: Arrival, payload: Tensor) -> tuple[Tensor | None, Tensor | None]:
        message = arrival.publication
        size = self.fragments[message.fragment_index].num_parameters
        value, to_apply = decoded(
            arrival, payload, size, carries=self._carries, accelerator=self._accelerator, buffers=self._buffers
        )
        if value is None:
            logger.error(
                "[learner %d] fragment %d of outer step %d has the wrong digest; requesting the full fragment",
                self._learner_id,
                message.fragment_index,
                message.version.outer_step,
            )
        if self._carries:
            return value, to_apply
        arrival.pinned_value = to_apply
        return value, None

    def _compare(self, offer: Arrival) -> None:
        """Compare the local fragment with the digest from the syncer, and skip the download if they match."""
        live = offer.live.result()
        offer.live = None
        # The anchor is a copy, because PyTorch never returns pinned memory to the system.
        value = self._buffers.allocate(len(live)).copy_(live)
        self._advance(partial(self.state.compared, offer, value, digest(value)))

    def _encode(self, cut: PendingUpdate) -> None:
        assert cut.update is not None
        arithmetic = arithmetic_for("learner", len(cut.anchor))
        live = cut.live.result()
        self._mask_check.record(cut.update.round, self.fragments[cut.ask.fragment_index], cut.anchor, live)
        try:
            payload = arithmetic.encode_difference(cut.anchor, live, cut.update.wire_format)
        except ValueError as error:  # NaN or infinite values: an empty payload, which the syncer refuses and counts
            logger.error("[learner %d] fragment %d: %s", self._learner_id, cut.ask.fragment_index, error)
            payload = _EMPTY
        self._advance(partial(self.state.encoded, cut, payload))
