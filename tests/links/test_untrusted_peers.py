"""Tests that invalid data sent to the ports of a run does not disrupt its traffic."""

import os
import pickle
import re
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
from far_process import FarEnd
from links_world import (
    TOKEN,
    descendants,
    forks_of,
    is_whole,
    payload_of,
    port_of,
    signed,
    until,
)
from support.children import DEADLINE_SECONDS, Process, wait_until

from hf_diloco.errors import AuthenticationError
from hf_diloco.links.base import LinkDown, Received
from hf_diloco.links.learner_end import NetworkLearnerLink
from hf_diloco.links.port import handshake
from hf_diloco.links.port.token import Token
from hf_diloco.links.syncer_end import NetworkSyncerLinks

pytestmark = pytest.mark.distributed

TIMEOUT = 6.0
MAX_GROWTH = 300 << 20  # bytes, including the buffers of the traffic


class Traffic:
    """A link that echoes payloads continuously."""

    def __init__(self, syncer: NetworkSyncerLinks, link: NetworkLearnerLink) -> None:
        self.syncer, self.link = syncer, link
        self.num_trips, self.num_downs, self.num_killed = 0, 0, 0  # num_killed counts kills by the test itself
        self.torn: list[object] = []
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._echo), threading.Thread(target=self._train)]
        for thread in self._threads:
            thread.start()

    def _echo(self) -> None:
        while not self._over.is_set():
            event = self.syncer.receive(0.1)
            if isinstance(event, Received):
                self.syncer.send([event.learner_id], event.message, event.payload)
                event.release()

    def _train(self) -> None:
        payload, waits_since = payload_of(1 << 20), 0.0
        while not self._over.is_set():
            event = self.link.receive(0.1)
            if isinstance(event, LinkDown):
                self.num_downs += 1
            elif isinstance(event, Received):
                self.num_trips += 1
                if not is_whole(event):
                    self.torn.append(event)
                event.release()
            # Right after LinkUp, the syncer may not have seen the link yet and drops its reply. Retry.
            if event or time.monotonic() - waits_since > 2:
                self.link.send(signed(payload, self.num_trips), payload)
                waits_since = time.monotonic()

    def check_flowing(self) -> None:
        before = self.num_trips
        wait_until(lambda: self.num_trips >= before + 3, "more traffic")
        assert not self.torn

    def stop(self) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()


@pytest.fixture
def traffic() -> Iterator[Traffic]:
    syncer = NetworkSyncerLinks("127.0.0.1", 0, TOKEN, link_timeout_seconds=TIMEOUT, transport="rpc")
    syncer.open()
    link = NetworkLearnerLink("127.0.0.1", port_of(syncer), TOKEN, 0, "a", transport="rpc")
    link.open()
    traffic = Traffic(syncer, link)
    try:
        traffic.check_flowing()
        yield traffic
    finally:
        traffic.stop()
        link.close()
        syncer.close()


def port_at(traffic: Traffic, where: str) -> int:
    """Return the port of the listener or of a running RPC process.

    Invalid data can make an RPC agent close its listening socket while its connection stays open. In that case, the
    process is killed so that its replacement opens a new port.
    """
    if where == "listener":
        return port_of(traffic.syncer)
    found: list[int] = []

    def look() -> bool:
        for process in forks_of(where):
            try:
                connections = process.net_connections("tcp")
                found.extend(item.laddr.port for item in connections if item.status == psutil.CONN_LISTEN)
                if not found and time.time() - process.create_time() > 3:
                    process.kill()
                    traffic.num_killed += 1
            except psutil.NoSuchProcess:
                continue
        return bool(found)

    wait_until(look, f"a {where} listens")
    return found[-1]


class Memory:
    """Tracks the largest memory growth of any descendant process, in bytes."""

    def __init__(self) -> None:
        self._before = {process.pid: process.memory_info().rss for process in descendants()}

    def grown(self) -> int:
        grown = [0]
        for process in descendants():
            try:
                rss = process.memory_info().rss
            except psutil.NoSuchProcess:
                continue
            grown.append(rss - self._before.setdefault(process.pid, rss))
        return max(grown)


def _trap(mark: Path) -> bytes:
    class Trap:
        def __reduce__(self) -> tuple:
            return os.system, (f"touch {mark}",)

    return pickle.dumps(Trap())


TEN_GB = struct.pack("<Q", 10 << 30)
FRAMES: dict[str, Callable[[Path], bytes]] = {
    "pickle": _trap,
    "pickle in a frame": lambda mark: struct.pack("<Q", len(_trap(mark))) + _trap(mark),
    "truncated greeting": lambda _: b"HFDL\x00\x01C",
    "truncated frame": lambda _: struct.pack("<Q", 1000) + bytes(10),
    "ten gigabytes announced": lambda _: TEN_GB + TEN_GB + bytes(1 << 16),
    "half a gigabyte announced": lambda _: struct.pack("<Q", 1 << 29) + bytes(1 << 16),
    "endless tls record": lambda _: b"\x16\x03\x01\xff\xff" + bytes(1 << 16),
}


def _send(port: int, data: bytes, seconds: float = 1.0) -> None:
    """Send the data, and wait up to ``seconds`` for the peer to close the connection."""
    with socket.create_connection(("127.0.0.1", port), timeout=seconds) as sock:
        try:
            sock.sendall(data)
            while sock.recv(4096):
                pass
        except OSError:
            pass


