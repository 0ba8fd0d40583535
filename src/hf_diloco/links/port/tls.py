"""TLS 1.3 around a connection between courier and door, with a certificate that is pinned by the token.

Nothing is ever resumed: a resumed handshake saves no round trip in TLS 1.3 (benchmarks/relay_rate.py has the times).
No torch here: the door imports it.
"""

from __future__ import annotations

import functools
import hmac
import ipaddress
import socket
import ssl
from pathlib import Path
from typing import TYPE_CHECKING

from hf_diloco._deprecated import moved_attributes
from hf_diloco.errors import AuthenticationError, MessageError
from hf_diloco.links.port.token import fingerprint

_CLIENT_HELLO = b"\x16"  # the first byte of TLS; a greeting of ours begins with a letter


def is_loopback(address: str) -> bool:
    """Whether bytes to and from this IP address stay on this host."""
    ip = ipaddress.ip_address(address.partition("%")[0])
    mapped = ip.ipv4_mapped if isinstance(ip, ipaddress.IPv6Address) else None
    return (mapped or ip).is_loopback


def server_context(certificate: Path) -> ssl.SSLContext:
    """What the door needs to serve TLS, from a file with its key and certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    context.load_cert_chain(certificate)
    return context


def speaks_tls(sock: socket.socket) -> bool:
    """Whether the first byte that the peer sends is that of TLS. The byte stays unread.

    Raises:
        OSError: the connection broke, or nothing came in time.
    """
    return sock.recv(1, socket.MSG_PEEK) == _CLIENT_HELLO


def secure(sock: socket.socket, pinned: str, where: str) -> ssl.SSLSocket:
    """TLS on a connection that was just made, to the one certificate with this fingerprint. ``sock`` is used up.

    Raises:
        AuthenticationError: the peer has another certificate.
        MessageError: the peer does not speak TLS, or the connection broke.
        TimeoutError: it says nothing.
    """
    secured = _client_context().wrap_socket(sock, do_handshake_on_connect=False)
    try:
        secured.do_handshake()
        certificate = secured.getpeercert(binary_form=True) or b""
        if not hmac.compare_digest(fingerprint(certificate), pinned):
            raise AuthenticationError(
                f"The certificate of the server at {where} does not match the auth token: it is not this run's syncer, "
                "or the token is outdated. Check the address (HF_DILOCO_SYNCER) and copy the file `token` from the "
                "syncer's run directory again (HF_DILOCO_TOKEN_FILE). If both are correct, the connection is being "
                "intercepted, for example by a proxy."
            )
        return secured
    except TimeoutError:
        secured.close()
        raise
    except OSError as error:
        secured.close()
        if isinstance(error, AuthenticationError):
            raise
        raise MessageError(
            f"the TLS handshake with {where} failed ({error.strerror or error}). If the syncer was started with "
            "--no-tls, copy its file `token` again: this auth token requires TLS."
        ) from error


@functools.cache
def _client_context() -> ssl.SSLContext:
    """No certificate authority is asked: :func:`secure` compares the certificate itself."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return context


if not TYPE_CHECKING:
    __getattr__ = moved_attributes(__name__)
