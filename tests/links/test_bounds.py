"""Tests for resource limits, auth tokens and the TLS relay. These tests start no processes."""

import contextlib
import os
import random
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch
from support.children import wait_until

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import ConfigError, MessageError
from hf_diloco.links import inbox
from hf_diloco.links.base import LinkUp, Received
from hf_diloco.links.host import buffers
from hf_diloco.links.host.buffers import MAX_PAYLOAD_BYTES, PIECE_BYTES, BufferPool, map_region
from hf_diloco.links.host.channel import Channel, FrameReader, encode_frame
from hf_diloco.links.host.loop import Loop
from hf_diloco.links.port import tls
from hf_diloco.links.port.relay import relay
from hf_diloco.links.port.token import Token, make_certificate, read_token, write_token
from hf_diloco.links.torch_rpc import client, server
from hf_diloco.links.torch_rpc.client import describe_disconnect
from hf_diloco.links.torch_rpc.fork_server import _ForkServer
from hf_diloco.links.torch_rpc.server import RpcServer
from hf_diloco.links.torch_rpc.wire import DISTANT_WINDOW
from hf_diloco.processes.memory_file import create_memory_file
from hf_diloco.protocol.messages import Notice

pytestmark = pytest.mark.fast

MESSAGE = {"kind": "Notice", "text": "x"}


class Syncer:
    """A fake syncer behind an RPC server that collects messages and releases payloads on request."""

    def __init__(self) -> None:
        ours, theirs = socket.socketpair()
        self.messages: list[dict] = []
        self.releases: list = []
        self._loop = Loop()
        self._channel = Channel(ours, self._loop, self._take, lambda _reason: None)
        self.server = RpcServer(theirs, "token", 10.0)
        self._loop.start("test-syncer")
        self.server._loop.start("test-server")

    def _take(self, message: dict, _payload: torch.Tensor | None, release: object) -> None:
        if message["op"] == "message":
            self.messages.append(message)
            self.releases.append(release)

    def put(self, number: int, total: int, offset: int = 0, *, last: bool = True, size: int | None = None):
        size = min(PIECE_BYTES, total - offset) if size is None else size
        piece = torch.ones(size, dtype=torch.uint8) if size else None
        return self.server.put("token", number, offset, total, [MESSAGE, 0] if last else None, piece)

    def release_next(self) -> None:
        wait_until(lambda: self.releases, "a message")
        self.releases.pop(0)()

    def close(self) -> None:
        # Close the server first: it would exit this process at the end of its channel.
        for loop, channel in ((self.server._loop, self.server._channel), (self._loop, self._channel)):
            loop.stop()
            channel.close()
        for transfer in self.server._transfers.values():
            if transfer.buffer:
                self.server._pool.release(transfer.buffer)
        self.server._transfers.clear()
        self.server._pool.close()


@pytest.fixture
def syncer() -> Iterator[Syncer]:
    syncer = Syncer()
    yield syncer
    syncer.close()


def test_memory_is_allocated_only_for_received_data(syncer: Syncer) -> None:
    syncer.put(0, 4 << 30, last=False)
    (transfer,) = syncer.server._transfers.values()
    assert os.fstat(transfer.buffer.fd).st_blocks * 512 == PIECE_BYTES


@pytest.mark.parametrize(
    ("number", "total", "offset", "size"),
    [
        (0, MAX_PAYLOAD_BYTES + 1, 0, 1),
        (0, -1, 0, 1),
        (server._MAX_TRANSFERS, 1, 0, 1),
        (0, 10, 0, 9),  # wrong size
        (0, 3 * PIECE_BYTES, 1, PIECE_BYTES),  # misaligned
        (0, 10, PIECE_BYTES, 1),  # outside the payload
        (0, 10, -PIECE_BYTES, 10),
        (0, 0, 0, 1),
    ],
)
def test_invalid_payload_chunk_is_rejected(syncer: Syncer, number: int, total: int, offset: int, size: int) -> None:
    with pytest.raises(MessageError):
        syncer.put(number, total, offset, size=size)
    assert not syncer.messages


