"""Connection handshake with the syncer: version check, mutual authentication and the initial request.

Both sides prove that they know the run's secret by sending an HMAC-SHA256 of both nonces and the connection type.
If the token has a fingerprint, TLS and the certificate check come first. This module does not import torch.
"""

import errno
import hashlib
import hmac
import json
import math
import os
import secrets
import socket
import struct
import time
from typing import Any

from hf_diloco import __version__
from hf_diloco.errors import AuthenticationError, ConfigError, LearnerRefusedError, MessageError
from hf_diloco.links.port import tls
from hf_diloco.links.port.route import PROXY_VARIABLE, OnSocket, ProxyConfigError, join_address, open_tcp, proxy_for
from hf_diloco.links.port.stream import closing_on_error
from hf_diloco.links.port.token import Token

# Covers the handshake and the messages. Raise it once in each release that changes them. The layout of _GREETING and
# _ANSWER never changes, so that any two versions can report the mismatch.
LINK_PROTOCOL = 21
# Kinds of connection: a learner's control connection, one of its data streams, a query about the run, and a request
# of the run's operator. The last one is authenticated with a key that only the syncer secret gives.
CONTROL = b"C"
DATA = b"D"
INQUIRY = b"I"
OPERATOR = b"O"
MAX_REQUEST_BYTES = 1 << 14
# An RPC client sends this on its control connection, and the listener echoes it. Any other answer is the size of a text
# that follows, and that says why the connection ends.
HEARTBEAT = bytes(2)
UNKNOWN_CONNECTION = "the stream belongs to no current connection"
_MAX_ROUND_TRIP_SECONDS = 10.0

_MAGIC, _MAGIC_TLS = b"HFDL", b"HFDT"  # the second tells the client to use TLS
_GREETING = struct.Struct("!4sHc1x")  # magic, protocol, kind
_ANSWER = struct.Struct("!4sH16s")  # magic, protocol, library version
_NONCE_BYTES = _PROOF_BYTES = 32
_ACCEPTED = b"+"
_REJECTED = b"-"
_COPY_TOKEN = (
    "Copy the file `token` from the syncer's run directory to this machine, and check the path in --token-file or "
    "HF_DILOCO_TOKEN_FILE (or the value of HF_DILOCO_TOKEN)."
)


class IncompatiblePeerError(MessageError):
    """Raised when the peer uses a different protocol version."""


def host_key() -> str:
    """Return an id for the current machine and network namespace, or a random id if they cannot be determined."""
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            return f"{file.read().strip()} {os.readlink('/proc/self/ns/net')}"
    except OSError:
        return secrets.token_hex(16)


