"""Learner side of the RPC transport. A fork server starts a client process for each connection."""

import itertools
import logging
import signal
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor

from hf_diloco.errors import MessageError
from hf_diloco.links.host.buffers import LEARNER_MAX_FREE_BYTES, BufferPool
from hf_diloco.links.host.channel import Channel
from hf_diloco.links.host.helper import Helper
from hf_diloco.links.host.loop import DEFAULT_TIMEOUT_SECONDS, LOCAL_TICK_SECONDS, SHORTEST_LOCAL_TIMEOUT_SECONDS, Loop
from hf_diloco.links.torch_rpc import CLIENT_ROLE, FORK_SERVER, START_SECONDS
from hf_diloco.links.transports import Arrival, Destination, Ending, Observer
from hf_diloco.protocol.shards import peer_name

logger = logging.getLogger(__name__)

_EXIT_GRACE_SECONDS = 0.2  # for the last messages of a process that has exited


@dataclass
class _Client:
    number: int
    observer: Observer
    channel: Channel = field(init=False)
    ending: Ending = field(default=Ending("the RPC client process exited"))
    is_drained: bool = False
    is_over: bool = False  # it is being killed; later messages could follow a dropped one


class RpcDialer:
    """Implements `transports.Dialer` for the RPC transport. Its callbacks run in the event loop thread."""

    def __init__(self, destination: Destination) -> None:
        self.destination = destination
        self._name = peer_name(destination.identity["learner_id"])
        self._may_bypass_listener = True
        self._timeout = DEFAULT_TIMEOUT_SECONDS
        self._changed = threading.Condition(threading.RLock())
        self._numbers = itertools.count(1)
        self._client: _Client | None = None
        self._fork_server: Helper | None = None
        self._fork_server_failure: Ending | None = None
        self._is_ready = self._has_been_ready = self._is_closed = False
        self._pool = BufferPool(max_free_bytes=LEARNER_MAX_FREE_BYTES)
        self._loop = Loop()
        self._loop.every(LOCAL_TICK_SECONDS, self._tick)
        self._loop.start("hf-diloco-rpc")

    def run(self, observer: Observer) -> Ending:
        with self._changed:
            try:
                if self._fork_server is None and not self._is_closed:
                    self._fork_server_failure = None
                    callbacks = (self._on_fork_server_message, self._on_fork_server_closed)
                    self._fork_server = Helper(self._loop, FORK_SERVER, [CLIENT_ROLE], *callbacks)
                if not self._changed.wait_for(
                    lambda: self._is_ready or self._fork_server_failure or self._is_closed, START_SECONDS
                ):
                    assert self._fork_server is not None
                    text = f"The RPC client process did not start within {START_SECONDS:g} s."
                    self._fork_server_failure = Ending(text, "no_rpc")
                    self._fork_server.kill()
                if self._is_closed or self._fork_server_failure:
                    return self._fork_server_failure or Ending("the link was closed")
                client = self._fork(observer)
            except OSError as error:
                return Ending(f"cannot start an RPC process: {error}")
            self._changed.wait_for(lambda: self._client is None or self._is_closed)
        if client.ending.kind == "unreachable":  # two hosts can look like one, so try the other route
            self._may_bypass_listener = not self._may_bypass_listener
        return client.ending

    def queued_bytes(self) -> int:
        return self._pool.held_bytes

    def drain(self, seconds: float) -> None:
        with self._changed:
            if client := self._client:
                client.channel.post({"op": "drain"})
                self._changed.wait_for(lambda: client.is_drained or self._client is not client, seconds)

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
            client = self._client
            fork_server = self._fork_server
        if client:
            client.channel.post({"op": "leave"})
        if fork_server:
            fork_server.channel.post({"op": "quit"})
            fork_server.end()
        self._loop.stop()
        for process in (client, fork_server):
            if process:
                process.channel.close()
        self._pool.close()

    def _fork(self, observer: Observer) -> _Client:
        assert self._fork_server is not None
        ours, theirs = socket.socketpair()
        client = self._client = _Client(next(self._numbers), observer)
        client.channel = Channel(
            ours, self._loop, partial(self._on_client_message, client), self._on_client_closed, self._pool
        )
        args = {"destination": self.destination, "may_bypass_listener": self._may_bypass_listener}
        with theirs:
            self._fork_server.channel.post({"op": "fork", "number": client.number, "args": args}, fds=[theirs.fileno()])
        return client

    def _on_fork_server_message(self, message: dict[str, Any]) -> None:
        with self._changed:
            if message["op"] == "ready":
                self._is_ready = self._has_been_ready = True
                if message["no_sandbox"]:
                    logger.info("[%s] the RPC client is not sandboxed: %s", self._name, message["no_sandbox"])
            elif message["op"] == "unsupported":
                self._fork_server_failure = Ending(message["text"], "no_rpc")
            elif message["op"] == "exited" and self._client and self._client.number == message["number"]:
                self._loop.call_later(_EXIT_GRACE_SECONDS, self._client.channel.finish)
            self._changed.notify_all()

    def _on_fork_server_closed(self, _reason: str) -> None:
        with self._changed:
            assert self._fork_server is not None
            code = self._fork_server.end()
            self._fork_server = None
            self._is_ready = False
            if not self._has_been_ready and code != -signal.SIGKILL:
                self._fork_server_failure = Ending(f"The RPC fork server exited with code {code}.", "no_rpc")
            elif self._fork_server_failure is None:
                self._fork_server_failure = Ending(f"the RPC fork server exited (exit code {code})")
                if not self._is_closed:
                    logger.warning("[%s] %s; restarting it", self._name, self._fork_server_failure.reason)
            if self._client:
                self._loop.call_later(_EXIT_GRACE_SECONDS, self._client.channel.finish)
            self._changed.notify_all()

    def _on_client_message(
        self, client: _Client, message: dict[str, Any], payload: Tensor | None, release: Callable[[], None]
    ) -> None:
        op = message["op"]
        if client.is_over:
            release()
        elif op == "message":
            try:
                client.observer.on_message(Arrival(message["message"], payload, release, client.channel.frame_bytes))
            except MessageError as error:
                self._kill(client, str(error))
        elif op == "up":
            client.observer.on_up(lambda document, payload: self._pool.send(document, payload, [client.channel]))
        elif op == "timeout":
            self._timeout = message["seconds"]
            client.observer.on_timeout(self._timeout)
        elif op == "ended":
            client.ending = Ending(message["reason"], message["kind"])
        elif op == "drained":
            with self._changed:
                client.is_drained = True
                self._changed.notify_all()

    def _on_client_closed(self, _reason: str) -> None:
        with self._changed:
            self._client = None
            self._changed.notify_all()

    def _kill(self, client: _Client, reason: str) -> None:
        if not client.is_over:
            client.ending = Ending(reason)
        client.is_over = True
        if self._fork_server:
            self._fork_server.channel.post({"op": "kill", "number": client.number})

    def _tick(self) -> None:
        with self._changed:
            if client := self._client:
                client.channel.post({"op": "tick"})
                if client.channel.silent_for() > max(self._timeout, SHORTEST_LOCAL_TIMEOUT_SECONDS):
                    self._kill(client, f"the RPC client process has not responded for {self._timeout:g} s")
            if fork_server := self._fork_server:
                fork_server.close_if_exited()
                if self._is_ready:
                    fork_server.channel.post({"op": "tick"})
                    if fork_server.channel.silent_for() > 3 * self._timeout:
                        fork_server.kill()