def test_wrong_connection_token_is_rejected(syncer: Syncer) -> None:
    with pytest.raises(MessageError, match="another connection"):
        syncer.server.put("other", 0, 0, 1, None, torch.ones(1, dtype=torch.uint8))


def test_upload_waits_for_free_memory(syncer: Syncer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_HELD_BYTES", 3 << 16)
    answers = [syncer.put(number, 1 << 16) for number in range(5)]
    assert [answer.done() for answer in answers] == [True, True, False, False, False]
    wait_until(lambda: len(syncer.messages) == 5, "all messages")  # delivered, but not yet released
    for _ in range(3):
        syncer.release_next()
    wait_until(lambda: all(answer.done() for answer in answers), "all answers")


def test_upload_above_the_memory_limit_completes(syncer: Syncer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_HELD_BYTES", 1 << 16)
    total = 2 * PIECE_BYTES
    first = syncer.put(0, total, last=False)
    assert first.done()
    last = syncer.put(0, total, PIECE_BYTES)
    wait_until(lambda: syncer.messages, "the message")
    assert not last.done()
    syncer.release_next()
    wait_until(last.done, "the answer")


def test_downloads_above_the_memory_limit_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    """Queued downloads must also complete, and none of the RPC calls may set a timeout."""
    monkeypatch.setattr(client, "MAX_HELD_BYTES", 1 << 16)
    timeouts, delivered = set(), []

    def call(_peer: object, name: str, *arguments: int, timeout_seconds: float) -> torch.futures.Future:
        timeouts.add(timeout_seconds)
        answer: torch.futures.Future = torch.futures.Future()
        answer.set_result(torch.full((arguments[3],), arguments[1], dtype=torch.uint8) if name == "get" else None)
        return answer

    monkeypatch.setattr(client.wire, "call", call)
    ours, theirs = socket.socketpair()
    trainer = Loop()

    def take(message: dict, payload: torch.Tensor | None, release: Callable[[], None]) -> None:
        delivered.extend([int(payload[0])] if payload is not None else [])
        release()

    channel = Channel(ours, trainer, take, lambda _reason: None)
    link = client.RpcClient(theirs, {})
    link._token, link._down = "token", None
    for number in (1, 2, 3):
        link._downloads.put((number, 1 << 16, MESSAGE))
    trainer.start("test-trainer")
    link._loop.start("test-client")

    def download() -> None:
        with contextlib.suppress(TypeError):  # None ends the loop
            link._download()

    thread = threading.Thread(target=download, daemon=True)
    thread.start()
    try:
        wait_until(lambda: len(delivered) == 3, "all payloads")
    finally:
        link._downloads.put(None)
        thread.join(60)
        for loop, end in ((link._loop, link._channel), (trainer, channel)):
            loop.stop()
            end.close()
        link._pool.close()
    assert delivered == [1, 2, 3]
    assert timeouts == {0.0}


def test_fork_failure_closes_only_one_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    def fork() -> int:
        raise BlockingIOError(11, "Resource temporarily unavailable")

    monkeypatch.setattr(os, "fork", fork)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        parent = _ForkServer(theirs, os.getppid(), "gateway")
        link, far_end = socket.socketpair()
        with link:
            parent._fork(7, {}, far_end.detach())
            assert link.recv(1) == b"", "the link has ended"
        assert FrameReader(ours).read()[0].message == {"op": "exited", "number": 7}


def test_number_of_chunks_in_flight_is_limited(syncer: Syncer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_HELD_BYTES", 1)
    for number in range(DISTANT_WINDOW):
        assert not syncer.put(number, 1 << 16).done()
    with pytest.raises(MessageError, match="in flight"):
        syncer.put(DISTANT_WINDOW, 1 << 16)


def test_inbox_is_bounded_per_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox, "_MAX_MESSAGES", 3)
    box, received = inbox.Inbox(), Received(0, Notice(text="x"))
    assert box.put(1, LinkUp(0))
    assert [box.put(1, received) for _ in range(4)] == [True, True, True, False]
    assert box.put(2, received)  # another link
    assert box.get(0) == LinkUp(0)
    assert box.known == {0: 1}
    assert box.get(0) == received
    assert box.put(1, received)
    box.clear()
    assert box.get(0) is None
    assert all(box.put(1, received, inbox._MAX_BYTES // 2) for _ in range(2))
    assert not box.put(1, received, 1)


def test_unsealed_shared_memory_is_rejected() -> None:
    fd = create_memory_file("test")
    try:
        os.ftruncate(fd, 4096)
        with pytest.raises(MessageError, match="not sealed"):
            map_region(fd, 4096)
    finally:
        os.close(fd)
    buffer = BufferPool().take(100)
    with pytest.raises(PermissionError):
        os.ftruncate(buffer.fd, 0)
    buffer.destroy()


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"[" * 100_000, "RecursionError"),
        (b"{", "JSONDecodeError"),
        (b"[]", "TypeError"),
        (b"null", "AttributeError"),
        (b'{"fds": 1}', "IndexError"),
        (b'{"fds": "x"}', "TypeError"),
    ],
    ids=lambda value: value[:12],
)
def test_invalid_frame_closes_the_channel(content: bytes, expected: str) -> None:
    ours, theirs = socket.socketpair()
    loop, reasons = Loop(), []
    Channel(ours, loop, lambda *_: None, reasons.append)
    loop.start("test-channel")
    theirs.sendall(len(content).to_bytes(4, "big") + content)
    wait_until(lambda: reasons, "the end")
    theirs.close()
    loop.stop()
    (reason,) = reasons
    assert expected in reason


@pytest.mark.parametrize(
    ("ops", "closes"), [(["message"], True), (["up", "message"], True), (["hello"], False)], ids=str
)
def test_message_is_lost_only_with_its_channel(caplog: pytest.LogCaptureFixture, ops: list[str], closes: bool) -> None:
    def fail(*_: object) -> None:
        raise MemoryError

    ours, theirs = socket.socketpair()
    loop, reasons = Loop(), []
    with theirs:
        theirs.sendall(b"".join(encode_frame({"op": op}) for op in ops))
        channel = Channel(ours, loop, fail, reasons.append)
        loop.start("test-channel")
        wait_until(lambda: "A callback failed" in caplog.text, "the failure")
        loop.stop()
        channel.close()
    assert bool(reasons) is closes


def test_oversized_frame_is_rejected() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(b"\xff\xff\xff\xff")
        with pytest.raises(MessageError, match="at most"):
            FrameReader(ours).read()


def test_buffer_pool_tracks_bytes_in_use() -> None:
    released = []
    pool = BufferPool(lambda: released.append(pool.held_bytes))
    first, second = pool.take(1), pool.take(1 << 20)
    assert pool.held_bytes == first.size + second.size
    pool.hold(first)
    pool.release(first)
    assert released == []
    pool.release(first)
    assert released == [second.size]
    again = pool.take(1)
    assert again is first
    pool.release(again)
    pool.release(second)
    assert pool.held_bytes == 0
    pool.close()
    assert buffers.MAX_PAYLOAD_BYTES > 1 << 28


def test_token_survives_serialization() -> None:
    assert read_token("secret\n") == Token("secret", None)
    token = write_token("secret", make_certificate())
    assert read_token(token).secret == "secret"
    assert len(read_token(token).fingerprint) == 64


@pytest.mark.parametrize("text", ["", ".", "secret.", "secret.12", "." + "0" * 64, "secret." + "0" * 63, "a.b.c"])
def test_corrupted_token_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="Copy the file `token`"):
        read_token(text)


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o602])
def test_token_file_with_unsafe_permissions_is_rejected(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "token"
    path.write_text("secret\n")
    path.chmod(mode)
    plugin = DiLoCoPlugin(syncer="host:1", learner_id=0, token_file=str(path))
    with pytest.raises(ConfigError, match=rf"mode {mode:04o}.*chmod 600 {path}"):
        plugin.read_token()
    path.chmod(0o600)
    assert plugin.read_token() == "secret"


@pytest.mark.parametrize(
    ("address", "expected"),
    [("127.0.0.1", True), ("127.9.9.9", True), ("::1", True), ("::ffff:127.0.0.1", True), ("10.0.0.1", False),
     ("::ffff:10.0.0.1", False), ("fe80::1%eth0", False), ("0.0.0.0", False)],
)  # fmt: skip
def test_loopback_addresses_are_recognized(address: str, expected: bool) -> None:
    assert tls.is_loopback(address) is expected


def _receive_all(sock: socket.socket, size: int) -> bytes:
    data = bytearray()
    while len(data) < size and (piece := sock.recv(1 << 20)):
        data += piece
    return bytes(data)


def test_tls_relay_is_full_duplex(tmp_path: Path) -> None:
    (tmp_path / "certificate.pem").write_text(make_certificate())
    pinned = read_token(write_token("x", (tmp_path / "certificate.pem").read_text())).fingerprint
    near, client_in = socket.socketpair()
    client_out, listener_in = socket.socketpair()
    listener_out, far = socket.socketpair()
    for sock in (near, far):
        sock.settimeout(60)

    def client() -> None:
        relay(tls.secure(client_out, pinned, "here"), client_in)

    def listener() -> None:
        relay(tls.server_context(tmp_path / "certificate.pem").wrap_socket(listener_in, server_side=True), listener_out)

    up, down = random.Random(0).randbytes((9 << 20) + 1), random.Random(1).randbytes((5 << 20) + 3)
    work = [client, listener, lambda: near.sendall(up), lambda: far.sendall(down)]
    threads = [threading.Thread(target=function) for function in work]
    for thread in threads:
        thread.start()
    got: dict[str, bytes] = {}
    other = threading.Thread(target=lambda: got.update(up=_receive_all(far, len(up))))
    other.start()
    assert _receive_all(near, len(down)) == down
    other.join()
    assert got["up"] == up
    near.sendall(b"last words")
    near.close()
    assert _receive_all(far, 100) == b"last words"  # followed by EOF
    far.close()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()


def test_tls_relay_forwards_what_precedes_a_broken_connection(tmp_path: Path) -> None:
    (tmp_path / "certificate.pem").write_text(make_certificate())
    pinned = read_token(write_token("x", (tmp_path / "certificate.pem").read_text())).fingerprint
    client_out, listener_in = socket.socketpair()
    listener_out, far = socket.socketpair()
    has_shaken_hands = threading.Event()

    def client() -> None:
        with tls.secure(client_out, pinned, "here") as secured:
            has_shaken_hands.wait(60)
            secured.sendall(b"last words")

    thread = threading.Thread(target=client)
    thread.start()
    secured = tls.server_context(tmp_path / "certificate.pem").wrap_socket(listener_in, server_side=True)
    secured.sendall(b"unread")  # This makes the client's close a reset.
    has_shaken_hands.set()
    thread.join(60)
    relay(secured, listener_out)
    with far:
        assert _receive_all(far, 100) == b"last words"


def test_disconnect_has_a_readable_message() -> None:
    ended = RuntimeError("EOF: end of file (this error originated at tensorpipe/transport/uv/connection_impl.cc:132)")
    assert describe_disconnect(ended) == "the connection to the syncer ended"
    assert describe_disconnect(MessageError("the syncer announces more than it may")) is None
