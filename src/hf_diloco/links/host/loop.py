"""An event loop for sockets and timers, plus heartbeat timing constants."""

import contextlib
import heapq
import itertools
import logging
import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Callable

logger = logging.getLogger(__name__)

READ = selectors.EVENT_READ
WRITE = selectors.EVENT_WRITE


DEFAULT_TIMEOUT_SECONDS = 10.0  # until the syncer sends the run's link_timeout_seconds
SHORTEST_LOCAL_TIMEOUT_SECONDS = 2.0  # between the trainer and its RPC client
LOCAL_TICK_SECONDS = 0.5  # heartbeat interval between the trainer and its RPC client


def tick_seconds(link_timeout_seconds: float) -> float:
    """Return the interval in seconds at which to send heartbeats for the given link timeout."""
    return min(2.0, link_timeout_seconds / 5)


class Loop:
    """A single-threaded event loop for sockets and timers. Exceptions in callbacks are logged and ignored."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._wake_read, self._wake_write = socket.socketpair()
        self._wake_read.setblocking(False)
        self._wake_write.setblocking(False)
        self._selector.register(self._wake_read, READ, self._woken)
        self._soon: deque[Callable[[], None]] = deque()
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._count = itertools.count()
        self._stopping = False
        self._thread: threading.Thread | None = None

    def start(self, name: str) -> None:
        self._thread = threading.Thread(target=self.run, name=name, daemon=True)
        self._thread.start()

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Schedule a callback from any thread."""
        self._soon.append(callback)
        try:
            self._wake_write.send(b"x")
        except BlockingIOError:  # enough wake-ups are pending
            pass
        except OSError:
            if not self._stopping:
                raise

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Schedule a callback after a delay. Call this in the loop's thread, or before the loop runs."""
        heapq.heappush(self._timers, (time.monotonic() + seconds, next(self._count), callback))

    def every(self, seconds: float, callback: Callable[[], None]) -> None:
        """Call a callback periodically. The same rule as for `call_later` applies."""

        def again() -> None:
            self.call_later(seconds, again)
            callback()

        self.call_later(seconds, again)

    def watch(self, sock: socket.socket, events: int, callback: Callable[[int], None]) -> None:
        """Register a callback for socket events. Call this from the loop thread or before the loop starts."""
        try:
            self._selector.modify(sock, events, callback)
        except KeyError:
            self._selector.register(sock, events, callback)

    def forget(self, sock: socket.socket) -> None:
        """Stop watching a socket. Must be called from the event loop thread."""
        with contextlib.suppress(KeyError, ValueError):
            self._selector.unregister(sock)

    def run(self) -> None:
        while not self._stopping:
            timeout = max(0.0, self._timers[0][0] - time.monotonic()) if self._timers else None
            for key, events in self._selector.select(timeout):
                self._guarded(key.data, events)
            while self._soon:
                self._guarded(self._soon.popleft())
            while self._timers and self._timers[0][0] <= time.monotonic():
                self._guarded(heapq.heappop(self._timers)[2])
        self._selector.close()
        self._wake_read.close()
        self._wake_write.close()

    def stop(self) -> None:
        """Stop the loop and join its background thread, if any. May be called from any thread."""
        self._stopping = True
        if self._thread is None:
            return
        with contextlib.suppress(OSError):
            self._wake_write.send(b"x")
        if self._thread is not threading.current_thread():
            self._thread.join()

    def _woken(self, _events: int) -> None:
        with contextlib.suppress(BlockingIOError):
            while self._wake_read.recv(4096):
                pass

    @staticmethod
    def _guarded(callback: Callable[..., None], *args: object) -> None:
        try:
            callback(*args)
        except Exception:
            logger.exception("A callback failed in the connection event loop")