def send_promptly(sock: socket.socket) -> None:
    """Disable Nagle's algorithm. TCP's keepalives and timeouts stay off, as they take a full link for a dead one."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def connect(host: str, port: int, token: Token, kind: bytes, request: dict[str, Any], timeout: float) -> socket.socket:
    """Open an authenticated connection, send ``request`` and return the socket with its timeout set to ``timeout``.

    If the token enables TLS, it is used even for a loopback address, which may be the entrance of a tunnel.

    Raises:
        OSError: The syncer or the proxy is unreachable, the proxy refuses, or the connection was lost.
        ProxyConfigError: The proxy setting is malformed, or the token does not enable TLS.
        AuthenticationError: The client or the server failed to authenticate.
        LearnerRefusedError: The syncer uses a different protocol version.
        MessageError: The server is not a syncer.
    """
    sock, _ = authenticate(host, port, token, kind, timeout)
    with closing_on_error(sock):
        send_document(sock, request)
    return sock


def authenticate(
    host: str,
    port: int,
    token: Token,
    kind: bytes,
    timeout: float,
    on_socket: OnSocket | None = None,
    first_hop: str | None = None,
) -> tuple[socket.socket, float]:
    """Connect and authenticate without sending a request. Return the socket and the round-trip time in seconds.

    ``on_socket`` is called with each socket before it connects. ``first_hop`` is the IP address of the syncer or of the
    proxy, if an earlier connection has resolved it.
    """
    proxy = proxy_for(host)
    where = f"{host}:{port} (through the proxy {proxy})" if proxy else f"{host}:{port}"
    if proxy and not token.fingerprint:
        raise ProxyConfigError(
            f"Connections through the proxy {proxy} require TLS, but the auth token has no certificate fingerprint. "
            f"Start the syncer without --no-tls and copy its token again, or unset {PROXY_VARIABLE}."
        )

    if proxy is None:
        sock, connect_seconds = open_tcp(first_hop or host, port, timeout, on_socket)
    else:
        sock = proxy.connect(host, port, lambda: open_tcp(first_hop or proxy.host, proxy.port, timeout, on_socket)[0])
        connect_seconds = math.inf  # the TCP handshake measures only the distance to the proxy
    try:
        send_promptly(sock)
        if token.fingerprint:
            sock = tls.secure(sock, token.fingerprint, where, server_name=host)
        # Both times are upper bounds: a SYN may be lost, and the proof waits for the syncer's CPU.
        return sock, min(connect_seconds, _prove(sock, where, token, kind))
    except BaseException:
        sock.close()
        raise


def _prove(sock: socket.socket, where: str, token: Token, kind: bytes) -> float:
    """Run the mutual HMAC authentication, and return the duration of its last round trip in seconds."""
    sock.sendall(_GREETING.pack(_MAGIC, LINK_PROTOCOL, kind))
    magic, protocol, library = _ANSWER.unpack(_receive(sock, _ANSWER.size))
    if magic == _MAGIC_TLS:
        raise AuthenticationError(
            f"The syncer at {where} requires TLS, but the auth token has no certificate fingerprint. {_COPY_TOKEN}"
        )
    if magic != _MAGIC:
        raise MessageError(f"the server at {where} is not an hf-diloco syncer")
    if protocol != LINK_PROTOCOL:
        other = library.rstrip(b"\0").decode("ascii", "replace")
        raise LearnerRefusedError(
            f"This machine has hf-diloco {__version__} (protocol {LINK_PROTOCOL}), but the syncer at {where} has "
            f"hf-diloco {other} (protocol {protocol}). Install the same version on both."
        )
    server_nonce = _receive(sock, _NONCE_BYTES)
    client_nonce = secrets.token_bytes(_NONCE_BYTES)
    began = time.monotonic()
    sock.sendall(client_nonce + _proof(token.secret, b"learner", kind, server_nonce, client_nonce))
    if _receive(sock, 1) != _ACCEPTED:
        raise AuthenticationError(
            f"The syncer at {where} does not accept this learner's token. Each run has its own. {_COPY_TOKEN}"
        )
    proof = _receive(sock, _PROOF_BYTES)
    if not hmac.compare_digest(proof, _proof(token.secret, b"syncer", kind, server_nonce, client_nonce)):
        raise AuthenticationError(
            f"The server at {where} does not know the auth token, so it is not this run's syncer. Check the "
            "address and the token (--token-file or HF_DILOCO_TOKEN_FILE)."
        )
    return time.monotonic() - began


def welcome(
    sock: socket.socket, secret: str, *, may_speak: bool, operator_key: str | None = None
) -> tuple[bytes, dict[str, Any]]:
    """Perform the syncer side of the handshake, and return the connection type and the client's request.

    Raises:
        OSError: The connection was lost or timed out.
        AuthenticationError: The client has the wrong secret.
        IncompatiblePeerError: The client uses a different protocol version.
        MessageError: The client is not a learner, or it lacks TLS and ``may_speak`` is False.
    """
    magic, protocol, kind = _GREETING.unpack(_receive(sock, _GREETING.size))
    if kind == OPERATOR and operator_key:
        secret = operator_key
    elif kind not in (CONTROL, DATA, INQUIRY):
        raise MessageError("the client is not an hf-diloco learner")
    if magic != _MAGIC:
        raise MessageError("the client is not an hf-diloco learner")
    if not may_speak:
        sock.sendall(_ANSWER.pack(_MAGIC_TLS, LINK_PROTOCOL, b""))
        raise MessageError("remote clients must use TLS")
    nonce = secrets.token_bytes(_NONCE_BYTES)
    sock.sendall(_ANSWER.pack(_MAGIC, LINK_PROTOCOL, __version__.encode()[:16]) + nonce)
    if protocol != LINK_PROTOCOL:
        other = "a newer hf-diloco" if protocol > LINK_PROTOCOL else "an older hf-diloco"
        raise IncompatiblePeerError(
            f"it has {other} (protocol {protocol}), but this syncer "
            f"has hf-diloco {__version__} (protocol {LINK_PROTOCOL}). Install the same version on both."
        )
    client_nonce = _receive(sock, _NONCE_BYTES)
    proof = _receive(sock, _PROOF_BYTES)
    if not hmac.compare_digest(proof, _proof(secret, b"learner", kind, nonce, client_nonce)):
        sock.sendall(_REJECTED)
        raise AuthenticationError("wrong token")
    sock.sendall(_ACCEPTED + _proof(secret, b"syncer", kind, nonce, client_nonce))
    return kind, receive_document(sock)


def round_trip_of(request: dict[str, Any]) -> float:
    """Return the round-trip time reported by the learner in seconds, or 0 if it is missing or invalid."""
    seconds = request.get("round_trip")
    return seconds if isinstance(seconds, float) and 0 <= seconds <= _MAX_ROUND_TRIP_SECONDS else 0.0


def is_stream_of(request: dict[str, Any], connection_token: str) -> bool:
    """Return whether a data connection request belongs to the control connection with the given token."""
    presented = str(request.get("token")).encode(errors="replace")
    return bool(connection_token) and hmac.compare_digest(presented, connection_token.encode())


def send_document(sock: socket.socket, document: dict[str, Any]) -> None:
    """Send a small JSON document."""
    text = json.dumps(document).encode()
    sock.sendall(struct.pack("!I", len(text)) + text)


def receive_document(sock: socket.socket) -> dict[str, Any]:
    """Receive a JSON object. Raises `MessageError` if it is invalid or too long, and `EOFError` if it is truncated."""
    (length,) = struct.unpack("!I", _receive(sock, 4))
    if length > MAX_REQUEST_BYTES:
        raise MessageError(f"the request is too large ({length} bytes)")
    try:
        document = json.loads(_receive(sock, length))
    except (ValueError, RecursionError) as error:
        raise MessageError("the request is not JSON") from error
    if not isinstance(document, dict):
        raise MessageError("the request is not an object")
    return document


def _proof(secret: str, side: bytes, kind: bytes, server_nonce: bytes, client_nonce: bytes) -> bytes:
    text = b"hf-diloco link 1|" + side + b"|" + kind + b"|" + server_nonce + client_nonce
    return hmac.new(secret.encode(), text, hashlib.sha256).digest()


def _receive(sock: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (piece := sock.recv(size - len(data))):
            raise EOFError("the connection ended during the handshake" if data else "the connection ended")
        data += piece
    return data


_BIND_SECONDS = 5.0  # the listener of a killed syncer releases the port within this time


def listen(host: str, port: int) -> socket.socket:
    """Create a listening socket, retrying briefly if the port is in use. Raises `ConfigError` on failure."""
    deadline = time.monotonic() + _BIND_SECONDS
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    while True:
        try:
            return socket.create_server((host, port), family=family, backlog=128)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or port == 0 or time.monotonic() > deadline:
                raise ConfigError(
                    f"cannot listen at {join_address(host, port)}: {error.strerror}. Choose a free port (0: any) and "
                    "an address of this machine (0.0.0.0: all of them)."
                ) from error
            time.sleep(0.1)
