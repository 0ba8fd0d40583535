"""Tests for the framing of the direct transport, using a fake peer over socket pairs."""

import contextlib
import json
import queue
import re
import select
import socket
import threading
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco.links.direct import connection as direct
from hf_diloco.links.direct import flow_control
from hf_diloco.links.direct.connection import CONTROL_HEADER, PAYLOAD_HEADER, STATUS, Connection, FrameKind, Outgoing
from hf_diloco.links.host.buffers import MAX_PAYLOAD_BYTES
from hf_diloco.links.host.channel import MAX_FRAME_BYTES
from hf_diloco.links.port.stream import Liveness, Stream, StreamError
from hf_diloco.links.port.stripe import CHUNK_BYTES, CHUNK_HEADER, MAX_STREAMS, Stripe, num_streams_for

pytestmark = pytest.mark.fast

TEXT = json.dumps({"kind": "Notice", "text": "x"}).encode()


class End:
    """Runs a `Connection` in a thread."""

    def __init__(self, control, streams, timeout_seconds=DEADLINE_SECONDS):
        self.arrivals = queue.Queue()
        self.connection = Connection(control, "peer", 0.1, timeout_seconds, self.arrivals.put)
        for sock in streams:
            self.connection.stripe.add(sock)
        self._reasons = []
        self._thread = threading.Thread(target=lambda: self._reasons.append(self.connection.run()))
        self._thread.start()

    def next(self):
        return self.arrivals.get(timeout=DEADLINE_SECONDS)

    def reason(self):
        self._thread.join(DEADLINE_SECONDS)
        return self._reasons[0]

    def close(self):
        self.connection.end("the test is over")
        self.reason()


@pytest.fixture(autouse=True)
def no_linger(monkeypatch):
    monkeypatch.setattr(direct, "_LINGER_SECONDS", 0.0)


@contextlib.contextmanager
def raw_peer(num_streams=1, **options):
    """Yield a connection and the peer's sockets for its control channel and data streams."""
    ours, theirs = zip(*(socket.socketpair() for _ in range(1 + num_streams)), strict=True)
    with contextlib.ExitStack() as stack:
        for sock in theirs:
            stack.enter_context(sock)
        yield stack.enter_context(contextlib.closing(End(ours[0], ours[1:], **options))), *theirs


@pytest.fixture
def ends():
    left, right = zip(*(socket.socketpair() for _ in range(4)), strict=True)
    with contextlib.closing(End(left[0], left[1:])) as first, contextlib.closing(End(right[0], right[1:])) as second:
        yield first, second


def frame(kind, body=b""):
    return CONTROL_HEADER.pack(kind, len(body)) + body


def chunks(*parts, first=0):
    return b"".join(CHUNK_HEADER.pack(number, len(part)) + part for number, part in enumerate(parts, first))


