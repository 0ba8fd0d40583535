"""Tunnels a local TCP connection over several parallel connections, to speed up RPC on high-latency networks."""

import contextlib
import socket
import threading
from collections.abc import Callable

from hf_diloco.links.port.stream import shut_down
from hf_diloco.links.port.stripe import CHUNK_BYTES, Stripe

MAX_CONNECTIONS = 32  # per learner; RPC opens 9


def serve_loopback(port: int, carry: Callable[[socket.socket], None]) -> None:
    """Listen on 127.0.0.1:``port``, and handle each connection in a thread with the ``carry`` callback.

    Raises:
        OSError: The port is in use.
    """
    listener = socket.create_server(("127.0.0.1", port), backlog=64)
    free_slots = threading.Semaphore(MAX_CONNECTIONS)

    def serve(sock: socket.socket) -> None:
        with sock, contextlib.suppress(Exception):  # the client sees a disconnect; heartbeats report the cause
            carry(sock)
        free_slots.release()

    def accept() -> None:
        while True:
            free_slots.acquire()  # any local user can connect; excess connections wait in the backlog
            sock, _ = listener.accept()
            threading.Thread(target=serve, args=(sock,), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()


class Tunnel:
    """Copies data in both directions between a local socket and a multi-socket `Stripe`."""

    def __init__(self, local: socket.socket, stripe: Stripe) -> None:
        local.settimeout(None)
        local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._local = local
        self.stripe = stripe
        self.num_bytes_sent = 0

    def run(self) -> None:
        """Relay data until either the local socket or the remote connection closes, then close both."""
        sender = threading.Thread(target=self._send, daemon=True)
        with self._local, contextlib.closing(self.stripe):
            sender.start()
            with contextlib.suppress(OSError, EOFError):
                while True:
                    self._local.sendall(self.stripe.receive())
            self.stripe.shut_down()
            shut_down(self._local)
            sender.join()

    def _send(self) -> None:
        with contextlib.suppress(OSError, EOFError):
            while data := self._local.recv(CHUNK_BYTES):
                self.num_bytes_sent += len(data)
                self.stripe.send(data)
        self.stripe.shut_down()
