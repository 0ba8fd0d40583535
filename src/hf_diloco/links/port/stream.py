"""A TCP or TLS socket wrapper that supports reading and writing from separate threads."""

import contextlib
import socket
import ssl
import threading
import time
import weakref
from collections.abc import Iterator

from hf_diloco.errors import MessageError
from hf_diloco.links.host.loop import READ, WRITE, tick_seconds
from hf_diloco.systems import SocketSelector, after_fork, round_trip_ratio, unacknowledged_bytes

_TLS_RECORD_BYTES = 16 << 10  # OpenSSL may already have taken up to one record from the socket
_MAX_BATCH_BYTES = 256 << 10
_BATCH_SECONDS = 0.5
_PART_SECONDS = 0.1  # a read that takes longer hands over its data in parts
_TIMEOUTS_PER_STALL = 6

_open_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


class StreamError(MessageError):
    """Raised when a stream stalls, closes in the middle of a frame, or receives an invalid frame."""


def stall_seconds(timeout_seconds: float) -> float:
    """Return for how long one stream may be silent while bytes arrive on other streams of its connection."""
    return _TIMEOUTS_PER_STALL * timeout_seconds


class Liveness:
    """Records when a byte last arrived on any stream of a connection.

    A full link drops packets, and TCP doubles its wait after each lost retransmission. The stream of the heartbeats can
    therefore be silent for long while other streams use the whole link.
    """

    def __init__(self, timeout_seconds: float) -> None:
        self.timeout_seconds = timeout_seconds
        self.heard_at = time.monotonic()

    def describe_silence(self, peer: str) -> str:
        return f"no heartbeat from the {peer} for {self.timeout_seconds:g} s"


class Stream:
    """A socket wrapper with blocking reads and writes that can be used from different threads.

    OpenSSL does not allow concurrent calls on the same socket. The underlying socket is therefore non-blocking and
    protected by a lock, which is released while waiting for the socket to become ready.

    Args:
        sock: An authenticated socket. The stream takes ownership of it.
        liveness: Shared by the streams of a connection. It limits the time that a read waits for more data.
    """

    def __init__(self, sock: socket.socket, liveness: Liveness) -> None:
        sock.setblocking(False)
        _open_sockets.add(sock)
        self._sock = sock
        self._liveness = liveness
        self._lock = threading.Lock()

    def read_header(self, size: int) -> bytearray:
        """Read a frame header. Unlike `read`, raise `EOFError` if the stream was closed cleanly."""
        return bytearray().join(self.read_parts(size, may_end=True))

    def read(self, size: int) -> bytearray:
        """Read exactly `size` bytes. The caller must validate `size`, since the buffer is allocated up front.

        Raises:
            TimeoutError: No data arrived on the connection within the timeout.
            StreamError: The stream stalled, or ended before `size` bytes were read.
            OSError: The socket failed.
        """
        return bytearray().join(self.read_parts(size))

    def read_parts(self, size: int, *, may_end: bool = False) -> Iterator[bytearray]:
        """Read like `read`, but yield the data in several parts if it arrives slowly."""
        data = bytearray(size)
        missing = memoryview(data)
        num_yielded, yields_at = 0, time.monotonic() + _PART_SECONDS
        while missing:
            try:
                with self._lock:
                    count = self._sock.recv_into(missing)
            except BlockingIOError, ssl.SSLWantReadError:
                num_read = size - len(missing)
                if num_read > num_yielded and time.monotonic() >= yields_at:
                    yield data[num_yielded:num_read]
                    num_yielded = num_read
                if not self._wait_for_batch(len(missing) - _TLS_RECORD_BYTES):
                    self._wait_while_alive(READ)
                continue
            except ssl.SSLWantWriteError:
                self._wait_while_alive(WRITE)
                continue
            if not count and may_end and len(missing) == size:
                raise EOFError
            if not count:
                raise StreamError(f"a stream ended in the middle of a frame ({size - len(missing)} of {size} bytes)")
            missing = missing[count:]
            self._liveness.heard_at = time.monotonic()
        yield data[num_yielded:] if num_yielded else data

    def write(self, data: bytes | memoryview, *, may_block: bool = True) -> None:
        """Write all of `data`. Raises `OSError` after `shut_down` or a socket failure, or instead of blocking."""
        rest = memoryview(data)
        while rest:
            try:
                with self._lock:
                    rest = rest[self._sock.send(rest) :]
            except (BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError) as error:
                if not may_block:
                    raise
                event = READ if isinstance(error, ssl.SSLWantReadError) else WRITE
                self._wait(event, self._liveness.timeout_seconds)  # not every system ends this wait on a shutdown

    def _wait_for_batch(self, num_bytes: int) -> bool:
        """Wait briefly until `num_bytes` bytes can be read, and return False on timeout.

        Reading in batches instead of packet by packet reduces GIL contention with the training thread.
        """
        if num_bytes <= 0:
            return False
        try:
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min(num_bytes, _MAX_BATCH_BYTES))
            try:
                return self._wait(READ, min(_BATCH_SECONDS, tick_seconds(self._liveness.timeout_seconds)))
            finally:
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        except OSError:  # a system without the option
            return False

    def _wait_while_alive(self, event: int) -> None:
        """Wait for the socket, unless the connection falls silent or this stream stalls."""
        liveness = self._liveness
        began_at = time.monotonic()
        limit_seconds = stall_seconds(liveness.timeout_seconds)
        while True:
            silent_at = max(liveness.heard_at, began_at) + liveness.timeout_seconds
            now = time.monotonic()
            if self._wait(event, min(silent_at, began_at + limit_seconds) - now):
                liveness.heard_at = time.monotonic()  # also for a part of a TLS record, which cannot be read yet
                return
            if now >= silent_at:
                raise TimeoutError
            if now >= began_at + limit_seconds:
                raise StreamError(f"a stream stalled for {limit_seconds:g} s")

    def _wait(self, event: int, timeout_seconds: float | None) -> bool:
        with SocketSelector() as selector:
            selector.register(self._sock, event)
            return bool(selector.select(timeout_seconds))

    def unacknowledged_bytes(self) -> int:
        return unacknowledged_bytes(self._sock)

    def round_trip_ratio(self) -> float:
        return round_trip_ratio(self._sock)

    def shut_down(self) -> None:
        """Shut down the socket to interrupt any blocked reads and writes."""
        shut_down(self._sock)

    def close(self) -> None:
        """Close the socket. Call this only after all threads have stopped using it."""
        self._sock.close()


def shut_down(sock: socket.socket) -> None:
    """Shut down the TCP connection, bypassing TLS. The thread that uses the socket must still close it."""
    with contextlib.suppress(OSError):
        socket.socket.shutdown(sock, socket.SHUT_RDWR)


@contextlib.contextmanager
def closing_on_error(sock: socket.socket) -> Iterator[None]:
    """Close a new socket if the block raises, since no caller will receive it."""
    try:
        yield
    except BaseException:
        sock.close()
        raise


def _close_inherited_sockets() -> None:
    """Close inherited sockets after a fork, so that DataLoader workers do not keep them open if the trainer dies."""
    for sock in list(_open_sockets):
        sock.close()


after_fork(_close_inherited_sockets)
