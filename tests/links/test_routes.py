"""Tests for the way to the syncer: server names, moved syncers, probes and the data limit of TLS keys."""

import contextlib
import io
import logging
import socket
import struct
from contextlib import closing
from unittest import mock

import pytest
from elsewhere import DistantLearnerLink, Network
from links_world import TOKEN, is_whole, payload_of, port_of, signed, syncer_with_tls, until
from support.children import DEADLINE_SECONDS

from hf_diloco.errors import ConfigError
from hf_diloco.links.base import LinkDown, LinkUp, Received
from hf_diloco.links.learner_end import NetworkLearnerLink
from hf_diloco.links.port import acceptor, handshake, tls
from hf_diloco.links.port.address_file import ADDRESS_FILE_VARIABLE, published_address
from hf_diloco.links.port.inquiry import ask
from hf_diloco.links.port.route import PROXY_VARIABLE, Proxy, ProxyError, proxy_for
from hf_diloco.links.port.token import make_certificate, read_token, write_token
from hf_diloco.links.syncer_end import NetworkSyncerLinks

pytestmark = pytest.mark.distributed


@contextlib.contextmanager
def accepting(certificate=None):
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(acceptor.Acceptor(listener, TOKEN, certificate, None, print)) as server,
    ):
        server.start()
        yield server, listener.getsockname()[1]


@pytest.mark.parametrize(
    ("host", "sent"), [("run.example.", "run.example"), ("a_b", "a_b"), ("192.0.2.1", None), ("fe80::1%eth0", None)]
)
def test_server_name_is_sent_although_the_address_is_pinned(tmp_path, monkeypatch, host, sent):
    (tmp_path / "pem").write_text(certificate := make_certificate())
    token = read_token(write_token(TOKEN, certificate))
    names = []
    with accepting(tmp_path / "pem") as (server, port):
        server._tls.sni_callback = lambda _sock, name, _context: names.append(name)
        handshake.authenticate(host, port, token, handshake.INQUIRY, DEADLINE_SECONDS, first_hop="127.0.0.1")[0].close()
    assert names == [sent]


def test_probes_are_not_logged(caplog):
    caplog.set_level(logging.INFO, "hf_diloco")
    with accepting() as (_, port):
        for resets in (False, True):
            with socket.create_connection(("127.0.0.1", port)) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(b"GET / HT")
            assert client.recv(1) == b""
    assert [message.rpartition(": ")[2] for message in caplog.messages] == ["the client is not an hf-diloco learner"]


@pytest.mark.parametrize("transport", ["direct", pytest.param("rpc", marks=pytest.mark.long)])
def test_learner_follows_the_published_address(tmp_path, monkeypatch, transport):
    monkeypatch.setenv(ADDRESS_FILE_VARIABLE, (tmp_path / "address").as_uri())
    first, second = (NetworkSyncerLinks("127.0.0.1", 0, TOKEN, transport=transport) for _ in range(2))
    with closing(first), closing(second):
        first.open()
        second.open()
        old = ("127.0.0.1", port_of(first))
        with closing(NetworkLearnerLink(*old, TOKEN, 0, "a", transport=transport, locate=published_address)) as link:
            link.open()
            until(link, LinkUp)
            first.close()
            until(link, LinkDown)
            (tmp_path / "address").write_text(f"{second.address}\n")
            until(second, LinkUp)
        assert ask(*old, read_token(TOKEN), DEADLINE_SECONDS).status == {}


def test_unusable_address_file_is_reported_once(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv(ADDRESS_FILE_VARIABLE, str(tmp_path / "address"))
    assert published_address() is None
    assert not caplog.messages
    (tmp_path / "address").write_text("a secret by mistake")
    assert published_address() is published_address() is None
    assert [message.rpartition(": ")[2] for message in caplog.messages] == ["it does not contain HOST:PORT"]


@pytest.mark.parametrize("is_upload", [True, False])
def test_learner_reconnects_at_the_data_limit_of_its_keys(tmp_path, is_upload):
    syncer, token = syncer_with_tls(tmp_path, transport="direct")
    payload = payload_of(1 << 20)
    with closing(Network()) as network, closing(syncer):
        syncer.open()
        with closing(DistantLearnerLink(network.address, port_of(syncer), token, 0, "a", transport="direct")) as link:
            link.network = network
            link.open()

            def send():
                until(link, LinkUp)
                until(syncer, LinkUp)
                link.send(signed(payload), payload) if is_upload else syncer.send([0], signed(payload), payload)

            with mock.patch.object(tls, "MAX_BYTES_PER_KEY", payload.numel() // 2):
                send()
                assert "data limit of its TLS keys" in until(link, LinkDown).reason
            send()
            assert is_whole(until(syncer if is_upload else link, Received))


def test_proxy_urls(monkeypatch):
    monkeypatch.setenv(PROXY_VARIABLE, "socks5h://me:p%40ss@[fd00::1]")
    proxy = proxy_for("run.example")
    assert proxy == Proxy("socks5", "fd00::1", 1080, "me", "p@ss")
    assert str(proxy) == "socks5://[fd00::1]:1080"
    assert "p@ss" not in repr(proxy)
    assert proxy_for("localhost") is proxy_for("127.0.0.2") is proxy_for("::1") is None
    for url in (
        "me:sesame@a:1",
        "https://me:sesame@a:1",
        "http://me:sesame",
        "http://sesame:1/2@a",
        "http://me:sesamé@a",
    ):
        monkeypatch.setenv(PROXY_VARIABLE, url)
        with pytest.raises(ConfigError, match="is not a proxy URL") as caught:
            NetworkLearnerLink("run.example", 1, TOKEN, 0, "a")
        assert "sesam" not in str(caught.value)
        assert caught.value.__context__ is None


@pytest.mark.parametrize("variable", ["NO_PROXY", "no_proxy"])
def test_hosts_in_no_proxy_are_reached_directly(monkeypatch, variable):
    monkeypatch.setenv(PROXY_VARIABLE, "http://proxy.example:3128")
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.setenv(variable, "run-syncer, .svc,*.Corp.example,,192.0.2.0/25,[fd00::1],0.2.200")
    direct = ["run-syncer", "a.b.svc", "corp.example", "A.corp.example.", "192.0.2.7", "fd00::1"]
    proxied = ["rerun-syncer", "svc.example", "megacorp.example", "192.0.2.200", "fd00::2"]
    assert [host for host in direct + proxied if proxy_for(host)] == proxied
    monkeypatch.setenv(variable, "*")
    assert proxy_for("svc.example") is None


def tunnel_after(reply, piece_bytes):
    """Connect through an HTTP proxy whose reply arrives in pieces, and return the bytes that are left to read."""
    stream = io.BytesIO(reply)
    sock = mock.Mock(recv=lambda size: stream.read(min(size, piece_bytes)))
    assert Proxy("http", "proxy.example", 80, "", "").connect("run.example", 1, lambda: sock) is sock
    return stream.read()


@pytest.mark.parametrize("piece_bytes", [1, 20, 1000])
def test_reply_of_a_proxy_is_read_exactly(piece_bytes):
    assert tunnel_after(b"HTTP/1.1 200 OK\r\nProxy-Agent: example\r\n\r\ntunnel", piece_bytes) == b"tunnel"


@pytest.mark.parametrize("reply", [b"", b"HTTP/1.1 200 OK\r\n", b"SSH-2.0\r\n\r\n"])
def test_broken_reply_of_a_proxy_is_an_error(reply):
    with pytest.raises(ProxyError, match="incomplete or is not HTTP"):
        tunnel_after(reply, 1000)
