"""Tests for transport selection and for failures of individual streams."""

import contextlib
import queue
import signal
import socket
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import mock

import pytest
import torch.distributed.rpc
from elsewhere import DistantLearnerLink, Network
from links_world import TOKEN, collect, descendants, is_whole, payload_of, port_of, signed, syncer_with_tls, until
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import ConfigError, LearnerRefusedError, MessageError, UnsupportedError
from hf_diloco.links import transports
from hf_diloco.links.base import LinkDown, LinkUp, Received
from hf_diloco.links.learner_end import NetworkLearnerLink
from hf_diloco.links.peers import Peers
from hf_diloco.links.port import handshake, speed_test
from hf_diloco.links.port.caller import Caller
from hf_diloco.links.port.handshake import LINK_PROTOCOL
from hf_diloco.links.port.stream import shut_down
from hf_diloco.links.port.stripe import Stripe
from hf_diloco.links.port.token import Token
from hf_diloco.links.syncer_end import NetworkSyncerLinks
from hf_diloco.links.torch_rpc import FORK_SERVER, dialer, service

pytestmark = pytest.mark.distributed

MAGIC = b"HFDL" + LINK_PROTOCOL.to_bytes(2, "big")


@pytest.fixture
def stack():
    transports._log_fallback.cache_clear()
    with contextlib.ExitStack() as stack:
        yield stack


def opened(stack, end):
    stack.enter_context(closing(end)).open()
    return end


def listen(stack, transport):
    return opened(stack, NetworkSyncerLinks("127.0.0.1", 0, TOKEN, transport=transport))


def connect(stack, syncer, transport, learner_id=0):
    return opened(stack, NetworkLearnerLink("127.0.0.1", port_of(syncer), TOKEN, learner_id, "a", transport=transport))


def check_round_trip(syncer, link):
    until(link, LinkUp)
    until(syncer, LinkUp)
    payload = payload_of(3 << 20)
    link.send(signed(payload), payload)
    received = until(syncer, Received)
    syncer.send([received.learner_id], received.message, received.payload)
    received.release()
    assert is_whole(until(link, Received))


def fallbacks(caplog):
    return [text for text in caplog.messages if text.startswith("Using the direct transport")]


def test_syncer_serves_both_transports_and_defaults_to_rpc(stack, caplog):
    syncer = listen(stack, None)
    links = []
    for learner_id, transport in enumerate((None, "direct")):
        links.append(connect(stack, syncer, transport, learner_id))
        check_round_trip(syncer, links[-1])
    assert [peer.learner_id for peer in syncer._rpc._servers] == [0]
    payload = payload_of(1 << 20)
    syncer.send([0, 1], signed(payload), payload)
    assert all(is_whole(until(link, Received)) for link in links)
    assert not fallbacks(caplog)


def test_auto_transport_without_rpc_starts_no_subprocess(stack, monkeypatch, caplog):
    monkeypatch.setattr(torch.distributed.rpc, "is_available", lambda: False)
    syncer = listen(stack, "auto")
    check_round_trip(syncer, connect(stack, syncer, "auto"))
    assert descendants("hf_diloco.links") == []
    assert len(fallbacks(caplog)) == 1
    with pytest.raises(UnsupportedError, match=r"no torch.distributed.rpc.*--transport auto or direct"):
        listen(stack, "rpc")


def test_learner_falls_back_if_syncer_lacks_rpc(stack, caplog):
    syncer = listen(stack, "direct")
    check_round_trip(syncer, connect(stack, syncer, "auto"))
    assert fallbacks(caplog) == ["Using the direct transport: The syncer does not offer RPC."]
    assert descendants("hf_diloco.links") == []
    error = until(connect(stack, syncer, "rpc", 1), LinkDown).fatal
    assert isinstance(error, UnsupportedError)
    assert "does not offer RPC" in str(error)


@pytest.mark.parametrize("side", [dialer, service], ids=["learner", "syncer"])
def test_auto_transport_falls_back_if_self_test_fails(stack, monkeypatch, caplog, side):
    owner = dialer.RpcDialer if side is dialer else service.RpcService
    handle = owner._on_fork_server_message
    failure = {"op": "unsupported", "text": "The self-test failed."}
    monkeypatch.setattr(owner, "_on_fork_server_message", lambda self, _message: handle(self, failure))
    syncer = listen(stack, "auto" if side is service else "direct")
    check_round_trip(syncer, connect(stack, syncer, "auto" if side is dialer else "direct"))
    assert fallbacks(caplog) == ["Using the direct transport: The self-test failed."]
    assert descendants("hf_diloco.links") == []


