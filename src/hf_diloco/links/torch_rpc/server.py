"""The sandboxed RPC server process. The syncer starts a separate one for each connection."""

import hmac
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from hf_diloco.core.memory import MAX_HELD_BYTES
from hf_diloco.errors import MessageError
from hf_diloco.links.host.buffers import MAX_PAYLOAD_BYTES, PIECE_BYTES, Buffer, BufferPool
from hf_diloco.links.host.channel import Channel
from hf_diloco.links.host.loop import Loop, tick_seconds
from hf_diloco.links.port.stream import stall_seconds
from hf_diloco.links.torch_rpc import sandbox, wire
from hf_diloco.links.torch_rpc.agent import Agent

_MAX_POLL_BYTES = 4 << 20
_MAX_TRANSFERS = 2 * wire.DISTANT_WINDOW  # in flight at once
_MAX_ITEMS = 10_000  # messages that the learner has not fetched


@dataclass
class _Transfer:
    total: int
    buffer: Buffer | None
    offsets: set[int] = field(default_factory=set)
    missing: int = 0
    message: dict[str, Any] | None = None
    after: int = 0  # number of control messages sent before it


@dataclass
class _Outgoing:
    """A payload that the learner has not fetched yet."""

    payload: Tensor
    release: Callable[[], None]


