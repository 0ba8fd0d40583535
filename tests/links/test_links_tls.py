"""Tests for TLS authentication and encryption between machines."""

import re
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
from elsewhere import DistantLearnerLink, Network
from links_world import (
    TOKEN,
    is_whole,
    payload_of,
    port_of,
    signed,
    syncer_with_tls,
    until,
)
from recorder import Recorder
from support.children import DEADLINE_SECONDS

from hf_diloco.errors import AuthenticationError, MessageError
from hf_diloco.links.base import LinkUp, Received
from hf_diloco.links.learner_end import NetworkLearnerLink
from hf_diloco.links.port import handshake, tls
from hf_diloco.links.port.token import make_certificate, read_token, write_token
from hf_diloco.links.syncer_end import NetworkSyncerLinks

pytestmark = pytest.mark.distributed

TIMEOUT = 6.0


@pytest.fixture
def network() -> Iterator[Network]:
    network = Network()
    yield network
    network.close()


@pytest.fixture
def secured(tmp_path: Path) -> Iterator[tuple[NetworkSyncerLinks, str]]:
    syncer, token = syncer_with_tls(tmp_path, TIMEOUT)
    syncer.open()
    yield syncer, token
    syncer.close()


def _connect_remotely(network: Network, port: int, token: str) -> Exception | None:
    """Connect from the other network namespace. Return the error, or ``None``."""
    result: list[Exception] = []

    def call() -> None:
        try:
            handshake.connect(network.address, port, read_token(token), handshake.CONTROL, {}, DEADLINE_SECONDS).close()
        except Exception as error:
            result.append(error)

    network.run(call)
    return result[0] if result else None


def test_remote_learner_needs_valid_credentials(secured: tuple[NetworkSyncerLinks, str], network: Network) -> None:
    """Each error needs an answer of the syncer. A timeout at either end would raise `OSError` or `EOFError` instead."""
    syncer, token = secured
    other = write_token(TOKEN, make_certificate())
    port = port_of(syncer)
    assert _connect_remotely(network, port, token) is None
    for wrong, text in (
        (other, "certificate of the server .* does not match the auth token.*HF_DILOCO_SYNCER"),
        (TOKEN, "requires TLS, but the auth token has no certificate fingerprint.*HF_DILOCO_TOKEN_FILE"),
        (token.replace(TOKEN, "of another run"), "does not accept this learner's token"),
    ):
        error = _connect_remotely(network, port, wrong)
        assert isinstance(error, AuthenticationError)
        assert re.search(text, str(error))


def test_old_tls_versions_and_unauthenticated_clients_are_rejected(secured: tuple[NetworkSyncerLinks, str]) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    address = ("127.0.0.1", port_of(secured[0]))
    with socket.create_connection(address, timeout=DEADLINE_SECONDS) as sock, pytest.raises(ssl.SSLError):
        context.wrap_socket(sock)
    with socket.create_connection(address, timeout=DEADLINE_SECONDS) as sock:
        inside = tls.secure(sock, read_token(secured[1]).fingerprint, "here")
        with inside:
            inside.sendall(b"GET / HTTP/1.1\r\n\r\n")
            assert inside.recv(100) == b""


def test_mismatched_tls_setting_is_reported(tmp_path: Path, network: Network) -> None:
    syncer = NetworkSyncerLinks("0.0.0.0", 0, TOKEN, link_timeout_seconds=TIMEOUT, transport="rpc")
    syncer.open()
    try:
        assert _connect_remotely(network, port_of(syncer), TOKEN) is None
        error = _connect_remotely(network, port_of(syncer), write_token(TOKEN, make_certificate()))
        assert isinstance(error, MessageError)
        assert "--no-tls" in str(error)
    finally:
        syncer.close()


def test_all_traffic_is_encrypted(secured: tuple[NetworkSyncerLinks, str], network: Network) -> None:
    syncer, token = secured
    word, payload = bytes(payload_of(32).tolist()), payload_of(32).repeat(1 << 18)
    recorder = Recorder(network.address, (network.address, port_of(syncer)), word)
    link = DistantLearnerLink(network.address, recorder.port, token, 0, "a")
    link.network = network
    try:
        link.open()
        until(link, LinkUp)
        until(syncer, LinkUp)
        for _ in range(3):
            link.send(signed(payload), payload)
            received = until(syncer, Received)
            assert is_whole(received)
            syncer.send([0], received.message, received.payload)
            received.release()
            received = until(link, Received)
            assert is_whole(received)
            received.release()
        assert recorder.num_bytes > 6 * payload.numel()
        # One control connection, and three for each of ctl, up and down. A longer round trip adds data streams.
        assert len(recorder.first_bytes) >= 10
        assert set(recorder.first_bytes) == {b"\x16"}
        assert not recorder.saw_plaintext
    finally:
        link.close()
        recorder.close()


def test_tunnel_with_loopback_at_both_ends_is_encrypted(secured: tuple[NetworkSyncerLinks, str]) -> None:
    syncer, token = secured
    recorder = Recorder("127.0.0.1", ("127.0.0.1", port_of(syncer)), TOKEN.encode())
    link = NetworkLearnerLink("127.0.0.1", recorder.port, token, 0, "a", transport="direct")
    try:
        link.open()
        until(link, LinkUp)
        assert set(recorder.first_bytes) == {b"\x16"}
    finally:
        link.close()
        recorder.close()
