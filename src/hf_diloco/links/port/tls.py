"""TLS 1.3 with the server certificate pinned by the auth token.

Session resumption is disabled, because it saves no round trip in TLS 1.3.
"""

import functools
import hmac
import ipaddress
import socket
import ssl
from pathlib import Path
from typing import Any

from hf_diloco.errors import AuthenticationError, MessageError
from hf_diloco.links.port.stream import StreamError, closing_on_error
from hf_diloco.links.port.token import fingerprint

MAX_BYTES_PER_KEY = 360 << 30  # AES-GCM may encrypt 2**24.5 records of 16 KiB (RFC 8446, section 5.5)
CLIENT_HELLO = b"\x16"  # the first byte of TLS; the plain greeting starts with a letter
# This record holds the fatal alert handshake_failure (RFC 8446, section 6).
_FAILURE_ALERT = bytes.fromhex("15 0303 0002 02 28")
_MAX_RECORD_BYTES = 1 << 14


class NoAnswerError(MessageError, ConnectionError):
    """Raised when a connection ends during the TLS handshake, as it does if nothing listens behind a tunnel yet."""


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is a loopback IP address or "localhost"."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class _LimitedSocket(ssl.SSLSocket):
    """A TLS socket that fails at `MAX_BYTES_PER_KEY`, so that the learner reconnects with new keys.

    Python's ssl module cannot update the keys of an open connection.
    """

    _num_bytes_sent = _num_bytes_received = 0

    def send(self, data: Any, flags: int = 0) -> int:
        _check_key_limit(self._num_bytes_sent)
        count = super().send(data, flags)
        self._num_bytes_sent += count
        return count

    def recv_into(self, buffer: Any, nbytes: int | None = None, flags: int = 0) -> int:
        _check_key_limit(self._num_bytes_received)
        count = super().recv_into(buffer, nbytes, flags)
        self._num_bytes_received += count
        return count


def _check_key_limit(num_bytes: int) -> None:
    if num_bytes > MAX_BYTES_PER_KEY:
        raise StreamError("a stream has reached the data limit of its TLS keys, and reconnects to renew them")


def server_context(certificate: Path) -> ssl.SSLContext:
    """Create the server-side TLS context from a file containing the key and certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    context.load_cert_chain(certificate)
    return context


def decline(sock: socket.socket) -> None:
    """Tell a client that this server has no TLS. After a silent close, it would wait for a syncer to start."""
    # Closing a socket with unread data resets the connection, which can discard the alert.
    sock.recv(_MAX_RECORD_BYTES)
    sock.sendall(_FAILURE_ALERT)


def secure(sock: socket.socket, pinned: str, where: str, *, server_name: str = "") -> ssl.SSLSocket:
    """Wrap a new socket in TLS, verify the certificate fingerprint and return the wrapped socket.

    ``server_name`` is sent as SNI unless it is an IP address, for ingresses and firewalls that route TLS by name.

    Raises:
        AuthenticationError: The peer's certificate does not match the fingerprint ``pinned``.
        NoAnswerError: The connection was lost, so another attempt may succeed.
        MessageError: The peer does not use TLS.
        TimeoutError: The peer does not respond.
    """
    name = None if ":" in server_name else server_name.rstrip(".") or None  # ssl itself omits IPv4 addresses
    secured = _client_context().wrap_socket(sock, server_hostname=name, do_handshake_on_connect=False)
    try:
        with closing_on_error(secured):
            secured.do_handshake()
            certificate = secured.getpeercert(binary_form=True) or b""
            if not hmac.compare_digest(fingerprint(certificate), pinned):
                raise AuthenticationError(
                    f"The certificate of the server at {where} does not match the auth token: it is not this run's "
                    "syncer, or the token is outdated. Check the address (HF_DILOCO_SYNCER) and copy the file `token` "
                    "from the syncer's run directory again (--token-file or HF_DILOCO_TOKEN_FILE). If both are "
                    "correct, the connection is being intercepted, for example by a proxy. If the syncer was just "
                    "restarted, first check its --run-dir and working directory, because a new directory begins a new "
                    "run."
                )
        return secured
    except TimeoutError, AuthenticationError:
        raise
    except (ConnectionError, ssl.SSLEOFError, ssl.SSLSyscallError, ssl.SSLZeroReturnError) as error:
        raise NoAnswerError(
            f"{where} closed the connection during the TLS handshake. Behind a tunnel, the syncer may not be up yet"
        ) from error
    except OSError as error:
        raise MessageError(
            f"the TLS handshake with {where} failed ({error.strerror or error}). If the syncer was started with "
            "--no-tls, copy its file `token` again: this auth token requires TLS."
        ) from error


@functools.cache
def _client_context() -> ssl.SSLContext:
    """Create a client TLS context that skips CA validation, since :func:`secure` checks the fingerprint instead."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.sslsocket_class = _LimitedSocket
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return context
