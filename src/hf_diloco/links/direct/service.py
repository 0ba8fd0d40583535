"""Syncer side of the direct transport."""

import contextlib
import socket
import threading
import time
from functools import partial
from typing import Any

from torch import Tensor

from hf_diloco.errors import MessageError
from hf_diloco.links.direct.connection import Connection, Outgoing
from hf_diloco.links.peers import Peer, Peers
from hf_diloco.links.port import handshake
from hf_diloco.links.transports import Document, Ending


class DirectService:
    """Serves the authenticated connections of learners that use the direct transport."""

    def __init__(self, peers: Peers, timeout_seconds: float) -> None:
        self._peers = peers
        self._timeout_seconds = timeout_seconds
        self._connections: dict[Peer, Connection] = {}
        self._threads: list[threading.Thread] = []

    def serve(self, sock: socket.socket, kind: bytes, request: dict[str, Any], address: str) -> None:
        """Handle a control or data socket until the connection ends. The caller must close the socket."""
        if kind != handshake.CONTROL:
            return self._add_stream(sock, request)
        round_trip_seconds = handshake.round_trip_of(request)
        decision: dict[str, Any] = {"timeout": self._timeout_seconds}
        with self._peers.changed:
            if request.get("transport") == "direct":
                peer = self._peers.admit(request, address, self._stop)
            else:  # only a syncer without RPC passes these requests here
                peer = Ending("The syncer does not offer RPC.", "no_rpc")
            if isinstance(peer, Peer):
                deliver = partial(self._peers.deliver, peer)
                connection = Connection(sock, peer.role, round_trip_seconds, self._timeout_seconds, deliver)
                connection.on_peer_ready = partial(self._peers.set_up, peer)
                self._connections[peer] = connection
        if isinstance(peer, Ending):
            return handshake.send_document(sock, {**decision, "refused": peer.reason, "kind": peer.kind})
        try:
            handshake.send_document(sock, {**decision, "token": peer.token})  # fits into the empty send buffer
        except OSError as error:
            connection.end(str(error))
        connection.run(partial(self._peers.end, peer))
        with self._peers.changed:
            del self._connections[peer]
            self._peers.changed.notify_all()

    def serve_in_background(self, sock: socket.socket, kind: bytes, request: dict[str, Any], address: str) -> None:
        """Start a thread that serves a socket already authenticated by the listener process."""

        def serve() -> None:
            with sock, contextlib.suppress(OSError, MessageError):  # the learner sees the socket close
                sock.settimeout(self._timeout_seconds)
                self.serve(sock, kind, request, address)

        thread = threading.Thread(target=serve, name="hf-diloco-direct", daemon=True)
        thread.start()
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]

    def _add_stream(self, sock: socket.socket, request: dict[str, Any]) -> None:
        with self._peers.changed:
            owners = [
                connection
                for peer, connection in self._connections.items()
                if not peer.is_over and handshake.is_stream_of(request, peer.token)
            ]
        if not owners:
            return handshake.send_document(sock, {"refused": handshake.UNKNOWN_CONNECTION})
        handshake.send_document(sock, {})
        owners[0].stripe.add(sock)
        owners[0].stripe.wait_closed()

    def _stop(self, peer: Peer, reason: str) -> None:
        self._connections[peer].end(reason)

    def send(self, peers: list[Peer], document: Document, payload: Tensor | None) -> None:
        """Queue a message for the given peers, skipping any that do not use the direct transport."""
        with self._peers.changed:
            connections = [self._connections[peer] for peer in peers if peer in self._connections]
        if connections:
            outgoing = Outgoing.encode(document, payload)
            for connection in connections:
                connection.send(outgoing)

    def drain(self, deadline: float) -> None:
        """Wait until all queued messages are delivered or `deadline` (a `time.monotonic` value) is reached."""
        with self._peers.changed:
            connections = list(self._connections.values())
        for connection in connections:
            connection.drain(max(deadline - time.monotonic(), 0.0))

    def close(self, reason: str) -> None:
        """Close all connections, giving the peers time to read the disconnect reason."""
        with self._peers.changed:
            for peer in list(self._connections):
                self._peers.end(peer, reason)
            self._peers.changed.wait_for(lambda: not self._connections)

    def join(self) -> None:
        """Join the threads started by `serve_in_background`. Call this after the listener has stopped."""
        for thread in self._threads:
            thread.join()
