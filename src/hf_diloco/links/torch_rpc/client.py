"""The RPC client process, which forwards messages between the trainer and the RPC server.

All calls are initiated by the client, so that it works behind NAT. On failure, the process reports the error and exits.
"""

import itertools
import logging
import os
import queue
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn

import torch
from torch import Tensor

from hf_diloco.core.memory import MAX_HELD_BYTES
from hf_diloco.errors import DiLoCoError, MessageError
from hf_diloco.links.host.buffers import LEARNER_MAX_FREE_BYTES, MAX_PAYLOAD_BYTES, PIECE_BYTES, Buffer, BufferPool
from hf_diloco.links.host.channel import Channel
from hf_diloco.links.host.loop import (
    DEFAULT_TIMEOUT_SECONDS,
    LOCAL_TICK_SECONDS,
    SHORTEST_LOCAL_TIMEOUT_SECONDS,
    Loop,
    tick_seconds,
)
from hf_diloco.links.port import handshake
from hf_diloco.links.port.caller import Caller
from hf_diloco.links.port.stream import Liveness, Stream, StreamError, stall_seconds
from hf_diloco.links.port.stripe import Stripe, num_streams_for
from hf_diloco.links.port.token import Token
from hf_diloco.links.port.tunnel import Tunnel, serve_loopback
from hf_diloco.links.torch_rpc import sandbox, wire
from hf_diloco.links.torch_rpc.agent import Agent
from hf_diloco.links.transports import Destination, explain

logger = logging.getLogger(__name__)

_NO_TIMEOUT = 0.0  # slow links are allowed; heartbeats detect a dead peer
_REASON_WAIT_SECONDS = 2.0
_MAX_BATCH_MESSAGES = 64
_MAX_BATCH_BYTES = 4 << 20
_MAX_DOWNLOADS = 1000  # announced but not fetched; a syncer normally has one per fragment
_PADDING_BYTES = 16 << 10


@dataclass
class _Upload:
    number: int
    message: dict[str, Any]
    after: int  # number of control messages sent before it
    payload: Tensor
    release: Callable[[], None]


