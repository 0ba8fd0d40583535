"""Tests for links whose processes are killed, suspended or sent invalid data."""

import contextlib
import os
import resource
import signal
import socket
import threading
import types
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
from far_process import FarEnd
from links_world import (
    TOKEN,
    collect,
    command_of,
    descendants,
    forks_of,
    is_whole,
    number_of,
    payload_of,
    port_of,
    signed,
    until,
)
from recorder import Recorder
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco.errors import AuthenticationError, LearnerRefusedError
from hf_diloco.links.base import LinkDown, LinkUp, Received
from hf_diloco.links.learner_end import NetworkLearnerLink
from hf_diloco.links.port import acceptor, handshake
from hf_diloco.links.port.handshake import LINK_PROTOCOL
from hf_diloco.links.port.token import Token
from hf_diloco.links.syncer_end import NetworkSyncerLinks
from hf_diloco.links.torch_rpc import dialer
from hf_diloco.protocol.messages import Notice

pytestmark = pytest.mark.distributed

MAGIC = b"HFDL" + LINK_PROTOCOL.to_bytes(2, "big")

TIMEOUT = 4.0  # heartbeat timeout
on_both_transports = pytest.mark.parametrize("transport", ["rpc", "direct"], indirect=True)


@pytest.fixture(autouse=True)
def transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    name = getattr(request, "param", "rpc")
    monkeypatch.setenv("HF_DILOCO_TRANSPORT", name)
    return name


@pytest.fixture
def far(tmp_path: Path) -> Iterator[Callable[..., FarEnd]]:
    ends: list[FarEnd] = []

    def start(*arguments: object, fds: tuple[int, ...] = ()) -> FarEnd:
        ends.append(FarEnd(tmp_path / f"{len(ends)}.log", *arguments, fds=fds))
        return ends[-1]

    yield start
    for end in ends:
        if end.running():
            end.end()


@pytest.fixture
def syncer() -> Iterator[NetworkSyncerLinks]:
    links = NetworkSyncerLinks("127.0.0.1", 0, TOKEN, link_timeout_seconds=TIMEOUT)
    links.open()
    yield links
    links.close()


@pytest.fixture
def connect() -> Iterator[Callable[..., NetworkLearnerLink]]:
    links: list[NetworkLearnerLink] = []

    def start(port: int, learner_id: int = 0, incarnation: str = "a", token: str = TOKEN) -> NetworkLearnerLink:
        link = NetworkLearnerLink("127.0.0.1", port, token, learner_id, incarnation)
        links.append(link)
        link.open()
        return link

    yield start
    for link in links:
        link.close()


@pytest.fixture
def pair(
    syncer: NetworkSyncerLinks, connect: Callable[..., NetworkLearnerLink]
) -> tuple[NetworkSyncerLinks, NetworkLearnerLink]:
    link = connect(port_of(syncer))
    until(link, LinkUp)
    until(syncer, LinkUp)
    assert link._timeout == TIMEOUT, "the syncer's governs"
    return syncer, link


def check_reconnects(syncer: NetworkSyncerLinks, link: NetworkLearnerLink) -> None:
    """Check that both sides disconnect and reconnect, and can then exchange payloads."""
    until(syncer, LinkDown)
    until(link, LinkDown)
    until(link, LinkUp)
    until(syncer, LinkUp)
    payload = payload_of(9 << 20)
    link.send(signed(payload), payload)
    received = until(syncer, Received)
    assert is_whole(received)
    syncer.send([0], signed(payload), received.payload)
    received.release()
    received = until(link, Received)
    assert is_whole(received)
    received.release()


def test_reconnects_after_helper_process_is_killed(pair: tuple) -> None:
    """Kill the RPC client, the RPC server, both fork servers and the listener in turn."""
    for role in ("courier", "gateway"):
        (process,) = forks_of(role)
        process.kill()
        check_reconnects(*pair)
    for module, *role in (
        ("torch_rpc.fork_server", "courier"),
        ("torch_rpc.fork_server", "gateway"),
        ("port.listener",),
    ):
        found = [process for process in descendants(f"hf_diloco.links.{module}") if command_of(process)[5:] == role]
        (parent,) = (process for process in found if process.parent() not in found)
        parent.kill()
        check_reconnects(*pair)