def test_listener_survives_deeply_nested_request(stack):
    """Deeply nested JSON overflows a small stack before it reaches the recursion limit."""
    syncer = listen(stack, "rpc")
    before = descendants("hf_diloco.links.port.listener")
    token = Token(TOKEN, None)
    sock, _ = handshake.authenticate("127.0.0.1", port_of(syncer), token, handshake.CONTROL, DEADLINE_SECONDS)
    with sock:
        sock.sendall(handshake.MAX_REQUEST_BYTES.to_bytes(4, "big") + b"[" * handshake.MAX_REQUEST_BYTES)
        assert sock.recv(1) == b""
    until(connect(stack, syncer, "direct"), LinkUp)
    assert descendants("hf_diloco.links.port.listener") == before != []


@pytest.fixture
def fork_servers(monkeypatch):
    """Replace the fork servers by mocks, and return a queue of the mocks and their message callbacks."""
    started = queue.SimpleQueue()

    def start(loop, module, _arguments, on_message, on_closed):
        process = mock.Mock(**{"channel.silent_for.return_value": 0.0, "end.return_value": -signal.SIGKILL})
        process.channel.closed = False
        if module == FORK_SERVER:
            process.kill.side_effect = lambda: loop.call_soon(lambda: on_closed(""))
            started.put((process, on_message))
        return process

    for side in (dialer, service):
        monkeypatch.setattr(side, "Helper", start)
    return started


@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_syncer_refuses_rpc_until_a_new_fork_server_works(stack, fork_servers, monkeypatch, caplog, fault):
    monkeypatch.setattr(service, "_RETEST_SECONDS", 0.0)
    ready = {"op": "ready", "no_sandbox": None}
    rpc = service.RpcService(Peers(), mock.Mock(), {"timeout": 60.0}, mock.Mock())
    rpc._on_fork_server_message(ready)
    rpc.start()
    stack.callback(rpc.close, "")
    fork_servers.get(timeout=DEADLINE_SECONDS)[0].kill()
    replacement, report = fork_servers.get(timeout=DEADLINE_SECONDS)
    assert rpc._admit(1, {}, "here") == transports.Ending("the syncer is not ready")
    assert not [one for one in caplog.records if one.levelname == "WARNING" and "not ready" in one.getMessage()]
    if fault == "fails":
        report({"op": "unsupported", "text": "The self-test failed."})
    else:
        replacement.channel.silent_for.return_value = 1e6
        rpc._loop.call_soon(rpc._tick)
    _, report = fork_servers.get(timeout=DEADLINE_SECONDS)
    cause = {"fails": "The self-test failed.", "hangs": "did not start within"}[fault]
    assert cause in caplog.text
    refusal = rpc._admit(1, {}, "here")
    assert refusal.kind == "no_rpc"
    assert cause in refusal.reason
    report(ready)
    assert "malformed" in rpc._admit(1, {}, "here").reason


def test_learner_reconnects_if_opening_streams_raises(stack, monkeypatch):
    widen = Stripe.widen

    def fail_once(*_args):
        monkeypatch.setattr(Stripe, "widen", widen)
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(Stripe, "widen", fail_once)
    syncer = listen(stack, "direct")
    check_round_trip(syncer, connect(stack, syncer, "direct"))


def test_learner_gives_up_on_a_hung_self_test(fork_servers, monkeypatch):
    monkeypatch.setattr(dialer, "START_SECONDS", 0.01)
    with closing(dialer.RpcDialer(mock.Mock(identity={"learner_id": 0}))) as rpc:
        assert rpc.run(mock.Mock()) == ("The RPC client process did not start within 0.01 s.", "no_rpc")
        fork_servers.get_nowait()[0].kill.assert_called_once()


def test_no_message_is_delivered_after_a_dropped_one():
    observer = mock.Mock(**{"on_message.side_effect": [MessageError("the queue is full"), None]})
    client = dialer._Client(1, observer)
    client.channel = mock.Mock()
    release = mock.Mock()
    with closing(dialer.RpcDialer(mock.Mock(identity={"learner_id": 0}))) as rpc:
        rpc._on_client_message(client, {"op": "message", "message": {}}, None, mock.Mock())
        rpc._on_client_message(client, {"op": "message", "message": {}}, None, release)
    observer.on_message.assert_called_once()
    release.assert_called_once()
    assert client.ending.reason == "the queue is full"


def test_transport_is_set_by_argument_or_environment(monkeypatch):
    assert DiLoCoPlugin().transport == "auto"
    monkeypatch.setenv("HF_DILOCO_TRANSPORT", "direct")
    assert (DiLoCoPlugin().transport, DiLoCoPlugin(transport="rpc").transport) == ("direct", "rpc")
    monkeypatch.setenv("HF_DILOCO_TRANSPORT", "grpc")
    with pytest.raises(ConfigError, match=r"'grpc' is unknown.*auto, rpc or direct"):
        DiLoCoPlugin()


