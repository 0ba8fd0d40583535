"""Syncer side of the RPC transport: a listener process and one server process per learner."""

import logging
import signal
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor

from hf_diloco.links.host.buffers import BufferPool
from hf_diloco.links.host.channel import Channel
from hf_diloco.links.host.helper import Helper
from hf_diloco.links.host.loop import Loop, tick_seconds
from hf_diloco.links.peers import NOT_READY, Peer, Peers
from hf_diloco.links.port import handshake
from hf_diloco.links.port.acceptor import Route
from hf_diloco.links.torch_rpc import FORK_SERVER, SERVER_ROLE, START_SECONDS
from hf_diloco.links.transports import Arrival, Document, Ending

logger = logging.getLogger(__name__)

_EXIT_GRACE_SECONDS = 0.5  # for the last messages of a server process
_RESTART_SECONDS = 0.2
_RETEST_SECONDS = 30.0  # after RPC has failed to start, since each attempt imports torch
_START_TIMED_OUT = f"The RPC server process did not start within {START_SECONDS:g} s."


@dataclass
class _Server:
    peer: Peer
    control: int  # the listener's number for the control connection
    is_local: bool  # whether the learner shares this machine's loopback
    channel: Channel = field(init=False)
    reason: str = "the RPC server process exited"
    is_drained: bool = False