@pytest.mark.long
def test_reconnects_after_helper_process_is_suspended(pair: tuple) -> None:
    for role in ("courier", "gateway"):
        (process,) = forks_of(role)
        process.suspend()
        check_reconnects(*pair)
        wait_until(
            lambda process=process: not process.is_running() or process.status() == psutil.STATUS_ZOMBIE, "its end"
        )


def test_disconnect_reason_is_delivered_despite_slow_listener(pair: tuple) -> None:
    syncer, link = pair
    (listener,) = (process for process in descendants("hf_diloco.links.port.listener") if process.ppid() == os.getpid())
    (server,) = forks_of("gateway")
    listener.suspend()
    syncer.drop(0, "for the test")
    wait_until(lambda: not server.is_running() or server.status() == psutil.STATUS_ZOMBIE, "the RPC server to exit")
    listener.resume()
    assert until(link, LinkDown).reason == "for the test"


@pytest.mark.long
@pytest.mark.usefixtures("short_backoff")
@on_both_transports
def test_interrupted_transfers_do_not_corrupt_payloads(pair: tuple, transport: str) -> None:
    syncer, link = pair
    payloads = [payload_of(40 << 20, seed) for seed in range(2)]
    number, num_arrived = 0, {syncer: 0, link: 0}
    for attempt in range(9):
        for _ in range(3):
            payload = payloads[number % 2]
            link.send(signed(payload, number), payload)
            syncer.send([0], signed(payload, number), payload)
            number += 1
        victim = forks_of("courier" if attempt % 2 else "gateway")
        if attempt % 3 == 0:  # interrupt after the first payload has arrived
            event = until(syncer, lambda event: isinstance(event, Received))
            assert is_whole(event)
            event.release()
        for process in victim:
            process.kill()
        if transport == "direct":
            link._dialer._connection.stripe._streams[0].shut_down()
        for end in (syncer, link):
            last = -1
            for event in collect(end, LinkUp):
                if isinstance(event, Received):
                    assert is_whole(event)
                    assert number_of(event) > last
                    last = number_of(event)
                    num_arrived[end] += 1
                    event.release()
    assert min(num_arrived.values()) < number - 3, "no transfer was interrupted"  # three were awaited separately
    payload = payloads[0]
    link.send(signed(payload, number), payload)
    assert is_whole(until(syncer, lambda event: isinstance(event, Received) and number_of(event) == number))


@on_both_transports
def test_reconnects_to_a_restarted_syncer(far: Callable, connect: Callable) -> None:
    first = far("syncer", 0, TIMEOUT)
    port = int(first.hear("address")["address"].rpartition(":")[2])
    link, payload = connect(port), payload_of(50 << 20)
    until(link, LinkUp)
    link.send(signed(payload), payload)
    first.end()
    until(link, LinkDown)
    assert "refused" in (link.last_error() or "") or link.last_error()
    wait_until(lambda: link.last_error() == f"connection refused by 127.0.0.1:{port}", "the reason is known")
    second = far("syncer", port, TIMEOUT)
    second.hear("address")
    until(link, LinkUp)
    link.send(signed(payload), payload)
    assert is_whole(until(link, Received))


