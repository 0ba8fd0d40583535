"""Tests for the effect of each network fault on a relayed connection."""

import asyncio
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco.tools.chaos.network import Relay

pytestmark = pytest.mark.distributed


class Connection:
    """A pair of learner and syncer sockets that are connected through a fault-injecting relay."""

    def __init__(self, path: Path) -> None:
        self._fault_file = path / "fault"
        self._over = threading.Event()
        with socket.create_server(("127.0.0.1", 0)) as server:
            self._relay = Relay(self._fault_file, *server.getsockname())
            listener = socket.create_server(("127.0.0.1", 0))
            address = listener.getsockname()
            serving = self._relay.serve(listener, lambda: not self._over.is_set())
            self._thread = threading.Thread(target=asyncio.run, args=(serving,))
            self._thread.start()
            self.learner = socket.create_connection(address, DEADLINE_SECONDS)
            self.syncer, _ = server.accept()
        self.syncer.settimeout(DEADLINE_SECONDS)

    def set_fault(self, name: str) -> None:
        """Set the fault and wait until the relay applies it."""
        self._fault_file.write_text(name)
        wait_until(lambda: self._relay._fault == name, name)

    def end(self) -> None:
        self.set_fault("")
        self.learner.close()
        self.syncer.close()
        wait_until(lambda: not self._relay._connections, "the end of the connection")
        self._over.set()
        self._thread.join()


@pytest.fixture
def connection(tmp_path: Path) -> Iterator[Connection]:
    made = Connection(tmp_path)
    yield made
    made.end()


def receive(sock: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size and (piece := sock.recv(size - len(data))):
        data += piece
    return data


def is_silent(sock: socket.socket) -> bool:
    sock.settimeout(0.3)
    try:
        return sock.recv(1) is None
    except TimeoutError:
        return True
    finally:
        sock.settimeout(DEADLINE_SECONDS)


def test_relay_forwards_data_and_eof(connection: Connection) -> None:
    payload = bytes(range(256)) * 4000
    connection.syncer.sendall(b"hello")
    assert receive(connection.learner, 5) == b"hello"
    sender = threading.Thread(target=lambda: (connection.learner.sendall(payload), connection.learner.close()))
    sender.start()
    assert receive(connection.syncer, len(payload)) == payload
    sender.join()
    assert connection.syncer.recv(1) == b""


@pytest.mark.parametrize("fault", ["cut", "one_way"])
def test_partition_loses_no_data(connection: Connection, fault: str) -> None:
    connection.set_fault(fault)
    connection.learner.sendall(b"up")
    connection.syncer.sendall(b"down")
    assert is_silent(connection.learner)
    assert is_silent(connection.syncer) == (fault == "cut")
    connection.set_fault("")
    assert receive(connection.learner, 4) == b"down"
    assert fault == "one_way" or receive(connection.syncer, 2) == b"up"


def test_slow_fault_limits_bandwidth(connection: Connection) -> None:
    connection.set_fault("slow")
    began_at = time.monotonic()
    connection.learner.sendall(b"x" * 20_000)
    assert receive(connection.syncer, 20_000) == b"x" * 20_000
    assert time.monotonic() - began_at >= 0.6


def test_reset_fault_resets_both_sockets(connection: Connection) -> None:
    connection.set_fault("reset")
    for end in (connection.learner, connection.syncer):
        with pytest.raises(ConnectionResetError):
            end.recv(1)


def test_drop_fault_discards_data_only_once(connection: Connection) -> None:
    connection.set_fault("drop")
    connection.learner.sendall(b"x" * 3000)
    assert is_silent(connection.syncer)
    connection.learner.sendall(b"more")
    assert receive(connection.syncer, 4) == b"more"