class RpcClient:
    """Handles a single RPC connection to the syncer, from the handshake until the first failure."""

    def __init__(self, sock: socket.socket, args: dict[str, Any]) -> None:
        self._args = args
        self._tunnels: dict[int, Tunnel] = {}
        self._stripe_ids = itertools.count()
        self._window = wire.WINDOW
        self._stream_failure: str | None = None
        self._timeout = DEFAULT_TIMEOUT_SECONDS
        self._memory_released = threading.Condition()
        self._loop = Loop()
        self._pool = BufferPool(self._on_memory_released, max_free_bytes=LEARNER_MAX_FREE_BYTES)
        self._control_messages: queue.SimpleQueue[tuple[int, dict[str, Any]]] = queue.SimpleQueue()
        self._uploads: queue.SimpleQueue[_Upload] = queue.SimpleQueue()
        self._downloads: queue.SimpleQueue[tuple[int, int, dict[str, Any]]] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._num_control_messages = self._num_uploads = self._acknowledged = 0
        self._draining = False
        self._channel = Channel(sock, self._loop, self._on_trainer_message, lambda _reason: os._exit(0), self._pool)
        self._channel.post({"op": "born", "pid": os.getpid()})

    def run(self) -> NoReturn:
        self._loop.every(LOCAL_TICK_SECONDS, self._tick)
        self._loop.start("trainer-channel")
        host, port, token, *rest = self._args["destination"]
        self._caller = Caller(Destination(host, port, Token(*token), *rest), "rpc")
        try:
            control, answer = self._caller.request_admission()
            self._timeout = self._caller.timeout_seconds
            self._token = self._caller.token
            self._channel.post({"op": "timeout", "seconds": self._timeout})
            if "refused" in answer:
                self._end(str(answer["refused"]), str(answer.get("kind")))
            server_port = int(answer["port"])
        except (OSError, EOFError, DiLoCoError, KeyError, TypeError, ValueError) as error:
            self._end(*explain(error, host, port))
        if self._args["sandboxed"]:
            sandbox.before_agent()
        self._liveness = Liveness(self._timeout)
        self._control = Stream(control, self._liveness)
        self._start_threads(self._send_heartbeats, self._watch_control)
        try:
            self._start_agent(server_port, is_local=bool(answer.get("is_local")) and self._args["may_bypass_listener"])
            sandbox.limit_memory()
            if self._args["sandboxed"]:
                sandbox.lock(may_connect=True)
        except Exception as error:
            self._end(f"cannot reach the syncer's RPC server: {str(error)[:200]}", kind="unreachable")
        self._channel.post({"op": "up"})
        self._start_threads(self._send_control_messages, self._poll, self._upload, self._download)
        while True:
            time.sleep(tick_seconds(self._call_seconds))
            try:
                self._beat()
            except Exception as error:
                self._failed(error, "no response from the syncer's RPC server")

    def _start_threads(self, *works: Callable[[], None]) -> None:
        for work in works:
            threading.Thread(target=self._guarded, args=(work,), name=work.__name__, daemon=True).start()

    def _guarded(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:
            self._failed(error, f"{type(error).__name__} in {work.__name__.strip('_')}")

    def _failed(self, error: Exception, what: str) -> NoReturn:
        """Exit after a failure, first waiting briefly in case the syncer sends a disconnect reason."""
        time.sleep(_REASON_WAIT_SECONDS)  # `_watch_control` exits sooner if the reason arrives
        self._end(self._stream_failure or describe_disconnect(error) or f"{what}: {str(error)[:200]}")

    def _end(self, reason: str, kind: str = "lost") -> NoReturn:
        self._channel.post({"op": "ended", "kind": kind, "reason": reason})
        self._channel.flush(1.0)
        os._exit(0)

    def _tick(self) -> None:
        self._channel.post({"op": "tick"})
        if self._channel.silent_for() > max(self._timeout, SHORTEST_LOCAL_TIMEOUT_SECONDS):
            os._exit(0)  # the trainer hangs, and the syncer must notice

    def _start_agent(self, port: int, *, is_local: bool) -> None:
        """Connect to the RPC server. A remote server is reached through a local proxy on the same port."""
        self._call_seconds = self._timeout if is_local else stall_seconds(self._timeout)
        if not is_local:
            serve_loopback(port, self._run_tunnel)
        agent = Agent("client", num_threads=4)
        self._ctl, self._up, self._down = (agent.add_peer(port) for _ in range(3))
        if not is_local and num_streams_for(self._caller.round_trip_seconds) > 1:
            self._window = wire.DISTANT_WINDOW
            self._widen_payload_tunnels()
        self._beat()

    def _run_tunnel(self, local: socket.socket) -> None:
        stripe_id = next(self._stripe_ids)
        stripe = Stripe(self._caller.round_trip_seconds, self._liveness, self._on_stream_failure)
        stripe.add(self._caller.open_data(stripe=stripe_id))
        tunnel = self._tunnels[stripe_id] = Tunnel(local, stripe)
        try:
            tunnel.run()
        finally:
            del self._tunnels[stripe_id]

    def _widen_payload_tunnels(self) -> None:
        """Open additional TCP streams for the upload and download connections.

        RPC does not expose which connection is which, so they are identified by sending a padded request on each.
        """
        warm_up = partial(wire.call, timeout_seconds=self._call_seconds)
        padding = torch.zeros(_PADDING_BYTES, dtype=torch.uint8)
        calls = [warm_up(peer, "warm_up", self._token, padding) for peer in (self._up, self._down)]
        for call in [*calls, warm_up(self._ctl, "warm_up", self._token)]:
            call.wait()
        with ThreadPoolExecutor(1) as pool:
            widening = [
                pool.submit(tunnel.stripe.widen, partial(self._caller.open_stream, stripe=stripe_id, widens=True))
                for stripe_id, tunnel in list(self._tunnels.items())
                if tunnel.num_bytes_sent >= _PADDING_BYTES
            ]
            while wait(widening, tick_seconds(self._timeout)).not_done:  # the server exits if it gets no calls
                warm_up(self._ctl, "warm_up", self._token).wait()

    def _on_stream_failure(self, error: Exception) -> None:
        """Close the connection when a stream fails, since RPC would only notice on its next use of the stream."""
        if isinstance(error, TimeoutError):  # any stream can be the first to notice that the connection is silent
            error = StreamError(self._liveness.describe_silence("syncer"))
        is_explained = isinstance(error, StreamError)
        self._stream_failure = self._stream_failure or (str(error) if is_explained else "a data stream was lost")
        threading.Thread(target=self._failed, args=(error, ""), daemon=True).start()

    def _on_trainer_message(self, message: dict[str, Any], payload: Tensor | None, release: Callable[[], None]) -> None:
        op = message["op"]
        if op == "leave":
            os._exit(0)
        elif op == "drain":
            with self._lock:
                self._draining = True
            self._check_drained()
        elif op == "message" and payload is None:
            self._num_control_messages += 1
            self._control_messages.put((len(str(message["message"])), message["message"]))
        elif op == "message":
            assert payload is not None
            self._uploads.put(
                _Upload(self._num_uploads, message["message"], self._num_control_messages, payload, release)
            )
            self._num_uploads += 1

    def _acknowledge(self, count: int) -> None:
        with self._lock:
            self._acknowledged += count
        self._check_drained()

    def _check_drained(self) -> None:
        with self._lock:
            drained = self._draining and self._acknowledged == self._num_control_messages + self._num_uploads
            self._draining = self._draining and not drained
        if drained:
            self._channel.post({"op": "drained"})

    def _beat(self) -> None:
        """Check that the RPC agents still work."""
        wire.call(self._ctl, "beat", self._token, timeout_seconds=self._call_seconds).wait()

    def _send_heartbeats(self) -> None:
        while True:
            time.sleep(tick_seconds(self._timeout))
            self._control.write(handshake.HEARTBEAT)

    def _watch_control(self) -> None:
        try:
            while (answer := self._control.read_header(len(handshake.HEARTBEAT))) == handshake.HEARTBEAT:
                pass
            reason = self._control.read(int.from_bytes(answer, "big")).decode(errors="replace")
        except TimeoutError:
            reason = self._liveness.describe_silence("syncer")
        except OSError, EOFError, MessageError:
            reason = "the connection to the syncer was lost"
        self._end(reason)

    def _send_control_messages(self) -> None:
        sent = 0
        while True:
            size, message = self._control_messages.get()
            batch = [message]
            while len(batch) < _MAX_BATCH_MESSAGES and size < _MAX_BATCH_BYTES and not self._control_messages.empty():
                num_bytes, message = self._control_messages.get()
                batch.append(message)
                size += num_bytes
            wire.call(self._ctl, "tell", self._token, sent, batch, timeout_seconds=_NO_TIMEOUT).wait()
            sent += len(batch)
            self._acknowledge(len(batch))

    def _upload(self) -> None:
        in_flight: deque[tuple[wire.Future, _Upload | None]] = deque()

        def finish_oldest() -> None:
            future, finished = in_flight.popleft()
            future.wait()
            if finished:
                finished.release()
                self._acknowledge(1)

        while True:
            while in_flight and self._uploads.empty():
                finish_oldest()
            upload = self._uploads.get()
            for arguments, is_last in _pieces(upload):
                if len(in_flight) == self._window:
                    finish_oldest()
                future = wire.call(self._up, "put", self._token, *arguments, timeout_seconds=_NO_TIMEOUT, is_async=True)
                in_flight.append((future, upload if is_last else None))

    def _poll(self) -> None:
        seen = 0
        while True:
            items = wire.call(self._ctl, "poll", self._token, seen, timeout_seconds=_NO_TIMEOUT, is_async=True).wait()
            if len(items) > wire.MAX_POLL_ITEMS or self._downloads.qsize() > _MAX_DOWNLOADS:
                raise MessageError("the syncer announced too many messages")
            for number, item in items:
                if number <= seen:
                    continue
                seen = number
                if "size" in item:
                    if not 0 <= item["size"] <= MAX_PAYLOAD_BYTES:
                        raise MessageError(f"invalid payload size: {item['size']} bytes")
                    self._downloads.put((number, item["size"], item["message"]))
                else:
                    self._channel.post({"op": "message", "message": item["message"]})

    def _download(self) -> None:
        in_flight: deque[tuple[wire.Future, int, int, Buffer, Callable[[], None] | None]] = deque()

        def finish_oldest() -> None:
            future, offset, length, buffer, deliver = in_flight.popleft()
            buffer.write(offset, length, future.wait())
            if deliver:
                deliver()

        while True:
            while in_flight and self._downloads.empty():
                finish_oldest()
            number, size, message = self._downloads.get()
            if not size:
                while in_flight:
                    finish_oldest()
                self._deliver(number, 0, message, None)
                continue
            while in_flight and self._pool.held_bytes >= MAX_HELD_BYTES:
                finish_oldest()  # the pieces in flight may hold all the memory themselves
            with self._memory_released:
                self._memory_released.wait_for(lambda: self._pool.held_bytes < MAX_HELD_BYTES)
            buffer = self._pool.take(size)
            for offset in range(0, size, PIECE_BYTES):
                if len(in_flight) == self._window:
                    finish_oldest()
                length = min(PIECE_BYTES, size - offset)
                future = wire.call(self._down, "get", self._token, number, offset, length, timeout_seconds=_NO_TIMEOUT)
                last = offset + length == size
                deliver = partial(self._deliver, number, size, message, buffer) if last else None
                in_flight.append((future, offset, length, buffer, deliver))

    def _on_memory_released(self) -> None:
        with self._memory_released:
            self._memory_released.notify()

    def _deliver(self, number: int, size: int, message: dict[str, Any], buffer: Buffer | None) -> None:
        self._channel.post({"op": "message", "message": message, "size": size}, buffer=buffer)
        if buffer:
            self._pool.release(buffer)  # the channel holds it now
        wire.call(self._down, "took", self._token, number, timeout_seconds=_NO_TIMEOUT)


def _pieces(upload: _Upload) -> Iterator[tuple[list[Any], bool]]:
    """Split an upload into chunks, and yield the arguments of each `put` call and whether it is the last."""
    total = upload.payload.numel()
    last = [upload.message, upload.after]
    if not total:
        yield [upload.number, 0, 0, last], True
        return
    for offset in range(0, total, PIECE_BYTES):
        length = min(PIECE_BYTES, total - offset)
        piece = wire.exact_piece(upload.payload, offset, length)
        is_last = offset + length == total
        yield [upload.number, offset, total, last if is_last else None, piece], is_last


def describe_disconnect(error: Exception) -> str | None:
    """Convert a TensorPipe error into a readable message. Return None for other errors."""
    text = str(error)
    logger.info("%s: %s", type(error).__name__, text)
    return "the connection to the syncer ended" if "originated at tensorpipe" in text else None


def main(sock: socket.socket, args: dict[str, Any]) -> None:
    """Entry point of the RPC client process."""
    RpcClient(sock, args).run()
