"""The helper process that listens on the syncer's port when the RPC transport is enabled.

It runs as ``python -m hf_diloco.links.port.listener FD PPID``, does not import torch, and only forwards authenticated
connections. RPC data connections are relayed to the learner's RPC server on loopback, and direct transport connections
are passed to the syncer process. RPC control connections carry heartbeats, and the reason for a disconnect.
"""

import contextlib
import itertools
import logging
import os
import pkgutil
import queue
import socket
import ssl
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from hf_diloco.errors import MessageError
from hf_diloco.links.host import helper
from hf_diloco.links.host.channel import Channel
from hf_diloco.links.host.loop import Loop, tick_seconds
from hf_diloco.links.port import handshake
from hf_diloco.links.port.acceptor import Acceptor
from hf_diloco.links.port.inquiry import Service
from hf_diloco.links.port.relay import relay
from hf_diloco.links.port.stream import Liveness, Stream, StreamError, shut_down
from hf_diloco.links.port.stripe import MAX_STREAMS, Stripe
from hf_diloco.links.port.tunnel import MAX_CONNECTIONS, Tunnel

logger = logging.getLogger(__name__)

_MAX_REASON_BYTES = 1024
_LOCK_SECONDS = 0.2
_DECISION_SECONDS = 20.0
_MAX_DATA_SOCKETS = MAX_CONNECTIONS + 2 * MAX_STREAMS  # per learner


class _UnknownConnection(Exception):
    """Raised if a data connection's token matches no current control connection."""


@dataclass
class _Control:
    sock: socket.socket
    liveness: Liveness
    stream: Stream | None = None  # once the decision has been sent
    decision: queue.SimpleQueue[dict[str, Any]] = field(default_factory=queue.SimpleQueue)
    sending: threading.Lock = field(default_factory=threading.Lock)
    token: str = ""
    server_port: int = 0
    num_data_sockets: int = 0
    stripes: dict[int, Stripe] = field(default_factory=dict)