class RpcService:
    """Starts and supervises the listener and RPC server processes. Callbacks run in the event loop thread.

    Args:
        peers: The registry of the syncer's connections.
        listener: The listening socket.
        settings: The secret, certificate, status file and timeout for the listener process.
        adopt: Called with each socket that uses the direct transport. It takes ownership and must not block.
    """

    def __init__(self, peers: Peers, listener: socket.socket, settings: dict[str, Any], adopt: Route) -> None:
        self._peers = peers
        self._changed = peers.changed
        self._socket = listener
        self._settings = settings
        self._timeout: float = settings["timeout"]
        self._adopt = adopt
        self._servers: dict[Peer, _Server] = {}  # until their processes have exited
        self._problem: str | None = None  # why RPC does not work, until a fork server is ready
        self._is_ready = self._has_been_ready = self._is_closed = False
        self._loop = Loop()
        self._pool = BufferPool()

    def start(self) -> str | None:
        """Start the processes and wait until learners can connect. If RPC does not work, return the reason."""
        self._start_listener()
        self._start_fork_server()
        self._loop.every(tick_seconds(self._timeout), self._tick)
        self._loop.start("hf-diloco-links")
        with self._changed:
            if not self._changed.wait_for(lambda: self._has_been_ready or self._problem, START_SECONDS):
                self._problem = _START_TIMED_OUT
            problem = self._problem
        if problem:
            self.close("the syncer is not ready")
        return problem

    def send(self, peers: list[Peer], document: Document, payload: Tensor | None) -> None:
        """Queue a message for the given peers, skipping any that do not use the RPC transport."""
        with self._changed:
            channels = [self._servers[peer].channel for peer in peers if peer in self._servers]
        if channels:
            self._pool.send(document, payload, channels)

    def drain(self, deadline: float) -> None:
        """Wait until all queued messages are delivered or `deadline` (a `time.monotonic` value) is reached."""
        with self._changed:
            servers = [server for server in self._servers.values() if server.peer.is_up]
            for server in servers:
                server.channel.post({"op": "drain"})
            self._changed.wait_for(
                lambda: all(server.is_drained or server.peer.is_over for server in servers),
                max(deadline - time.monotonic(), 0.0),
            )

    def close(self, reason: str) -> None:
        """Close all connections and stop the helper processes."""
        with self._changed:
            self._is_closed = True
            self._listener.channel.post({"op": "quit", "reason": reason})
            for server in self._servers.values():
                server.channel.post({"op": "leave"})
            self._fork_server.channel.post({"op": "quit"})
        self._listener.end()
        self._fork_server.end()
        self._loop.stop()
        for server in self._servers.values():
            server.channel.close()
        self._listener.channel.close()
        self._fork_server.channel.close()
        self._servers.clear()
        self._pool.close()

    def _start_listener(self) -> None:
        self._listener = Helper(self._loop, "port.listener", [], self._on_listener_message, self._on_listener_closed)
        self._listener.channel.post({"op": "start", **self._settings}, fds=[self._socket.fileno()])

    def _start_fork_server(self) -> None:
        callbacks = (self._on_fork_server_message, self._on_fork_server_closed)
        self._fork_server = Helper(self._loop, FORK_SERVER, [SERVER_ROLE], *callbacks)

    def _restart(self, start: Callable[[], None], delay_seconds: float = _RESTART_SECONDS) -> None:
        """Restart a helper process after a delay, to avoid a tight crash loop."""

        def restart() -> None:
            try:
                with self._changed:
                    if not self._is_closed:
                        start()
            except OSError as error:
                logger.error("Cannot start a process: %s", error)
                self._restart(start)

        self._loop.call_later(delay_seconds, restart)

    def _on_listener_closed(self, _reason: str) -> None:
        code = self._listener.end()
        if not self._is_closed:
            logger.warning("the listener process exited (exit code %d); restarting it", code)
            self._peers.end_all("the listener process exited")
            self._restart(self._start_listener)

    def _on_fork_server_closed(self, _reason: str) -> None:
        code = self._fork_server.end()
        with self._changed:
            if not self._has_been_ready or (not self._is_ready and code != -signal.SIGKILL):
                self._problem = self._problem or f"The RPC server process exited with code {code}. See the log above."
                self._changed.notify_all()
            self._is_ready = False
            if self._is_closed or not self._has_been_ready:
                return
            if self._problem:
                logger.warning("RPC is unavailable; trying again in %g s: %s", _RETEST_SECONDS, self._problem)
                self._restart(self._start_fork_server, _RETEST_SECONDS)
            else:
                logger.warning("the RPC fork server exited (exit code %d); restarting it", code)
                self._restart(self._start_fork_server)

    def _fail_fork_server(self, problem: str) -> None:
        with self._changed:
            self._problem = problem
            self._fork_server.kill()

    def _on_fork_server_message(self, message: dict[str, Any]) -> None:
        with self._changed:
            if message["op"] == "ready":
                self._is_ready = self._has_been_ready = True
                self._problem = None
                if message["no_sandbox"]:
                    logger.warning("The RPC server processes are not sandboxed: %s", message["no_sandbox"])
            elif message["op"] == "unsupported":
                self._fail_fork_server(message["text"])
            elif message["op"] == "exited":
                for server in self._servers.values():
                    if server.peer.number == message["number"]:
                        self._loop.call_later(_EXIT_GRACE_SECONDS, server.channel.finish)
            self._changed.notify_all()

    def _on_listener_message(self, message: dict[str, Any]) -> None:
        op = message["op"]
        with self._changed:
            if op == "direct":
                sock = socket.socket(fileno=message["fds"][0])
                if self._has_been_ready:
                    self._adopt(sock, message["kind"].encode(), message["request"], message["peer"])
                else:  # this listener ends if the self-test fails
                    sock.close()
            elif op == "hello":
                if refusal := self._admit(message["control"], message["request"], message["peer"]):
                    self._decide(message["control"], refused=refusal.reason, kind=refusal.kind)
            elif server := self._find(message["control"]):
                if op == "failed":
                    self._peers.end(server.peer, message["reason"])
                else:  # the control connection ended; the server first passes on what it has received
                    server.reason = f"the {server.peer.role}'s connection ended"
                    server.channel.post({"op": "leave"})
                    self._loop.call_later(_EXIT_GRACE_SECONDS, lambda: self._peers.end(server.peer, server.reason))

    def _find(self, control: int) -> _Server | None:
        live = (server for server in self._servers.values() if not server.peer.is_over)
        return next((server for server in live if server.control == control), None)

    def _decide(self, control: int, **decision: Any) -> None:
        self._listener.channel.post({"op": "decision", "control": control, "timeout": self._timeout, **decision})

    def _admit(self, control: int, request: dict[str, Any], address: str) -> Ending | None:
        """Start a server process for a connection request, or return the reason for refusing it."""
        if self._problem:
            return self._peers.refuse(request, address, Ending(f"RPC failed on the syncer: {self._problem}", "no_rpc"))
        if not self._is_ready:
            return self._peers.refuse(request, address, NOT_READY)
        try:
            ours, theirs = socket.socketpair()
        except OSError as error:
            return self._peers.refuse(request, address, Ending(f"the syncer cannot open a connection: {error}"))
        with theirs:
            peer = self._peers.admit(request, address, self._stop)
            if isinstance(peer, Ending):
                ours.close()
                return peer
            server = self._servers[peer] = _Server(peer, control, request.get("host_key") == handshake.host_key())
            callbacks = (partial(self._on_server_message, server), partial(self._on_server_closed, server))
            server.channel = Channel(ours, self._loop, *callbacks, self._pool)
            args = {"token": peer.token, "timeout": self._timeout}
            self._fork_server.channel.post({"op": "fork", "number": peer.number, "args": args}, fds=[theirs.fileno()])
        return None

    def _on_server_message(
        self, server: _Server, message: dict[str, Any], payload: Tensor | None, release: Callable[[], None]
    ) -> None:
        op = message["op"]
        if server.peer.is_over:
            release()
        elif op == "message":
            self._peers.deliver(server.peer, Arrival(message["message"], payload, release, server.channel.frame_bytes))
        elif op == "listening":
            self._decide(server.control, port=message["port"], token=server.peer.token, is_local=server.is_local)
        elif op == "up":
            self._peers.set_up(server.peer)
        elif op == "drained":
            with self._changed:
                server.is_drained = True
                self._changed.notify_all()
        elif op == "ended":
            server.reason = message["reason"]

    def _on_server_closed(self, server: _Server, _reason: str) -> None:
        with self._changed:
            self._peers.end(server.peer, server.reason)
            del self._servers[server.peer]

    def _stop(self, peer: Peer, reason: str) -> None:
        self._fork_server.channel.post({"op": "kill", "number": peer.number})
        if server := self._servers.get(peer):
            self._listener.channel.post({"op": "drop", "control": server.control, "reason": reason})

    def _tick(self) -> None:
        for process in (self._listener, self._fork_server):
            process.channel.post({"op": "tick"})
            process.close_if_exited()
        if self._listener.channel.silent_for() > self._timeout:
            self._listener.kill()
        silent_seconds = self._fork_server.channel.silent_for()
        if self._is_ready and silent_seconds > 3 * self._timeout:  # it is silent while it imports torch
            self._fork_server.kill()
        is_restarting = self._has_been_ready and not self._is_ready and not self._fork_server.channel.closed
        if is_restarting and silent_seconds > START_SECONDS:
            self._fail_fork_server(_START_TIMED_OUT)
        with self._changed:
            for server in list(self._servers.values()):
                server.channel.post({"op": "tick"})
                if server.channel.silent_for() > self._timeout:
                    self._peers.end(server.peer, f"the RPC server process has not responded for {self._timeout:g} s")