def payload_parts(content, after=0):
    return PAYLOAD_HEADER.pack(len(TEXT), len(content), after), TEXT, content


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (CONTROL_HEADER.pack(FrameKind.MESSAGE, MAX_FRAME_BYTES + 1), "invalid control frame of kind 1"),
        (CONTROL_HEADER.pack(FrameKind.BYE, 2**32 - 1), "invalid control frame of kind 4"),
        (frame(99), "invalid control frame of kind 99"),
        (frame(FrameKind.STATUS, b"short"), "invalid control frame of kind 2"),
        (frame(FrameKind.STATUS, STATUS.pack(0, 1, 0)), "acknowledgement does not match"),
        (frame(FrameKind.MESSAGE, b"[" * 50_000), "not valid JSON"),
        (frame(FrameKind.MESSAGE, b"\xff\xfe\xfd"), "not valid JSON"),
        (frame(FrameKind.MESSAGE, TEXT)[:-1], "ended in the middle of a frame"),
        (frame(FrameKind.READY), "unexpected READY"),
        (frame(FrameKind.BYE, b"no\x1b[2J\nescape"), r"^no\[2Jescape$"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_control_frame_closes_the_connection(data, cause):
    with raw_peer() as (end, control, _stream):
        control.sendall(data)
        control.shutdown(socket.SHUT_WR)
        assert re.search(cause, end.reason())
        assert end.arrivals.empty()


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (CHUNK_HEADER.pack(0, CHUNK_BYTES + 1), "at most 262144 are allowed"),
        (chunks(b"x", first=1) * 2, "chunk 1 arrived twice"),
        (chunks(bytes(PAYLOAD_HEADER.size + 1)), "extends beyond its frame"),
        (chunks(PAYLOAD_HEADER.pack(1, MAX_PAYLOAD_BYTES + 1, 0)), "too large"),
        (chunks(PAYLOAD_HEADER.pack(MAX_FRAME_BYTES + 1, 1, 0)), "too large"),
        (chunks(PAYLOAD_HEADER.pack(1, 1, 0), b"{"), "not valid JSON"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_chunk_closes_the_connection(data, cause):
    with raw_peer() as (end, _control, stream):
        stream.sendall(data)
        assert cause in end.reason()
        assert end.arrivals.empty()


def test_truncated_payload_is_not_delivered():
    with raw_peer() as (end, _control, stream):
        stream.sendall(chunks(*payload_parts(b"abcdef"))[:-1])
        stream.shutdown(socket.SHUT_WR)
        assert "ended in the middle of a frame (5 of 6 bytes)" in end.reason()
        assert end.arrivals.empty()


def test_silent_peer_is_disconnected():
    with raw_peer(num_streams=0, timeout_seconds=0.1) as (end, _control):
        assert end.reason() == "no heartbeat from the peer for 0.1 s"


def test_out_of_order_chunks_are_delivered_in_order():
    header, text, content = payload_parts(b"abcdef", after=1)
    with raw_peer(num_streams=2) as (end, control, first, second):
        second.sendall(chunks(content[3:], first=3))
        wait_until(lambda: end.connection.stripe._arrived, "the last chunk")
        first.sendall(chunks(header, text, content[:3]))
        wait_until(lambda: end.connection.stripe._num_received == 4, "all chunks")
        control.sendall(frame(FrameKind.MESSAGE, TEXT))
        assert end.next().payload is None
        assert end.next().payload.numpy().tobytes() == content


def test_sender_ignoring_backpressure_is_disconnected(monkeypatch):
    monkeypatch.setattr(flow_control, "MAX_HELD_BYTES", 4)
    with raw_peer() as (end, _control, stream):
        stream.sendall(chunks(*payload_parts(b"abcd"), *payload_parts(b"e")))
        assert "memory is full" in end.reason()
        assert end.arrivals.qsize() == 1


def test_backpressure_delays_payloads_but_not_control_messages(ends, monkeypatch):
    monkeypatch.setattr(flow_control, "MAX_HELD_BYTES", 1000)
    sender, receiver = ends
    for number in range(2):
        sender.connection.send(Outgoing.encode({"number": number}, torch.full((1 << 20,), number, dtype=torch.uint8)))
    held = receiver.next()
    wait_until(lambda: sender.connection.queued_bytes() == 1 << 20, "the acknowledgement")
    sender.connection.send(Outgoing.encode({"number": "control"}, None))
    assert receiver.next().document == {"number": "control"}
    assert sender.connection._sent.num_bytes_started == 1 << 20
    held.release()
    assert receiver.next().payload.eq(1).all()
    sender.connection.drain(DEADLINE_SECONDS)
    assert sender.connection.queued_bytes() == 0


def test_peer_that_does_not_read_is_disconnected(monkeypatch):
    monkeypatch.setattr(direct, "_MAX_QUEUED", 3)
    with raw_peer() as (end, *_):
        for _ in range(4):
            end.connection.send(Outgoing.encode({}, torch.ones(1, dtype=torch.uint8)))
        assert end.reason() == "the peer is not reading its messages"


@st.composite
def corrupted(draw, valid):
    data = bytearray(valid)
    for index, value in draw(st.lists(st.tuples(st.integers(0, len(data) - 1), st.integers(0, 255)), max_size=3)):
        data[index] = value
    return bytes(data[: draw(st.just(len(data)) | st.integers(0, len(data)))]) + draw(st.binary(max_size=16))


VALID_CONTROL = (
    frame(FrameKind.MESSAGE, TEXT) + frame(FrameKind.STATUS, STATUS.pack(0, 0, 0)) + frame(FrameKind.STATUS_REQUEST)
)
VALID_STREAM = chunks(*payload_parts(b"abcdef"), *payload_parts(b"g"))


@settings(max_examples=100, deadline=None)
@given(st.tuples(st.just(0), corrupted(VALID_CONTROL)) | st.tuples(st.just(1), corrupted(VALID_STREAM)))
def test_fuzzed_input_disconnects_without_internal_errors(case):
    target, data = case
    with raw_peer(timeout_seconds=0.1) as (end, *socks):
        with contextlib.suppress(BrokenPipeError):
            socks[target].sendall(data)
            socks[target].shutdown(socket.SHUT_WR)
        assert not re.match(r"\w*(Error|error|Exception): ", end.reason())
        assert end.arrivals.qsize() <= 2


@pytest.mark.parametrize(
    ("seconds", "expected"), [(0.0, 1), (0.002, 1), (0.013, 2), (0.1, 8), (0.101, 8), (5.0, MAX_STREAMS)]
)
def test_stream_count_depends_on_latency(seconds, expected):
    assert num_streams_for(seconds) == expected


def test_stream_count_adapts_to_throughput():
    lane = Stripe(0.1, Liveness(10.0), lambda _error: None)
    for mbps, expected in ((20, 1), (220, 6), (1000, MAX_STREAMS), (2, 1)):
        for _ in range(40):
            lane._adapt(mbps * 10**6 // 80, 0.1, is_congested=True)
        assert lane.num_active == expected


def test_new_connection_uses_one_stream_until_its_rate_is_high():
    stripe = Stripe(0.1, Liveness(10.0), lambda _error: None)
    stripe._adapt(250_000, 0.1, is_congested=False)
    assert stripe.num_active == 1
    stripe._adapt(2_000_000, 0.1, is_congested=False)
    assert stripe.num_active == 4


@pytest.mark.parametrize("num_active", [1, MAX_STREAMS])
def test_lossy_link_without_queueing_delay_uses_all_streams(num_active):
    stripe = Stripe(0.1, Liveness(10.0), lambda _error: None)
    stripe.num_active = num_active
    for _ in range(300):
        stripe._adapt(55_000, 0.1, is_congested=False)
    assert stripe.num_active == MAX_STREAMS


def test_round_trip_ratio_is_read_from_the_kernel():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sock,
    ):
        assert Stream(sock, Liveness(1.0)).round_trip_ratio() == pytest.approx(
            1, abs=0.2
        )  # the handshake is the only sample


def test_too_many_streams_or_missing_chunk_raises():
    failures = queue.Queue()
    with contextlib.ExitStack() as stack:
        lane = stack.enter_context(contextlib.closing(Stripe(0.1, Liveness(DEADLINE_SECONDS), failures.put)))

        def add():
            ours, theirs = socket.socketpair()
            stack.enter_context(theirs)
            lane.add(ours)
            return theirs

        peers = [add() for _ in range(MAX_STREAMS)]
        with pytest.raises(StreamError, match="too many streams"):
            add()
        lane._stall_seconds = 0.05
        peers[0].sendall(chunks(b"x", first=1 << 40))
        assert "chunk 0 is still outstanding" in str(failures.get(timeout=DEADLINE_SECONDS))
        assert not lane._arrived


@pytest.mark.parametrize(
    ("others_until", "error", "failed_at"), [(0, TimeoutError, 10), (35, TimeoutError, 45), (1000, StreamError, 60)]
)
def test_silent_stream_is_tolerated_while_bytes_arrive_on_others(monkeypatch, others_until, error, failed_at):
    clock = mock.Mock(return_value=0.0)
    monkeypatch.setattr("hf_diloco.links.port.stream.time", mock.Mock(monotonic=clock))
    liveness = Liveness(10.0)

    def wait_in_vain(_stream, _event, seconds):
        clock.return_value += max(seconds, 0)
        liveness.heard_at = min(clock(), others_until)
        return False

    monkeypatch.setattr(Stream, "_wait", wait_in_vain)
    ours, theirs = socket.socketpair()
    with ours, theirs, pytest.raises(error):
        Stream(ours, liveness).read(1)
    assert clock() == failed_at


def test_stream_failure_is_reported_before_the_peer_can_see_a_shutdown():
    """Otherwise the peer's "a data stream was lost" can arrive first, and hide the cause."""
    ours, theirs = socket.socketpair()
    reports = queue.Queue()

    def report(error):
        hang_up = select.poll()
        hang_up.register(theirs, select.POLLRDHUP)
        reports.put((type(error), hang_up.poll(0)))

    with theirs, contextlib.closing(Stripe(0.1, Liveness(0.05), report)) as stripe:
        stripe.add(ours)
        assert reports.get(timeout=DEADLINE_SECONDS) == (TimeoutError, [])
        with pytest.raises(EOFError):
            stripe.receive()
    assert reports.empty()


def test_slow_chunk_is_passed_on_in_parts_and_in_order(monkeypatch):
    monkeypatch.setattr("hf_diloco.links.port.stream._PART_SECONDS", 0.0)
    first, second = socket.socketpair(), socket.socketpair()
    with first[1], second[1], contextlib.closing(Stripe(0.1, Liveness(DEADLINE_SECONDS), print)) as stripe:
        stripe.add(first[0])
        stripe.add(second[0])
        second[1].sendall(chunks(b"later", first=1))
        first[1].sendall(CHUNK_HEADER.pack(0, CHUNK_BYTES) + b"early")
        assert stripe.receive() == b"early"
        first[1].sendall(bytes(CHUNK_BYTES - 5))
        rest = bytearray()
        while len(rest) < CHUNK_BYTES:
            rest += stripe.receive()
        assert rest == bytes(CHUNK_BYTES - 5) + b"later"