class RpcServer:
    """Implements the RPC endpoints and forwards messages to and from the syncer process."""

    def __init__(self, sock: socket.socket, token: str, timeout_seconds: float) -> None:
        self._token = token
        self._timeout = timeout_seconds
        self._loop, self._pool = Loop(), BufferPool(self._answer_puts)
        self._lock = threading.RLock()
        self._last_call = time.monotonic()
        self._is_up = False
        self._next_message = 0
        self._next_transfer = 0
        self._transfers: dict[int, _Transfer] = {}
        self._unanswered: list[tuple[int, bool, wire.Future]] = []  # payload number, is last piece, answer
        # number, size, item; until the client has seen it
        self._items: deque[tuple[int, int, dict[str, Any]]] = deque()
        self._num_items = 0
        self._outgoing: dict[int, _Outgoing] = {}
        self._poll: wire.Future | None = None
        self._draining = False
        self._channel = Channel(sock, self._loop, self._on_syncer_message, lambda _reason: os._exit(0), self._pool)

    def run(self, *, sandboxed: bool) -> None:
        for name in ("warm_up", "beat", "tell", "get", "took"):
            wire.offer(name, getattr(self, name))
        wire.offer("poll", self.poll, is_async=True)
        wire.offer("put", self.put, is_async=True)
        if sandboxed:
            sandbox.before_agent()
        agent = Agent("gateway", num_threads=8)
        sandbox.limit_memory()
        if sandboxed:
            sandbox.lock(may_connect=False)
        self._channel.post({"op": "listening", "port": agent.port})
        self._loop.every(tick_seconds(self._timeout), self._tick)
        self._loop.run()

    def _tick(self) -> None:
        self._channel.post({"op": "tick"})
        now = time.monotonic()
        if now - self._last_call > stall_seconds(self._timeout):  # the listener notices a silent connection sooner
            self._exit(f"no call from the learner for {stall_seconds(self._timeout):g} s")
        if self._channel.silent_for() > self._timeout:
            self._exit(f"the syncer has not responded for {self._timeout:g} s")

    def _exit(self, reason: str) -> None:
        self._channel.post({"op": "ended", "reason": reason})
        self._channel.flush(0.4)
        os._exit(0)

    def _on_syncer_message(self, message: dict[str, Any], payload: Tensor | None, release: Callable[[], None]) -> None:
        if message["op"] == "leave":
            self._channel.flush(0.4)  # the queue may hold a Goodbye
            os._exit(0)
        with self._lock:
            if message["op"] == "drain":
                self._draining = True
                self._check_drained()
                return
            self._num_items += 1
            item: dict[str, Any] = {"message": message["message"]}
            if payload is not None:
                item["size"] = payload.numel()
                self._outgoing[self._num_items] = _Outgoing(payload, release)
            self._items.append((self._num_items, len(str(message["message"])), item))
            self._answer_poll()
            if len(self._items) > _MAX_ITEMS:
                self._exit("the learner is not reading the syncer's messages")

    def _check_drained(self) -> None:
        if self._draining and not self._items and not self._outgoing:
            self._draining = False
            self._channel.post({"op": "drained"})

    def _check(self, token: str) -> None:
        if not hmac.compare_digest(str(token), self._token):
            raise MessageError("this call belongs to another connection")
        self._last_call = time.monotonic()

    def warm_up(self, token: str, _padding: Tensor | None = None) -> None:
        """Only validate the token. Clients call this endpoint to open their connections before the first heartbeat."""
        self._check(token)

    def beat(self, token: str) -> None:
        """Record a heartbeat. The first heartbeat marks the connection as established."""
        self._check(token)
        with self._lock:
            if not self._is_up:
                self._is_up = True
                self._channel.post({"op": "up"})

    def poll(self, token: str, seen: int) -> wire.Future:
        """Return a future that resolves to the messages after sequence number ``seen`` as soon as there are any."""
        self._check(token)
        future: wire.Future = torch.futures.Future()
        with self._lock:
            while self._items and self._items[0][0] <= seen:
                self._items.popleft()
            self._check_drained()
            if self._poll is not None:
                self._poll.set_result([])  # only one poll may be pending
            self._poll = future
            self._answer_poll()
        return future

    def _answer_poll(self) -> None:
        if self._poll is None or not self._items:
            return
        future, self._poll = self._poll, None
        answer: list[Any] = []
        size = 0
        for number, num_bytes, item in self._items:
            size += num_bytes
            if answer and (len(answer) == wire.MAX_POLL_ITEMS or size > _MAX_POLL_BYTES):
                break
            answer.append([number, item])
        future.set_result(answer)

    def get(self, token: str, number: int, offset: int, size: int) -> Tensor:
        self._check(token)
        payload = self._outgoing[number].payload
        if offset < 0 or not 1 <= size <= PIECE_BYTES or offset + size > payload.numel():
            raise MessageError("the chunk is outside the payload")
        return wire.exact_piece(payload, offset, size)

    def took(self, token: str, number: int) -> None:
        """Release a payload that the learner has fetched."""
        self._check(token)
        with self._lock:
            outgoing = self._outgoing.pop(number, None)
            if outgoing is None:
                return
            outgoing.release()
            self._check_drained()

    def tell(self, token: str, first: int, messages: list[dict[str, Any]]) -> None:
        """Forward a batch of control messages, starting at sequence number ``first``. Calls must be sequential."""
        self._check(token)
        with self._lock:
            for number, message in enumerate(messages, first):
                if number == self._next_message:
                    self._next_message += 1
                    self._channel.post({"op": "message", "message": message})
            self._deliver()

    def put(
        self,
        token: str,
        number: int,
        offset: int,
        total: int,
        last: list[Any] | None = None,
        piece: Tensor | None = None,
    ) -> wire.Future:
        """Store a chunk of an uploaded payload, ignoring duplicates, and return a future that acknowledges it.

        The final chunk sets ``last`` to the message and the number of control messages sent before it, and is only
        acknowledged once the payload has been forwarded to the syncer. While memory is full, only the earlier chunks of
        the oldest payload are acknowledged. This provides backpressure, as the client limits its unacknowledged chunks.
        """
        self._check(token)
        future: wire.Future = torch.futures.Future()
        with self._lock:
            if number < self._next_transfer:
                future.set_result(None)
                return future
            if len(self._unanswered) >= wire.DISTANT_WINDOW:
                raise MessageError("too many chunks in flight")
            transfer = self._transfers.get(number) or self._begin(number, total)
        if piece is not None:
            self._write(transfer, offset, piece)
        with self._lock:
            if piece is not None and offset not in transfer.offsets:
                transfer.offsets.add(offset)
                transfer.missing -= piece.numel()
            if last is not None:
                transfer.message, transfer.after = last
            self._unanswered.append((number, last is not None, future))
            self._deliver()
        return future

    def _begin(self, number: int, total: int) -> _Transfer:
        if not 0 <= total <= MAX_PAYLOAD_BYTES or number >= self._next_transfer + _MAX_TRANSFERS:
            raise MessageError("invalid payload size or number")
        buffer = self._pool.take(total) if total else None
        transfer = self._transfers[number] = _Transfer(total, buffer, missing=total)
        return transfer

    def _write(self, transfer: _Transfer, offset: int, piece: Tensor) -> None:
        if transfer.buffer is None or not 0 <= offset < transfer.total or offset % PIECE_BYTES:
            raise MessageError("the chunk is outside the payload")
        transfer.buffer.write(offset, min(PIECE_BYTES, transfer.total - offset), piece)

    def _deliver(self) -> None:
        """Forward completed payloads in order, without overtaking the control messages that were sent earlier."""
        while transfer := self._transfers.get(self._next_transfer):
            if transfer.message is None or transfer.missing or transfer.after > self._next_message:
                break
            del self._transfers[self._next_transfer]
            self._next_transfer += 1
            message = {"op": "message", "message": transfer.message, "size": transfer.total}
            self._channel.post(message, buffer=transfer.buffer)
            if transfer.buffer:
                self._pool.release(transfer.buffer)  # the channel holds it now
        self._answer_puts()

    def _answer_puts(self) -> None:
        with self._lock:
            has_capacity = self._pool.held_bytes < MAX_HELD_BYTES
            waiting = []
            for number, is_last, future in self._unanswered:
                is_delivered = number < self._next_transfer
                is_oldest = number == self._next_transfer
                if (is_delivered and has_capacity) or (not is_last and (has_capacity or is_oldest)):
                    future.set_result(None)
                else:
                    waiting.append((number, is_last, future))
            self._unanswered = waiting


def main(sock: socket.socket, args: dict[str, Any]) -> None:
    """Entry point of the RPC server process."""
    RpcServer(sock, args["token"], args["timeout"]).run(sandboxed=args["sandboxed"])