@pytest.mark.parametrize("transport", ["direct", "rpc"])
def test_stream_for_unknown_connection_is_rejected(stack, transport):
    syncer = listen(stack, transport)
    identity = {"learner_id": 0, "incarnation": "a", "host": "here"}
    destination = transports.Destination("127.0.0.1", port_of(syncer), Token(TOKEN, None), identity, None)
    earlier, current, other_learner = (Caller(destination, transport) for _ in range(3))
    controls = [stack.enter_context(caller.request_admission()[0]) for caller in (earlier, current)]
    controls[0].settimeout(DEADLINE_SECONDS)
    while controls[0].recv(4096):  # the syncer closes the replaced connection
        pass
    other_learner.token = "0" * 32
    for caller in (earlier, other_learner):
        with pytest.raises(MessageError, match="belongs to no current connection"):
            caller.open_stream(stripe=0, widens=True)


@pytest.mark.parametrize(("difference", "age"), [(-1, "an older"), (1, "a newer")])
def test_syncer_tells_an_older_learner_from_a_newer_one(stack, caplog, difference, age):
    protocol, port = LINK_PROTOCOL + difference, port_of(listen(stack, "direct"))
    with socket.create_connection(("127.0.0.1", port), DEADLINE_SECONDS) as sock, sock.makefile("rb") as reply:
        sock.sendall(b"HFDL" + protocol.to_bytes(2, "big") + b"C\x00")
        reply.read()
    assert f"it has {age} hf-diloco (protocol {protocol})" in caplog.text


def test_version_mismatch_error_shows_both_versions(stack, caplog):
    port = port_of(listen(stack, "direct"))
    with socket.create_connection(("127.0.0.1", port), DEADLINE_SECONDS) as sock, sock.makefile("rb") as reply:
        sock.sendall(b"HFDL\x00\x02C\x00")
        assert reply.read()[:6] == MAGIC
    assert "it has an older hf-diloco (protocol 2), but this syncer has" in caplog.text
    with socket.create_server(("127.0.0.1", 0)) as old_syncer:
        link = NetworkLearnerLink("127.0.0.1", old_syncer.getsockname()[1], TOKEN, 0, "a", transport="direct")
        opened(stack, link)
        with old_syncer.accept()[0] as sock:
            assert sock.recv(8) == MAGIC + b"C\x00"
            sock.sendall(b"HFDL\x00\x02" + b"0.2.0".ljust(16, b"\0") + bytes(32))
            error = until(link, LinkDown).fatal
    assert isinstance(error, LearnerRefusedError)
    assert "hf-diloco 0.2.0 (protocol 2). Install the same version" in str(error)


def test_close_interrupts_a_handshake():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        link = NetworkLearnerLink("127.0.0.1", silent.getsockname()[1], TOKEN, 0, "a", transport="direct")
        link.open()
        with silent.accept()[0]:
            link.close()
            assert not link._thread.is_alive()


def test_speed_test_limits_transferred_bytes(stack, monkeypatch):
    port = port_of(listen(stack, "direct"))
    monkeypatch.setattr(speed_test, "_MAX_BLOCKS", 8)
    monkeypatch.setattr(speed_test, "num_streams_for", lambda _seconds: 3)
    speed = speed_test.measure("127.0.0.1", port, Token(TOKEN, None), DEADLINE_SECONDS)
    assert speed.num_streams == 3
    assert min(speed) > 0
    request = {"measure": "down"}
    sock = handshake.connect("127.0.0.1", port, Token(TOKEN, None), handshake.INQUIRY, request, DEADLINE_SECONDS)
    with sock, sock.makefile("rb") as reply:
        assert len(reply.read()) == 8 * len(speed_test._BLOCK)


@pytest.mark.parametrize("is_upload", [True, False])
def test_speed_test_fails_if_a_stream_is_reset(is_upload):
    stream = mock.Mock(**{"read.side_effect": [b"+", ConnectionResetError], "write.side_effect": BrokenPipeError})
    with ThreadPoolExecutor(2) as pool, pytest.raises(ConnectionResetError):
        speed_test._transfer([stream], pool, is_upload=is_upload)


def test_speed_test_outlasts_the_timeout_of_the_handshake(monkeypatch):
    """On a saturated link, the first stream is idle for long while the others connect."""
    monkeypatch.setattr(speed_test, "_MAX_BLOCKS", 64)
    ours, theirs = socket.socketpair()
    theirs.settimeout(0)
    with ThreadPoolExecutor(1) as pool, ours, theirs:
        pool.submit(speed_test.serve, theirs, "up").add_done_callback(lambda _: shut_down(theirs))
        for _ in range(64):
            ours.sendall(speed_test._BLOCK)
            assert ours.recv(1) == b"+"