class _Listener:
    def __init__(self, sock: socket.socket) -> None:
        self._loop = Loop()
        self._channel = Channel(sock, self._loop, self._on_syncer_message, lambda _reason: os._exit(0))
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        self._controls: dict[int, _Control] = {}
        self._service: Service | None = None

    def run(self) -> None:
        self._loop.run()

    def _on_syncer_message(self, message: dict[str, Any], _payload: object, _release: object) -> None:
        op = message["op"]
        if op == "start":
            self._timeout = message["timeout"]
            certificate, status = (Path(message[name]) if message[name] else None for name in ("certificate", "status"))
            listener = socket.socket(fileno=message["fds"][0])
            self._loop.every(tick_seconds(self._timeout), self._tick)
            if name := message.get("service"):
                self._service = pkgutil.resolve_name(name)(status)
            Acceptor(listener, message["secret"], certificate, status, self._route, self._service).start()
        elif op == "decision" and (control := self._controls.get(message["control"])):
            control.server_port = message.get("port", 0)
            control.token = message.get("token", "")
            control.decision.put(message)
        elif op == "drop":
            self._drop(message["control"], message["reason"])
        elif op == "quit":
            for number in list(self._controls):
                self._drop(number, message["reason"])
            if self._service:
                self._service.close()
            os._exit(0)

    def _tick(self) -> None:
        self._channel.post({"op": "tick"})
        if self._channel.silent_for() > self._timeout:
            logger.warning("The syncer has not responded for %.0f s; closing its port.", self._timeout)
            os._exit(0)

    def _drop(self, number: int, reason: str) -> None:
        with self._lock:
            control = self._controls.pop(number, None)
        if control is None:
            return
        if control.sending.acquire(timeout=_LOCK_SECONDS):
            text = reason.encode(errors="replace")[:_MAX_REASON_BYTES]
            with contextlib.suppress(OSError):
                if control.stream:
                    control.stream.write(len(text).to_bytes(len(handshake.HEARTBEAT), "big") + text, may_block=False)
            control.sending.release()
        shut_down(control.sock)

    def _route(self, sock: socket.socket, kind: bytes, request: dict[str, Any], peer: str) -> None:
        if request.get("transport") == "direct":
            self._hand_over(sock, {"op": "direct", "kind": kind.decode(), "request": request, "peer": peer})
        elif kind == handshake.CONTROL:
            self._serve_control(sock, peer, request)
        else:
            try:
                self._serve_data(sock, request)
            except _UnknownConnection:
                if request.get("widens"):  # other data connections carry only RPC traffic
                    handshake.send_document(sock, {"refused": handshake.UNKNOWN_CONNECTION})
                raise MessageError(handshake.UNKNOWN_CONNECTION) from None

    def _hand_over(self, sock: socket.socket, message: dict[str, Any]) -> None:
        if not isinstance(sock, ssl.SSLSocket):
            self._channel.post(message, fds=[sock.fileno()])
            return
        ours, theirs = socket.socketpair()  # a TLS session cannot move to another process
        with ours:
            with theirs:
                self._channel.post(message, fds=[theirs.fileno()])
            relay(sock, ours)

    def _serve_control(self, sock: socket.socket, peer: str, request: dict[str, Any]) -> None:
        number = next(self._numbers)
        control = _Control(sock, Liveness(self._timeout))
        with self._lock:
            self._controls[number] = control
        self._channel.post({"op": "hello", "control": number, "peer": peer, "request": request})
        try:
            decision = control.decision.get(timeout=_DECISION_SECONDS)
            with control.sending:
                handshake.send_document(sock, decision)
                stream = control.stream = Stream(sock, control.liveness)
            while stream.read_header(len(handshake.HEARTBEAT)):
                with control.sending:
                    stream.write(handshake.HEARTBEAT, may_block=False)
        except (OSError, EOFError, StreamError) as error:
            self._report(number, control, error)
        except queue.Empty:
            raise MessageError("the syncer did not answer") from None
        finally:
            with self._lock:
                self._controls.pop(number, None)
                stripes = list(control.stripes.values())
            for stripe in stripes:
                stripe.shut_down()
            self._channel.post({"op": "gone", "control": number})

    def _serve_data(self, sock: socket.socket, request: dict[str, Any]) -> None:
        with self._admit_data(request) as (number, control):
            stripe_id = int(request.get("stripe", 0))
            with self._lock:
                stripe = control.stripes.get(stripe_id)
            if request.get("widens"):
                if stripe is None:
                    raise _UnknownConnection
                handshake.send_document(sock, {})
                stripe.add(sock)
                stripe.wait_closed()
                return
            stripe = Stripe(handshake.round_trip_of(request), control.liveness, partial(self._report, number, control))
            tunnel = Tunnel(socket.create_connection(("127.0.0.1", control.server_port), timeout=5), stripe)
            with self._lock:
                control.stripes[stripe_id] = stripe
            try:
                stripe.add(sock)
                tunnel.run()
            finally:
                with self._lock:
                    control.stripes.pop(stripe_id, None)

    @contextlib.contextmanager
    def _admit_data(self, request: dict[str, Any]) -> Iterator[tuple[int, _Control]]:
        """Look up and yield the control connection for a new data socket, enforcing the per-learner socket limit."""
        with self._lock:
            owners = [item for item in self._controls.items() if handshake.is_stream_of(request, item[1].token)]
            if not owners:
                raise _UnknownConnection
            number, control = owners[0]
            if control.num_data_sockets == _MAX_DATA_SOCKETS:
                raise MessageError("the learner has too many connections")
            control.num_data_sockets += 1
        try:
            yield number, control
        finally:
            with self._lock:
                control.num_data_sockets -= 1

    def _report(self, number: int, control: _Control, error: Exception) -> None:
        """Report a stream error to the syncer. Plain disconnects are not reported, since the learner reconnects."""
        if isinstance(error, TimeoutError):
            error = StreamError(control.liveness.describe_silence("learner"))
        if isinstance(error, StreamError):
            self._channel.post({"op": "failed", "control": number, "reason": str(error)})


def main() -> None:
    """Entry point of the listener process."""
    sock, parent = helper.begin("door")  # the name by which `hf-diloco chaos` finds it
    helper.watch_parent(parent)
    _Listener(sock).run()


if __name__ == "__main__":
    main()
