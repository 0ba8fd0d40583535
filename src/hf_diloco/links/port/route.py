"""Opens TCP connections to the syncer, directly or through the HTTP or SOCKS5 proxy in ``HF_DILOCO_PROXY``.

The entries of ``NO_PROXY`` have no port, and are compared with the syncer's address as the user wrote it.
"""

import contextlib
import ipaddress
import os
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from urllib.parse import unquote, urlsplit

from hf_diloco.errors import ConfigError, JoinError
from hf_diloco.links.port.stream import closing_on_error
from hf_diloco.links.port.tls import is_loopback

PROXY_VARIABLE = "HF_DILOCO_PROXY"
_DEFAULT_PORTS = {"http": 80, "socks5": 1080, "socks5h": 1080}  # the proxy resolves names in all three
_HTTP_NEEDS_PASSWORD = (401, 407)
_NOT_ALLOWED = {"http": (400, 403, 405, 501), "socks5": (2, 7)}  # HTTP status codes and SOCKS reply codes

OnSocket = Callable[[socket.socket], None]


class ProxyError(ConnectionError):
    """Raised when the proxy is unreachable or cannot reach the syncer."""


class ProxyRefusedError(ProxyError, JoinError):
    """Raised when the proxy rejects the credentials or the destination."""


class ProxyConfigError(ConfigError, JoinError):
    """Raised when the proxy setting cannot be used."""


class _HttpProxySocket:
    """A socket whose `recv` returns the whole head of an HTTP reply, because python-socks calls it only once."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self.sendall = sock.sendall
        self.close = sock.close

    def recv(self, max_bytes: int) -> bytes:
        head = bytearray()
        while not head.endswith((b"\n\r\n", b"\n\n")):
            byte = self._sock.recv(1)  # whatever follows the head belongs to the tunnel
            head += byte
            if not byte or len(head) > max_bytes or not b"HTTP/".startswith(head[:5]):
                raise ConnectionError("its reply is incomplete or is not HTTP")
        return bytes(head)


@dataclass(frozen=True)
class Proxy:
    """An HTTP or SOCKS5 proxy. Its `str` and `repr` omit the credentials."""

    scheme: str
    host: str
    port: int
    username: str = field(repr=False)
    password: str = field(repr=False)

    def __str__(self) -> str:
        return f"{self.scheme}://{join_address(self.host, self.port)}"

    def connect(self, host: str, port: int, open_socket: Callable[[], socket.socket]) -> socket.socket:
        """Ask the proxy to connect the socket from ``open_socket`` to ``host:port``, or raise `ProxyError`."""
        import python_socks.sync

        try:
            sock = open_socket()
        except OSError as error:
            raise ProxyError(f"the proxy {self} is unreachable: {error.strerror or error}") from error
        kind = python_socks.ProxyType.HTTP if self.scheme == "http" else python_socks.ProxyType.SOCKS5
        stream = _HttpProxySocket(sock) if self.scheme == "http" else sock
        first_hop: Any = SimpleNamespace(connect=lambda **_: stream)  # makes the library use our socket
        client = python_socks.sync.Proxy(
            kind, self.host, self.port, self.username, self.password, rdns=True, forward=first_hop
        )
        try:
            client.connect(host, port)
        except (OSError, python_socks.ProxyError) as error:
            # A SOCKS server that fails to authenticate the client sends a reply without a code.
            is_reply = hasattr(error.__cause__, "error_code")
            raise self._explain(error, join_address(host, port), is_reply=is_reply) from error
        return sock

    def _explain(self, error: Exception, where: str, *, is_reply: bool) -> ProxyError:
        code = getattr(error, "error_code", None)
        if code in _HTTP_NEEDS_PASSWORD or (self.scheme == "socks5" and is_reply and code is None):
            problem = "rejected the user name or password" if self.username else "requires a password"
            return ProxyRefusedError(
                f"The proxy {self} {problem} ({error}). Set {PROXY_VARIABLE} to "
                f"{self.scheme}://USER:PASSWORD@HOST:PORT, with special characters percent-encoded."
            )
        if code in _NOT_ALLOWED[self.scheme]:
            return ProxyRefusedError(
                f"The proxy {self} refuses connections to {where} ({error}). Many proxies allow only port 443: make "
                "the syncer reachable on that port, or ask the proxy's administrator."
            )
        return ProxyError(f"the proxy {self} cannot connect to {where}: {error}")


def proxy_for(host: str) -> Proxy | None:
    """Return the proxy for connections to ``host``, or None for loopback addresses and the hosts in ``NO_PROXY``.

    Raises:
        ProxyConfigError: ``HF_DILOCO_PROXY`` is malformed.
    """
    text = os.environ.get(PROXY_VARIABLE, "").strip()
    if not text or is_loopback(host) or _is_exempt(host):
        return None
    if text.lower().startswith("https://"):
        raise ProxyConfigError(
            f"{PROXY_VARIABLE} is not a proxy URL that hf-diloco supports. Use the proxy's http:// or socks5:// "
            "address instead of https://. The connection to the syncer is encrypted inside the tunnel."
        )
    with contextlib.suppress(ValueError):  # its message could quote the password
        url = urlsplit(text)
        username, password = unquote(url.username or ""), unquote(url.password or "")
        is_login = ":" not in username and max(len(username.encode("ascii")), len(password.encode("ascii"))) < 256
        # After an unencoded "/", "?" or "#" in the password, the user name would be taken for the host.
        has_only_authority = url.path in ("", "/") and not url.query and not url.fragment
        if url.scheme in _DEFAULT_PORTS and url.hostname and is_login and has_only_authority:
            port = url.port or _DEFAULT_PORTS[url.scheme]
            return Proxy(url.scheme.removesuffix("h"), url.hostname, port, username, password)
    raise ProxyConfigError(
        f"{PROXY_VARIABLE} is not a proxy URL. Use http://HOST:PORT or socks5://HOST:PORT, optionally with "
        "USER:PASSWORD@ before the host. The credentials must be ASCII, with special characters percent-encoded."
    )


def _is_exempt(host: str) -> bool:
    """Return whether ``no_proxy`` or ``NO_PROXY`` has a wildcard, the host, its domain or its network."""
    host = host.lower().rstrip(".")
    listed = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
    return any(entry == "*" or _matches(host, entry) for entry in listed.lower().replace(",", " ").split())


def _matches(host: str, entry: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return f".{host}".endswith(f".{entry.strip('*.')}")
    try:
        return address in ipaddress.ip_network(entry.strip("[]"), strict=False)
    except ValueError:  # the entry is a name
        return False


def open_tcp(host: str, port: int, timeout: float, on_socket: OnSocket | None = None) -> tuple[socket.socket, float]:
    """Connect like `socket.create_connection`, and also return the duration of the TCP handshake."""
    failure = OSError(f"{host} has no address")
    for family, kind, protocol, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        try:
            sock = socket.socket(family, kind, protocol)
            with closing_on_error(sock):
                sock.settimeout(timeout)
                if on_socket:
                    on_socket(sock)
                began = time.monotonic()
                sock.connect(address)
                return sock, time.monotonic() - began
        except OSError as error:
            failure = error
    raise failure


def join_address(host: str, port: int) -> str:
    """Return ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