def send_junk(traffic: Traffic, where: str, mark: Path, num_random: int) -> None:
    """Send malformed frames and random bytes, and check that traffic continues. RPC links may reconnect."""
    memory, num_calls = Memory(), 0
    traffic.num_downs = traffic.num_killed = 0

    def send(junk: bytes, name: str) -> None:
        nonlocal num_calls
        _send(port_at(traffic, where), junk)
        num_calls += 1
        assert memory.grown() < MAX_GROWTH, name
        traffic.check_flowing()
        assert traffic.num_downs <= (0 if where == "listener" else num_calls + traffic.num_killed), name

    for name, frame in FRAMES.items():
        send(frame(mark), name)
    assert not mark.exists()
    for _ in range(num_random):
        send(os.urandom(1 << 16), "random bytes")


def test_traffic_survives_invalid_data_at_listener(traffic: Traffic, tmp_path: Path) -> None:
    send_junk(traffic, "listener", tmp_path / "mark", num_random=10)
    assert traffic.num_downs == 0


@pytest.mark.long
@pytest.mark.usefixtures("short_backoff")
def test_traffic_survives_invalid_data_at_rpc_ports(traffic: Traffic, tmp_path: Path) -> None:
    for where in ("gateway", "courier"):
        send_junk(traffic, where, tmp_path / "mark", num_random=4)


def test_standard_rpc_peer_cannot_execute_code(traffic: Traffic, tmp_path: Path) -> None:
    if _seccomp(forks_of("gateway")[0]) != 2:
        pytest.skip("no seccomp here")
    for where in ("gateway", "courier"):
        port, log = port_at(traffic, where), tmp_path / where
        peer = Process([sys.executable, Path(__file__).with_name("stock_rpc.py"), port, tmp_path / "mark"], log)
        peer.wait()
        said = log.read_text()
        assert "call failed" in said
        assert "invalid load key, '{'" in said, "it reached the agent, and was answered in JSON"
        assert "Operation not permitted" in said, "what C++ runs by itself met seccomp"
        assert "succeeded" not in said
        assert not list(tmp_path.glob("mark*"))
        traffic.check_flowing()
    assert traffic.num_downs <= 2 + traffic.num_killed


def _seccomp(process: psutil.Process) -> int:
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(re.search(r"^Seccomp:\s+(\d)", status, re.MULTILINE)[1])


def test_rpc_processes_are_sandboxed(traffic: Traffic, tmp_path: Path) -> None:
    probe = "from hf_diloco.links.torch_rpc import agent, wire; wire.install(); agent.self_test(sandboxed=True)"
    (tmp_path / "probe.py").write_text(f"{probe}; import os; os._exit(0)")
    tried = Process([sys.executable, tmp_path / "probe.py"], tmp_path / "log")
    works = tried.wait() == 0
    assert works or "NoSandboxError" in tried.tail(), tried.tail()
    for role in ("gateway", "courier"):
        (process,) = forks_of(role)
        wait_until(lambda: (_seccomp(process) == 2) == works, f"the {role} is locked")  # noqa: B023
        assert process.rlimit(psutil.RLIMIT_DATA)[0] < 4 << 30
    listening = [
        item.laddr.ip
        for process in [*descendants(), psutil.Process()]
        for item in process.net_connections("inet")
        if item.status == psutil.CONN_LISTEN
    ]
    assert len(listening) >= 3
    assert set(listening) == {"127.0.0.1"}, "nothing listens beyond loopback"


def test_self_test_detects_an_ineffective_sandbox() -> None:
    probe = "from hf_diloco.links.torch_rpc import sandbox; sandbox.check_locked()"
    tried = subprocess.run([sys.executable, "-c", probe], capture_output=True, text=True)
    assert "NoSandboxError: opening a file was not blocked" in tried.stderr


def test_invalid_authenticated_requests_are_rejected(traffic: Traffic) -> None:
    """Send oversized and malformed requests after the handshake, and a data stream for an unknown connection."""
    port, memory = port_of(traffic.syncer), Memory()
    for request in (struct.pack("!I", 0xFFFFFFFF), struct.pack("!I", 1 << 14) + b"[" * (1 << 14)):
        sock = socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_SECONDS)
        with sock:
            handshake._prove(sock, "here", Token(TOKEN, None), handshake.CONTROL)
            sock.sendall(request)
            assert sock.recv(1) == b""
    sock = handshake.connect("127.0.0.1", port, Token(TOKEN, None), handshake.DATA, {"token": "x"}, DEADLINE_SECONDS)
    with sock:
        assert sock.recv(1) == b""
    assert memory.grown() < 100 << 20
    traffic.check_flowing()
    assert traffic.num_downs == 0


def test_wrong_token_is_reported_on_both_sides(tmp_path: Path) -> None:
    syncer = FarEnd(tmp_path / "log", "syncer", 0, TIMEOUT)
    try:
        port = int(syncer.hear("address")["address"].rpartition(":")[2])
        wrong = Token("of another run", None)
        with pytest.raises(AuthenticationError, match=r"does not accept this learner's token.*HF_DILOCO_TOKEN_FILE"):
            handshake.connect("127.0.0.1", port, wrong, handshake.CONTROL, {}, DEADLINE_SECONDS)
        warning = (
            r"(?m)^\d{4}-\d\d-\d\d [\d:,]+ WARNING \[listener\] Rejected a learner at 127\.0\.0\.1:\d+: wrong token"
        )
        wait_until(lambda: re.search(warning, syncer.log.read_text()) is not None, "the warning")
        link = NetworkLearnerLink("127.0.0.1", port, wrong.secret, 1, "a", transport="rpc")
        link.open()
        down = until(link, LinkDown)
        link.close()
        assert isinstance(down.fatal, AuthenticationError)
    finally:
        syncer.end()