@pytest.mark.parametrize("fork", ["", pytest.param("1", marks=pytest.mark.long)])
@on_both_transports
def test_killed_trainer_is_detected(
    syncer: NetworkSyncerLinks, far: Callable, fork: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TEST_FORK", fork)
    trainer = far("trainer", port_of(syncer), 0, TIMEOUT, 1 << 20)
    until(syncer, LinkUp)
    trainer.hear("forked" if fork else "up")
    trainer.end()  # checks that no child outlives it
    until(syncer, LinkDown)
    far("trainer", port_of(syncer), 0, TIMEOUT, 0)
    until(syncer, LinkUp)


@pytest.mark.parametrize("who", ["trainer", "syncer"])
@on_both_transports
@pytest.mark.long
def test_suspended_process_is_detected(who: str, far: Callable) -> None:
    syncer = far("syncer", 0, TIMEOUT)
    port = int(syncer.hear("address")["address"].rpartition(":")[2])
    trainer = far("trainer", port, 0, TIMEOUT, 1 << 20)
    trainer.hear("back")
    stopped, other = (trainer, syncer) if who == "trainer" else (syncer, trainer)
    stopped.signal(signal.SIGSTOP)
    other.hear("down")
    stopped.signal(signal.SIGCONT)
    stopped.hear("down")
    syncer.hear("up")
    trainer.hear("up")
    assert trainer.hear("back")["whole"]


@pytest.mark.long
def test_failed_connection_does_not_affect_other_learners(pair: tuple, far: Callable) -> None:
    (syncer, link), payload = pair, payload_of(4 << 20)
    (own,) = forks_of("gateway")
    for learner_id in (1, 2):
        far("trainer", port_of(syncer), learner_id, TIMEOUT, 8 << 20)
        until(syncer, LinkUp)
    for attempt in range(8):
        wait_until(lambda: len(forks_of("gateway")) > 1, "another link")
        for other in forks_of("gateway"):
            if other != own:
                other.kill()
        link.send(signed(payload, attempt), payload)
        received = until(syncer, lambda event: isinstance(event, Received) and event.learner_id == 0)
        assert number_of(received) == attempt
        received.release()
    assert link.receive(0.0) is None


GARBAGE = {
    "http": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "tls": bytes.fromhex("16030100f8010000f40303") + bytes(64),
    "zeros": bytes(4096),
    "ssh": b"SSH-2.0-OpenSSH_9.6\r\n",
    "greeting_then_noise": MAGIC + b"C\x00" + bytes(64),
    "silence": b"",
}


@on_both_transports
@pytest.mark.long
def test_listener_survives_invalid_data(
    pair: tuple, connect: Callable, transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "_HANDSHAKE_SECONDS", 1.0)  # the listener process of RPC keeps the default
    syncer, link = pair
    socks = []
    for garbage in GARBAGE.values():
        for _ in range(50):
            socks.append(socket.create_connection(("127.0.0.1", port_of(syncer)), timeout=DEADLINE_SECONDS))
            socks[-1].sendall(garbage)
    other = connect(port_of(syncer), 1)
    until(other, LinkUp)  # the port is not blocked
    for sock in socks:
        try:
            while sock.recv(4096):  # each is disconnected
                pass
        except ConnectionError:
            pass
        sock.close()
    link.send(Notice(text="well"))
    until(syncer, lambda event: isinstance(event, Received) and event.message == Notice(text="well"))
    if transport == "direct":  # a control socket and a data stream for each learner
        wait_until(lambda: len(syncer._acceptor._sockets) == 4, "the syncer to free them")
        return
    (listener,) = descendants("hf_diloco.links.port.listener")
    wait_until(lambda: listener.num_fds() < 30 and listener.num_threads() < 20, "the listener to free them")


def test_reconnects_after_rpc_server_receives_invalid_data(pair: tuple) -> None:
    (server,) = forks_of("gateway")
    (port,) = {item.laddr.port for item in server.net_connections("tcp") if item.status == psutil.CONN_LISTEN}
    with socket.create_connection(("127.0.0.1", port)) as sock:
        sock.sendall(GARBAGE["http"])
        check_reconnects(*pair)


@on_both_transports
def test_wrong_token_is_rejected(syncer: NetworkSyncerLinks, connect: Callable) -> None:
    down = until(connect(port_of(syncer), token="of another run"), LinkDown)
    assert isinstance(down.fatal, AuthenticationError)
    assert "--token-file or HF_DILOCO_TOKEN_FILE" in str(down.fatal)
    assert syncer.receive(0.0) is None


def test_incompatible_protocol_is_rejected(syncer: NetworkSyncerLinks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake, "LINK_PROTOCOL", 99)
    with pytest.raises(LearnerRefusedError, match=rf"protocol 99.*protocol {LINK_PROTOCOL}\b"):
        handshake.connect("127.0.0.1", port_of(syncer), Token(TOKEN, None), handshake.CONTROL, {}, 10)


def test_learner_rejects_syncer_without_the_token() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def impostor() -> None:
            sock, _ = listener.accept()
            with sock:
                sock.recv(8)
                sock.sendall(MAGIC + bytes(16) + bytes(32))
                sock.recv(64)
                sock.sendall(b"+" + bytes(32))

        thread = threading.Thread(target=impostor)
        thread.start()
        with pytest.raises(AuthenticationError, match="not this run's syncer"):
            handshake.connect("127.0.0.1", listener.getsockname()[1], Token(TOKEN, None), handshake.CONTROL, {}, 10)
        thread.join()


@on_both_transports
def test_closed_port_is_reported(connect: Callable) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    link = connect(port)
    wait_until(lambda: link.last_error() == f"connection refused by 127.0.0.1:{port}", "the reason is known")
    assert link.receive(0.0) is None


@pytest.mark.long
def test_long_timeout_tolerates_a_long_pause(connect: Callable) -> None:
    syncer = NetworkSyncerLinks("127.0.0.1", 0, TOKEN, link_timeout_seconds=60)
    syncer.open()
    try:
        link = connect(port_of(syncer))
        until(link, LinkUp)
        until(syncer, LinkUp)
        (server,) = forks_of("gateway")
        server.suspend()
        assert link.receive(12.0) is None
        server.resume()
        link.send(Notice(text="still here"))
        assert isinstance(syncer.receive(DEADLINE_SECONDS), Received)
    finally:
        syncer.close()


def test_recovers_from_descriptor_exhaustion(syncer: NetworkSyncerLinks, monkeypatch: pytest.MonkeyPatch) -> None:
    failures = [OSError(24, "Too many open files")]

    def socketpair() -> tuple[socket.socket, socket.socket]:
        if failures:
            raise failures.pop()
        return socket.socketpair()

    parts = types.SimpleNamespace(socketpair=socketpair)
    monkeypatch.setattr(dialer, "socket", parts)
    link = NetworkLearnerLink("127.0.0.1", port_of(syncer), TOKEN, 0, "a")
    link.open()
    try:
        until(link, LinkUp)
        assert not failures
    finally:
        link.close()


def test_open_file_limit_is_increased() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(512, before[1]), before[1]))
    syncer = NetworkSyncerLinks("127.0.0.1", 0, TOKEN, link_timeout_seconds=TIMEOUT)
    try:
        syncer.open()
        for process in (psutil.Process(), *descendants("hf_diloco.links")):
            assert process.rlimit(psutil.RLIMIT_NOFILE) == (before[1], before[1])
    finally:
        syncer.close()
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_loopback_is_retried_after_relay_fails(syncer: NetworkSyncerLinks, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a failure, the client tries the relay. This fails on the syncer's host, so it must retry loopback."""
    link = NetworkLearnerLink("127.0.0.1", port_of(syncer), TOKEN, 0, "a")
    run = dialer.RpcDialer.run
    attempts = []

    def run_after_a_failure(self: dialer.RpcDialer, observer: object) -> object:
        if not attempts:
            self._may_bypass_listener = False
        attempts.append(self._may_bypass_listener)
        return run(self, observer)

    monkeypatch.setattr(dialer.RpcDialer, "run", run_after_a_failure)
    link.open()
    try:
        until(link, LinkUp)
    finally:
        link.close()
    assert attempts[:2] == [False, True]


@pytest.mark.long
def test_remote_learner_uses_the_relay(syncer: NetworkSyncerLinks, far: Callable) -> None:
    """Run the learner in another network namespace, from which only the syncer's port is reachable."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.settimeout(DEADLINE_SECONDS)
        trainer = far("isolated", 3, 0, 10, 100 << 20, fds=(theirs.fileno(),))
        theirs.close()
        _, fds, _, _ = socket.recv_fds(ours, 1, 1)
    if not fds:
        pytest.skip(trainer.hear("skip")["skip"])
    listener = socket.socket(fileno=fds[0])
    with contextlib.closing(Recorder(listener, ("127.0.0.1", port_of(syncer)), TOKEN.encode())) as recorder:
        until(syncer, LinkUp)
        for _ in range(3):
            received = until(syncer, Received)
            assert is_whole(received)
            syncer.send([0], received.message, received.payload)
            received.release()
            assert trainer.hear("back")["whole"]
        assert len(recorder.first_bytes) == 10  # one control connection, and three for each of ctl, up and down
        trainer.end()
        until(syncer, LinkDown)


def test_forked_child_does_not_keep_connection_open(far: Callable, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_DILOCO_TRANSPORT", "direct")
    monkeypatch.setenv("TEST_FORK", "1")
    with contextlib.closing(NetworkSyncerLinks("127.0.0.1", 0, TOKEN, link_timeout_seconds=3600)) as syncer:
        syncer.open()
        trainer = far("trainer", port_of(syncer), 0, TIMEOUT, 0)
        until(syncer, LinkUp)
        trainer.hear("forked")
        trainer.end(then=lambda: until(syncer, LinkDown))
