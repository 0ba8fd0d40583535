"""Splits an ordered byte stream across several TCP connections.

The throughput of one TCP connection is limited to one send buffer per round trip, and the buffer limit cannot be raised
inside a container. `Stripe` therefore splits the data into numbered chunks, sends each chunk on the first available
connection and reorders them at the receiver. Idle connections send empty chunks, so that any stalled one is detected.

- The sender starts with one stream, because several would overflow the queue of a slow link and delay small messages.
  It adds streams if the rate is high, or if the link loses packets without being full. A round-trip time that grows
  during a transfer means that the link is full.
- A chunk can take seconds on a slow link, and may hold the end of one payload and all of the next. The receiver
  therefore passes on each part that has arrived, or those payloads would arrive together and mislead the link meter.
- Heartbeats and other messages without tensor data have their own stream, so they never wait behind parameters.
"""

import contextlib
import itertools
import math
import random
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from hf_diloco.errors import DiLoCoError
from hf_diloco.links.host.loop import tick_seconds
from hf_diloco.links.port.stream import Liveness, Stream, StreamError, stall_seconds

MAX_STREAMS = 16
CHUNK_BYTES = 256 << 10
STREAM_WINDOW_BYTES = 2_750_000  # measured per round trip, with Linux's default send buffer limit of 4 MiB
CHUNK_HEADER = struct.Struct("!QI")  # number, size
_FIRST_WRITE_BYTES = 8 << 10  # are copied behind the header, so that a small chunk needs only one packet
_MAX_CHUNKS_AHEAD = 192  # bounds the memory for reordering, while other streams continue during a retransmission
_ROUND_TRIP_SECONDS_PER_STREAM = 0.0125
_BYTES_IN_FLIGHT_PER_STREAM = 512 << 10
_RATE_WINDOW_ROUND_TRIPS = 12  # longer than TCP's slow start
_CONGESTED_ROUND_TRIP_RATIO = 1.25  # relative to the shortest round trip
_MIN_SAMPLE_SECONDS = 0.05
_MAX_PARALLEL_DIALS = 8  # the listener limits unauthenticated connections
_NUM_DIAL_ATTEMPTS = 3


def num_streams_for(round_trip_seconds: float) -> int:
    """Return the number of streams to open: one per 12.5 ms of round-trip time, up to `MAX_STREAMS`."""
    needed = round_trip_seconds / _ROUND_TRIP_SECONDS_PER_STREAM
    return 1 if needed <= 1 else min(max(round(needed), 2), MAX_STREAMS)


def limit_unsent_bytes(sock: socket.socket) -> None:
    """Limit the unsent data in the socket's kernel buffer, so that chunks do not pile up on a slow connection."""
    with contextlib.suppress(OSError, AttributeError):  # some kernels lack the option
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, CHUNK_BYTES)


@dataclass
class _Chunk:
    """A chunk that has begun to arrive."""

    num_bytes_left: int  # that `Stripe.receive` has not returned
    parts: deque[bytearray] = field(default_factory=deque)


