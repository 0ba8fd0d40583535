"""A connection of the direct transport, used by both the learner and the syncer.

Heartbeats, acknowledgements and messages without a payload are sent on the control stream, so that large payloads do
not delay them. Payloads are split across parallel data streams.

A control frame is a `CONTROL_HEADER` and a body. A payload is a `PAYLOAD_HEADER`, JSON and the payload's bytes, sent in
the chunks of a `Stripe`. Integers are big-endian.
"""

import enum
import json
import struct
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from socket import socket
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hf_diloco.core.memory import new_buffer
from hf_diloco.errors import MessageError
from hf_diloco.links.direct.flow_control import STATUS, ReceiveWindow, SendWindow
from hf_diloco.links.host.buffers import MAX_PAYLOAD_BYTES
from hf_diloco.links.host.channel import MAX_FRAME_BYTES
from hf_diloco.links.host.loop import tick_seconds
from hf_diloco.links.port.stream import Liveness, Stream, StreamError
from hf_diloco.links.port.stripe import Stripe
from hf_diloco.links.transports import Arrival, Document


class FrameKind(enum.IntEnum):
    """Frame types on the control stream."""

    MESSAGE = 1  # JSON
    STATUS = 2  # `STATUS`; also the heartbeat
    STATUS_REQUEST = 3  # empty
    BYE = 4  # the reason, in UTF-8
    READY = 5  # empty; the learner has opened its data streams


CONTROL_HEADER = struct.Struct("!BI")  # kind, size
PAYLOAD_HEADER = struct.Struct("!IQQ")  # size of the JSON, size of the payload, control messages sent before it
_MAX_REASON_BYTES = 1024
_MAX_SIZES = {
    FrameKind.MESSAGE: MAX_FRAME_BYTES,
    FrameKind.STATUS: STATUS.size,
    FrameKind.STATUS_REQUEST: 0,
    FrameKind.BYE: _MAX_REASON_BYTES,
    FrameKind.READY: 0,
}
_MAX_QUEUED = 10_000  # messages in either send queue
_LINGER_SECONDS = 1.0  # for the peer to read why the connection ends


class Outgoing(NamedTuple):
    """An encoded message with a copy of its payload. The same instance can be sent on several connections."""

    text: bytes
    payload: memoryview | None

    @classmethod
    def encode(cls, document: Document, payload: Tensor | None) -> Outgoing:
        """Encode a message. Raises `MessageError` if it is too large."""
        text = json.dumps(document).encode()
        if len(text) > MAX_FRAME_BYTES:
            raise MessageError(f"the message has {len(text)} bytes; at most {MAX_FRAME_BYTES} are allowed")
        if payload is None:
            return cls(text, None)
        assert (payload.dtype, payload.dim()) == (torch.uint8, 1)
        return cls(text, new_buffer(payload.numel(), torch.uint8).copy_(payload).numpy().data)