def test_speed_test_pauses_an_upload_for_its_confirmations():
    blocks, is_full = [], threading.Event()

    def write(block):
        if stream.shut_down.called:
            raise BrokenPipeError
        blocks.append(block)
        if len(blocks) == speed_test._MAX_UNCONFIRMED_BLOCKS:
            is_full.set()

    def read(_size):
        assert is_full.wait(DEADLINE_SECONDS)
        raise ConnectionResetError

    stream = mock.Mock(write=write, read=read)
    with ThreadPoolExecutor(2) as pool, pytest.raises(ConnectionResetError):
        speed_test._transfer([stream], pool, is_upload=True)
    assert len(blocks) == speed_test._MAX_UNCONFIRMED_BLOCKS


class Proxy:
    """A proxy to the syncer that can stall or reset a single connection."""

    def __init__(self, address, port):
        self._listener = socket.create_server((address, 0))
        self._target = (address, port)
        self.port = self._listener.getsockname()[1]
        self.pairs = []
        self.stalled = set()
        self.num_reads = Counter()
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                pair = (self._listener.accept()[0], socket.create_connection(self._target))
                self.pairs.append(pair)
                for source, sink in (pair, pair[::-1]):
                    self._threads.append(threading.Thread(target=self._forward, args=(source, sink)))
                    self._threads[-1].start()

    def _forward(self, source, sink):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                self.num_reads[source] += 1
                if source not in self.stalled:
                    sink.sendall(data)
        if source not in self.stalled:
            shut_down(sink)

    def close(self):
        shut_down(self._listener)
        self._threads[0].join()
        socks = [self._listener, *(sock for pair in self.pairs for sock in pair)]
        for sock in socks:
            shut_down(sock)
        for thread in self._threads:
            thread.join()
        for sock in socks:
            sock.close()


def connect_through_proxy(stack, tmp_path, transport, round_trip_seconds):
    network = stack.enter_context(closing(Network()))
    syncer, token = syncer_with_tls(tmp_path, 4.0, transport)
    opened(stack, syncer)
    proxy = stack.enter_context(closing(Proxy(network.address, port_of(syncer))))
    link = DistantLearnerLink(
        network.address, proxy.port, token, 0, "a", transport=transport, round_trip_seconds=round_trip_seconds
    )
    link.network = network
    check_round_trip(syncer, opened(stack, link))
    return syncer, proxy, link


@pytest.mark.long
@pytest.mark.parametrize("transport", ["direct", "rpc"])
def test_no_socket_is_idle_and_bytes_on_any_keep_the_connection(stack, tmp_path, transport):
    syncer, proxy, link = connect_through_proxy(stack, tmp_path, transport, 0.001)
    socks = [sock for pair in proxy.pairs for sock in pair]

    def wait_for_heartbeats(socks, count):
        before = proxy.num_reads.copy()
        wait_until(lambda: all(proxy.num_reads[sock] >= before[sock] + count for sock in socks), "heartbeats")

    wait_for_heartbeats(socks, 2)
    proxy.stalled.update(socks[:-2])
    wait_for_heartbeats(socks[-2:], 8)  # five are sent within the timeout
    assert syncer.receive(0) is link.receive(0) is None
    proxy.stalled.update(socks)
    assert until(syncer, LinkDown).reason == "no heartbeat from the learner for 4 s"
    assert until(link, LinkDown).reason == "no heartbeat from the syncer for 4 s"


@pytest.mark.parametrize("fault", ["dies", pytest.param("stalls", marks=pytest.mark.long)])
@pytest.mark.parametrize("transport", ["direct", pytest.param("rpc", marks=pytest.mark.long)])
def test_connection_is_replaced_if_one_stream_fails(stack, tmp_path, transport, fault):
    syncer, proxy, link = connect_through_proxy(stack, tmp_path, transport, 0.05)
    # With the control connection: four streams, or RPC's nine connections of which two have four streams.
    num_sockets = {"direct": 1 + 4, "rpc": 1 + 9 + 2 * 3}[transport]
    wait_until(lambda: len(proxy.pairs) >= num_sockets, "all streams")
    assert len(proxy.pairs) == num_sockets
    if fault == "dies":
        for sock in proxy.pairs[-1]:
            shut_down(sock)
    else:
        proxy.stalled.update(proxy.pairs[-1])
    payload = payload_of(8 << 20)
    link.send(signed(payload), payload)
    events = collect(syncer, LinkDown)
    assert all(is_whole(event) for event in events[:-1])
    assert {"dies": "stream", "stalls": "stalled for 24 s"}[fault] in events[-1].reason + until(link, LinkDown).reason
    check_round_trip(syncer, link)
