"""Accepts and authenticates incoming connections to the syncer. This module does not import torch."""

import contextlib
import errno
import logging
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hf_diloco.errors import AuthenticationError, MessageError
from hf_diloco.links.port import handshake, tls
from hf_diloco.links.port.inquiry import Service, answer
from hf_diloco.links.port.route import join_address
from hf_diloco.links.port.stream import shut_down
from hf_diloco.links.port.stripe import limit_unsent_bytes, num_streams_for
from hf_diloco.links.port.syncer_secret import SyncerSecret

logger = logging.getLogger(__name__)

_MAX_UNAUTHENTICATED = 64
_HANDSHAKE_SECONDS = 5.0
_POLL_SECONDS = 1.0
_WARNING_INTERVAL_SECONDS = 1.0
_MAX_INCOMPATIBLE_HOSTS = 1024

# Receives an authenticated socket, its kind, its request and the peer's IP address. The socket is closed afterwards.
Route = Callable[[socket.socket, bytes, dict[str, Any], str], None]


def _peek(sock: socket.socket) -> bytes:
    """Return the first byte without consuming it, or nothing if the client sends none."""
    try:
        return sock.recv(1, socket.MSG_PEEK)
    except OSError:  # a reset or a timeout
        return b""


class Acceptor:
    """Accepts and authenticates incoming connections, using one thread per connection.

    Args:
        listener: The listening socket.
        secret: The secret part of the auth token.
        certificate: The file that contains the TLS key and certificate. If None, TLS is disabled.
        status: The status file of the run, which is used to answer status queries.
        route: Called to handle each control or data connection. Queries are answered by the acceptor itself.
        service: Answers the queries instead, and the requests of the run's operator. `close` closes it.
    """

    def __init__(
        self,
        listener: socket.socket,
        secret: str,
        certificate: Path | None,
        status: Path | None,
        route: Route,
        service: Service | None = None,
    ) -> None:
        self._listener = listener
        self._secret = secret
        self._tls = tls.server_context(certificate) if certificate else None
        self._status = status
        self._route = route
        self._service = service
        self._operator_key = None
        if service and certificate:
            self._operator_key = SyncerSecret(secret, certificate.read_text(encoding="utf-8")).operator_key()
        self._lock = threading.Lock()
        self._sockets: dict[threading.Thread, socket.socket] = {}
        self._unauthenticated: dict[threading.Thread, float] = {}  # with the time of arrival, oldest first
        self._is_closed = False
        self._last_warning = -_WARNING_INTERVAL_SECONDS
        self._num_suppressed = 0
        self._incompatible_hosts: deque[str] = deque(maxlen=_MAX_INCOMPATIBLE_HOSTS)  # already reported
        listener.settimeout(_POLL_SECONDS)
        self._thread = threading.Thread(target=self._accept, name="hf-diloco-listener", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Stop accepting connections, interrupt open connections and join their threads."""
        self._is_closed = True
        shut_down(self._listener)
        self._thread.join()
        if self._service:
            self._service.close()
        with self._lock:
            threads = list(self._sockets)
            for sock in self._sockets.values():
                shut_down(sock)
        for thread in threads:
            thread.join()

    def _accept(self) -> None:
        while not self._is_closed:
            self._evict()
            try:
                sock, address = self._listener.accept()
            except TimeoutError:
                continue
            except OSError as error:  # out of descriptors, or the peer has already disconnected
                self._warn_if_out_of_files(error)
                time.sleep(0.05)
                continue
            thread = threading.Thread(target=self._serve, args=(sock, *address[:2]), daemon=True)
            with self._lock:
                try:
                    thread.start()
                except RuntimeError:  # out of threads
                    sock.close()
                else:
                    self._sockets[thread] = sock
                    self._unauthenticated[thread] = time.monotonic()

    def _evict(self) -> None:
        """Close unauthenticated connections that have timed out or exceed the limit, oldest first."""
        with self._lock:
            expired = time.monotonic() - _HANDSHAKE_SECONDS
            for thread, arrived in list(self._unauthenticated.items()):
                if arrived > expired and len(self._unauthenticated) <= _MAX_UNAUTHENTICATED:
                    break
                del self._unauthenticated[thread]
                shut_down(self._sockets[thread])
            self._sockets = {thread: sock for thread, sock in self._sockets.items() if thread.is_alive()}

    def _serve(self, sock: socket.socket, peer: str, port: int) -> None:
        where = join_address(peer, port)
        thread = threading.current_thread()
        try:
            try:
                sock.settimeout(_HANDSHAKE_SECONDS)
                first_byte = _peek(sock)
                if not first_byte:
                    return  # a readiness probe or a port scan, which is not worth a log line
                handshake.send_promptly(sock)
                if first_byte == tls.CLIENT_HELLO:
                    sock = self._wrap(sock)
                    sock.do_handshake()
                may_speak = self._tls is None or isinstance(sock, ssl.SSLSocket) or tls.is_loopback(peer)
                kind, request = handshake.welcome(
                    sock, self._secret, may_speak=may_speak, operator_key=self._operator_key
                )
            finally:
                with self._lock:
                    self._unauthenticated.pop(thread, None)
            if num_streams_for(handshake.round_trip_of(request)) > 1:
                limit_unsent_bytes(sock)
            if self._service and kind in (handshake.INQUIRY, handshake.OPERATOR):
                self._service.answer(sock, request, is_operator=kind == handshake.OPERATOR)
            elif kind == handshake.INQUIRY:
                answer(sock, request, self._status)
            else:
                self._route(sock, kind, request, peer)
        except AuthenticationError:
            self._warn("Rejected a learner at %s: wrong token", where)
        except handshake.IncompatiblePeerError as error:
            self._report_incompatible(peer, error)
        except (OSError, EOFError, MessageError, TypeError, ValueError, OverflowError, RuntimeError) as error:
            self._warn_if_out_of_files(error)
            logger.info("The connection from %s ended: %s", where, error)
        finally:
            with contextlib.suppress(OSError):
                sock.close()

    def _wrap(self, sock: socket.socket) -> ssl.SSLSocket:
        if self._tls is None:
            tls.decline(sock)
            raise MessageError("the client uses TLS, which is disabled on this syncer (--no-tls)")
        with self._lock:  # the wrapper takes over the descriptor, and eviction must not miss it
            secured = self._tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
            self._sockets[threading.current_thread()] = secured
        return secured

    def _report_incompatible(self, host: str, error: handshake.IncompatiblePeerError) -> None:
        """Warn about an incompatible version once per host, even if a scheduler keeps restarting the learner."""
        with self._lock:
            if host in self._incompatible_hosts:
                return
            self._incompatible_hosts.append(host)
        logger.warning("Rejected a learner at %s: %s", host, error)

    def _warn_if_out_of_files(self, error: Exception) -> None:
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
            self._warn("Cannot accept more connections: %s. Raise the open-file limit (ulimit -n).", error)

    def _warn(self, text: str, *args: object) -> None:
        """Log at most one warning per second, so that unauthenticated clients cannot fill the log."""
        now = time.monotonic()
        with self._lock:
            if now - self._last_warning < _WARNING_INTERVAL_SECONDS:
                self._num_suppressed += 1
                return
            suffix = f" ({self._num_suppressed} earlier warnings suppressed)" if self._num_suppressed else ""
            self._num_suppressed = 0
            self._last_warning = now
        logger.warning(text + suffix, *args)