class Stripe:
    """A bidirectional byte stream over several sockets. One thread may call `send` while another calls `receive`.

    If any of the sockets fails, all of them are shut down, and the caller must then call `close`.

    Args:
        round_trip_seconds: The round-trip time to the peer.
        liveness: Shared with the other streams of the connection.
        on_failure: Called once, from any thread, with the first error. It must not block.
    """

    def __init__(self, round_trip_seconds: float, liveness: Liveness, on_failure: Callable[[Exception], None]) -> None:
        self._round_trip_seconds = round_trip_seconds
        self._keepalive_seconds = tick_seconds(liveness.timeout_seconds)
        self._stall_seconds = stall_seconds(liveness.timeout_seconds)
        self._liveness = liveness
        self._on_failure = on_failure
        self._has_failed = False
        self._lock = threading.Lock()
        self._has_unsent = threading.Condition(self._lock)
        self._all_sent = threading.Condition(self._lock)
        self._has_next = threading.Condition(self._lock)
        self._has_capacity = threading.Condition(self._lock)
        self._streams: list[Stream] = []
        self._threads: list[threading.Thread] = []
        self._over = threading.Event()
        self._closed = threading.Event()
        self._unsent = memoryview(b"")
        self._num_sent = self._num_received = 0
        self._arrived: dict[int, _Chunk] = {}
        self.num_active = 1  # further streams carry only keepalives
        self._busy_seconds = self._congested_seconds = 0.0
        self._busy_bytes = self._num_bytes_taken = 0

    @property
    def num_streams(self) -> int:
        return len(self._streams)

    def add(self, sock: socket.socket) -> None:
        """Add an authenticated socket. Raises `StreamError` after a shutdown or if `MAX_STREAMS` is reached."""
        with self._lock:
            if self._over.is_set() or len(self._streams) == MAX_STREAMS:
                sock.close()
                raise StreamError("the connection has ended or has too many streams")
            stream = Stream(sock, self._liveness)
            self._streams.append(stream)
            monitor = [self._watch_rate] if len(self._streams) == 2 else []
            for work in (self._write, self._read, *monitor):
                arguments = (work, stream, len(self._streams) - 1)
                thread = threading.Thread(target=self._run, args=arguments, name="hf-diloco-stream", daemon=True)
                thread.start()
                self._threads.append(thread)

    def widen(self, dial: Callable[[], socket.socket]) -> None:
        """Open as many additional streams as the round-trip time requires, skipping any that fail to connect."""

        def add_stream() -> None:
            for _ in range(_NUM_DIAL_ATTEMPTS):
                if self._over.is_set():
                    return
                try:
                    return self.add(dial())
                except OSError, EOFError, DiLoCoError, RuntimeError:  # the listener sheds load, or threads run out
                    time.sleep(random.uniform(0.0, min(4 * self._round_trip_seconds, 1.0)))

        # ThreadPoolExecutor rejects work at interpreter exit, when a learner may reconnect to send its last updates.
        missing = range(self.num_streams, num_streams_for(self._round_trip_seconds))
        for batch in itertools.batched(missing, _MAX_PARALLEL_DIALS, strict=False):
            threads = [threading.Thread(target=add_stream, daemon=True) for _ in batch]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

    def send(self, data: bytes | memoryview) -> None:
        """Send `data`, blocking until every chunk is assigned to a socket. The caller must not modify it afterwards.

        Raises `EOFError` if the connection has failed or was closed.
        """
        with self._lock:
            self._unsent = memoryview(data)
            self._has_unsent.notify_all()
            self._all_sent.wait_for(lambda: self._over.is_set() or not self._unsent)
            if self._over.is_set():
                raise EOFError

    def receive(self) -> bytearray:
        """Return the next bytes, which are all from a single `send` call. Raises `EOFError` once closed."""
        with self._lock:
            self._has_next.wait_for(lambda: self._over.is_set() or self._has_next_part())
            if not self._has_next_part():
                raise EOFError
            chunk = self._arrived[self._num_received]
            part = chunk.parts.popleft()
            chunk.num_bytes_left -= len(part)
            if not chunk.num_bytes_left:
                del self._arrived[self._num_received]
                self._num_received += 1
                self._has_capacity.notify_all()
            return part

    def _has_next_part(self) -> bool:
        return self._num_received in self._arrived and bool(self._arrived[self._num_received].parts)

    def shut_down(self) -> None:
        """Shut down all sockets and interrupt blocked calls. Idempotent."""
        with self._lock:
            if self._over.is_set():
                return
            self._over.set()
            for condition in (self._has_unsent, self._all_sent, self._has_next, self._has_capacity):
                condition.notify_all()
            for stream in self._streams:
                stream.shut_down()

    def close(self) -> None:
        """Shut down and close all sockets, and join the background threads."""
        self.shut_down()
        for thread in self._threads:
            thread.join()
        for stream in self._streams:
            stream.close()
        self._unsent = memoryview(b"")
        self._arrived.clear()
        self._closed.set()

    def wait_closed(self) -> None:
        """Block until `close` has completed."""
        self._closed.wait()

    def _run(self, work: Callable[[Stream, int], None], stream: Stream, index: int) -> None:
        try:
            work(stream, index)
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        """Report the first error before the shutdown, whose follow-up errors would otherwise hide it."""
        with self._lock:
            if self._has_failed or self._over.is_set():
                return
            self._has_failed = True
        try:
            self._on_failure(error)
        finally:
            self.shut_down()

    def _write(self, stream: Stream, index: int) -> None:
        def may_send() -> bool:
            return self._over.is_set() or (bool(self._unsent) and index < self.num_active)

        while True:
            with self._lock:
                has_work = self._has_unsent.wait_for(may_send, self._keepalive_seconds)
                if self._over.is_set():
                    return
                number = self._num_sent
                chunk = self._take_chunk() if has_work else memoryview(b"")
            stream.write(CHUNK_HEADER.pack(number, len(chunk)) + chunk[:_FIRST_WRITE_BYTES])
            stream.write(chunk[_FIRST_WRITE_BYTES:])
            del chunk  # the view would keep the whole payload in memory

    def _take_chunk(self) -> memoryview:
        chunk = self._unsent[:CHUNK_BYTES]
        self._unsent = self._unsent[CHUNK_BYTES:] or memoryview(b"")
        self._num_sent += 1
        self._num_bytes_taken += len(chunk)
        if not self._unsent:
            self._all_sent.notify()
        return chunk

    def _watch_rate(self, _stream: Stream, _index: int) -> None:
        """Sample the throughput from acknowledged bytes, since kernel buffering makes write times unreliable."""
        sampled_at = time.monotonic()
        num_delivered = 0
        while not self._over.wait(max(self._round_trip_seconds, _MIN_SAMPLE_SECONDS)):
            num_written = self._num_bytes_taken
            is_idle = num_written == num_delivered
            backlog = 0 if is_idle else sum(stream.unacknowledged_bytes() for stream in self._streams)
            now = time.monotonic()
            if backlog > CHUNK_BYTES or self._unsent:
                is_congested = self._streams[0].round_trip_ratio() > _CONGESTED_ROUND_TRIP_RATIO
                self._adapt(num_written - backlog - num_delivered, now - sampled_at, is_congested=is_congested)
            sampled_at = now
            num_delivered = num_written - backlog

    def _adapt(self, num_bytes: int, seconds: float, *, is_congested: bool) -> None:
        """Adjust the number of active streams to the measured throughput, to avoid congesting a slow network.

        A low rate without queueing delay is caused by packet loss or slow start, which more streams make up for.
        """
        self._busy_bytes += num_bytes
        self._busy_seconds += seconds
        self._congested_seconds += seconds if is_congested else 0.0
        num_active = max(self.num_active, self._num_needed(num_bytes / seconds))
        if self._busy_seconds > _RATE_WINDOW_ROUND_TRIPS * self._round_trip_seconds:
            congested = self._congested_seconds / self._busy_seconds
            if congested > 0.5:
                num_active = self._num_needed(self._busy_bytes / self._busy_seconds)
            elif congested < 0.1:
                num_active *= 2
            self._busy_seconds = self._congested_seconds = self._busy_bytes = 0
        with self._lock:
            if num_active > self.num_active:
                self._has_unsent.notify_all()
            self.num_active = min(num_active, MAX_STREAMS)

    def _num_needed(self, bytes_per_second: float) -> int:
        return max(math.ceil(bytes_per_second * self._round_trip_seconds / _BYTES_IN_FLIGHT_PER_STREAM), 1)

    def _read(self, stream: Stream, _index: int) -> None:
        while True:
            number, size = CHUNK_HEADER.unpack(stream.read_header(CHUNK_HEADER.size))
            if size > CHUNK_BYTES:
                raise StreamError(f"a chunk has {size} bytes; at most {CHUNK_BYTES} are allowed")
            if size:
                self._wait_for_capacity(number)
                self._read_chunk(stream, number, size)

    def _wait_for_capacity(self, number: int) -> None:
        with self._lock:
            while not self._over.is_set() and number >= self._num_received + _MAX_CHUNKS_AHEAD:
                if not self._has_capacity.wait(2 * self._stall_seconds):  # a stalled stream reports its own error first
                    raise StreamError(f"chunk {number} arrived, but chunk {self._num_received} is still outstanding")
            if self._over.is_set():
                raise EOFError

    def _read_chunk(self, stream: Stream, number: int, size: int) -> None:
        with self._lock:
            if number < self._num_received or number in self._arrived:
                raise StreamError(f"chunk {number} arrived twice")
            chunk = self._arrived[number] = _Chunk(size)
        for part in stream.read_parts(size):
            with self._lock:
                chunk.parts.append(part)
                if number == self._num_received:
                    self._has_next.notify()