class Connection:
    """A connection of the direct transport, which sends and receives messages until it is closed or fails.

    Args:
        control: The authenticated control socket. Data sockets are added later with `stripe.add`.
        peer: The name of the remote side, used in error messages.
        round_trip_seconds: The round-trip time to the peer.
        timeout_seconds: The time without a byte on any stream after which the connection is closed.
        deliver: Called from a background thread for each message. It can raise `MessageError` to close the connection.
    """

    def __init__(
        self,
        control: socket,
        peer: str,
        round_trip_seconds: float,
        timeout_seconds: float,
        deliver: Callable[[Arrival], None],
    ) -> None:
        self._liveness = Liveness(timeout_seconds)
        self._control = Stream(control, self._liveness)
        self.stripe = Stripe(round_trip_seconds, self._liveness, self._on_stream_failure)
        self._peer = peer
        self._timeout_seconds = timeout_seconds
        self._deliver = deliver
        self.on_peer_ready: Callable[[], None] | None = None  # if set, messages must follow a READY frame
        # One condition per waiting thread: every needless wake-up takes the GIL from the trainer.
        self._lock = threading.RLock()
        self._has_frame, self._has_payload, self._progress = (threading.Condition(self._lock) for _ in range(3))
        self._reason: str | None = None
        self._ended = threading.Event()
        self._peer_closed = threading.Event()
        self._frames: deque[tuple[FrameKind, bytes]] = deque()
        self._payloads: deque[tuple[bytes, memoryview, int]] = deque()
        self._is_status_due = False
        self._sent = SendWindow()
        self._received = ReceiveWindow()

    def run(self, on_end: Callable[[str], None] = lambda _reason: None) -> str:
        """Block until the connection closes, and return the reason. `on_end` is called with it before cleanup."""
        threads = []
        try:
            for work in (self._write_control, self._read_control, self._write_payloads, self._read_payloads):
                thread = threading.Thread(target=self._guarded, args=(work,), name="hf-diloco-direct", daemon=True)
                thread.start()
                threads.append(thread)
        except RuntimeError as error:  # out of threads
            self._fail(error)
        self._ended.wait()
        assert self._reason is not None
        on_end(self._reason)
        self._peer_closed.wait(_LINGER_SECONDS)
        self._control.shut_down()
        self.stripe.shut_down()
        for thread in threads:
            thread.join()
        self.stripe.close()
        self._control.close()
        with self._lock:
            self._payloads.clear()
            self._sent.unacknowledged.clear()
        return self._reason

    def send(self, outgoing: Outgoing) -> None:
        """Queue a message without blocking. The message is dropped if the connection is closed."""
        with self._lock:
            if max(len(self._frames), len(self._sent.unacknowledged)) >= _MAX_QUEUED:
                self.end(f"the {self._peer} is not reading its messages")
            if self._reason is not None:
                return
            if outgoing.payload is None:
                self._sent.num_messages_sent += 1
                self._queue_frame(FrameKind.MESSAGE, outgoing.text)
            else:
                self._payloads.append((outgoing.text, outgoing.payload, self._sent.num_messages_sent))
                self._sent.unacknowledged.append(len(outgoing.payload))
                self._has_payload.notify()

    def announce_ready(self, on_ready: Callable[[], None]) -> None:
        """Notify the peer that the data streams are open, and call `on_ready` before sending any other frame."""
        with self._lock:
            if self._reason is None:
                self._queue_frame(FrameKind.READY, b"")
                on_ready()

    def queued_bytes(self) -> int:
        """Return the total size of the payloads that the peer has not acknowledged."""
        with self._lock:
            return sum(self._sent.unacknowledged)

    def drain(self, seconds: float) -> None:
        """Wait at most `seconds` for the peer to acknowledge all messages."""
        with self._lock:
            self._queue_frame(FrameKind.STATUS_REQUEST, b"")
            self._progress.wait_for(lambda: self._reason is not None or self._sent.is_drained, seconds)

    def end(self, reason: str) -> None:
        """Start closing the connection and send the reason to the peer. Does not block."""
        with self._lock:
            if self._reason is not None:
                return
            self._reason = reason
            self._queue_frame(FrameKind.BYE, reason.encode(errors="replace")[:_MAX_REASON_BYTES])
            self._has_payload.notify()
            self._progress.notify_all()
            self._ended.set()

    def _guarded(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:
            self._fail(error)

    def _on_stream_failure(self, error: Exception) -> None:
        is_lost = isinstance(error, OSError | EOFError) and not isinstance(error, TimeoutError)
        self._fail(StreamError("a data stream was lost") if is_lost else error)

    def _fail(self, error: Exception) -> None:
        if isinstance(error, TimeoutError):
            self.end(self._liveness.describe_silence(self._peer))
        elif isinstance(error, MessageError):
            self.end(str(error))
        elif isinstance(error, OSError | EOFError):
            self.end(f"the connection to the {self._peer} was lost")
        else:
            self.end(f"{type(error).__name__}: {error}")

    def _queue_frame(self, kind: FrameKind, body: bytes) -> None:
        self._frames.append((kind, body))
        self._has_frame.notify()

    def _write_control(self) -> None:
        kind = FrameKind.STATUS
        while kind is not FrameKind.BYE:
            with self._lock:
                self._has_frame.wait_for(
                    lambda: self._frames or self._is_status_due, tick_seconds(self._timeout_seconds)
                )
                if self._frames and not self._is_status_due:
                    kind, body = self._frames.popleft()
                else:
                    self._is_status_due = False
                    kind, body = FrameKind.STATUS, self._received.status()
            self._control.write(CONTROL_HEADER.pack(kind, len(body)) + body)

    def _read_control(self) -> None:
        try:
            while True:
                kind, size = CONTROL_HEADER.unpack(self._control.read_header(CONTROL_HEADER.size))
                if size > _MAX_SIZES.get(kind, -1) or (kind == FrameKind.STATUS and size != STATUS.size):
                    raise StreamError(f"invalid control frame of kind {kind} with {size} bytes")
                body = self._control.read(size)
                if kind == FrameKind.BYE:
                    self.end("".join(filter(str.isprintable, body.decode(errors="replace"))))
                    break
                self._handle(kind, body)
        except (OSError, EOFError) as error:
            self._fail(error)
        self._peer_closed.set()  # after any other error, the peer is alive and gets time to read the reason

    def _handle(self, kind: int, body: bytearray) -> None:
        if kind == FrameKind.READY:
            if self.on_peer_ready is None:
                raise StreamError("unexpected READY frame")
            self.on_peer_ready()
        elif kind == FrameKind.MESSAGE:
            if self.on_peer_ready is not None:
                raise StreamError("a message arrived before the READY frame")
            self._deliver(Arrival(_parse(body), None, lambda: None, len(body)))
        with self._lock:
            if kind == FrameKind.MESSAGE:
                self._received.num_messages_delivered += 1
            elif kind == FrameKind.READY:
                self.on_peer_ready = None
            elif kind == FrameKind.STATUS_REQUEST:
                self._request_status()
            else:
                self._sent.acknowledge(body)
                if self._payloads:
                    self._has_payload.notify()
            self._progress.notify_all()

    def _request_status(self) -> None:
        self._is_status_due = True
        self._has_frame.notify()

    def _write_payloads(self) -> None:
        while True:
            with self._lock:
                self._has_payload.wait_for(lambda: self._reason is not None or (self._payloads and self._sent.is_open))
                if self._reason is not None:
                    return
                text, payload, num_messages_before = self._payloads.popleft()
                self._sent.num_bytes_started += len(payload)
            self.stripe.send(PAYLOAD_HEADER.pack(len(text), len(payload), num_messages_before))
            self.stripe.send(text)
            self.stripe.send(payload)
            del payload

    def _read_payloads(self) -> None:
        try:
            while self._reason is None:
                self._read_payload()
        except EOFError:
            pass  # the stripe reports the cause

    def _read_payload(self) -> None:
        text_size, size, num_messages_before = PAYLOAD_HEADER.unpack(self._gather(PAYLOAD_HEADER.size).numpy().data)
        if text_size > MAX_FRAME_BYTES or size > MAX_PAYLOAD_BYTES:
            raise StreamError(f"a message of {text_size} bytes with a payload of {size} bytes is too large")
        with self._lock:
            self._received.reserve(size)
        document = _parse(self._gather(text_size).numpy().tobytes())
        payload = self._gather(size)
        with self._lock:  # control messages may overtake payloads, but not the reverse
            while self._reason is None and (
                self.on_peer_ready or self._received.num_messages_delivered < num_messages_before
            ):
                self._progress.wait()
            if self._reason is not None:
                return
        self._deliver(Arrival(document, payload, partial(self._release, size), text_size))
        with self._lock:
            self._received.num_payloads_delivered += 1
            self._request_status()

    def _gather(self, size: int) -> Tensor:
        """Receive `size` bytes from the data streams. Large buffers are allocated lazily as the data arrives."""
        buffer = new_buffer(size, torch.uint8)
        missing = buffer.numpy()
        while len(missing):
            chunk = np.frombuffer(self.stripe.receive(), dtype=np.uint8)
            if len(chunk) > len(missing):
                raise StreamError("a chunk extends beyond its frame")
            missing[: len(chunk)] = chunk  # NumPy copies without the GIL
            missing = missing[len(chunk) :]
        return buffer

    def _release(self, size: int) -> None:
        with self._lock:
            self._received.num_bytes_released += size
            self._request_status()


def _parse(text: bytes | bytearray) -> Any:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        raise StreamError("a message is not valid JSON") from None
