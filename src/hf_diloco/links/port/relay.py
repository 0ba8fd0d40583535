"""Relays bytes between a TLS socket and a plain one."""

import contextlib
import select
import socket
import ssl

_TLS_BLOCK_BYTES = 1 << 18


def relay(secured: ssl.SSLSocket, plain: socket.socket) -> None:
    """Copy data both ways until a socket closes, then close both. It takes one thread, as TLS is not thread-safe."""
    secured.setblocking(False)
    plain.setblocking(False)
    flows = incoming, outgoing = _Flow(secured, plain), _Flow(plain, secured)
    with secured, plain, contextlib.suppress(OSError):
        while not any(flow.is_over for flow in flows):
            moved = [flow.move() for flow in flows]
            if not any(moved):
                _wait(
                    (secured, incoming.source_wants | outgoing.sink_wants),
                    (plain, outgoing.source_wants | incoming.sink_wants),
                )


def _wait(*wanted: tuple[socket.socket, int]) -> None:
    poll = select.poll()
    for sock, events in wanted:
        if events:  # an idle socket that has hung up would wake the loop constantly
            poll.register(sock, events)
    poll.poll()


class _Flow:
    """Forwards data in one direction, from ``source`` to ``sink``, using a buffer and non-blocking I/O.

    ``source_wants`` and ``sink_wants`` are the poll events to wait for on each socket before calling `move` again.
    """

    def __init__(self, source: socket.socket, sink: socket.socket) -> None:
        self._source = source
        self._sink = sink
        self._block = memoryview(bytearray(_TLS_BLOCK_BYTES))
        self._first = self._last = 0
        self._source_ended = False
        self.source_wants = self.sink_wants = 0

    @property
    def is_over(self) -> bool:
        """Whether the source has reached EOF and all its data has been forwarded."""
        return self._source_ended and self._first == self._last

    def move(self) -> bool:
        self.source_wants = self.sink_wants = 0
        if self._first == self._last:
            self._fill()
        before = self._first
        if self._first < self._last:
            try:
                # TLS requires a retried write to be unchanged, so the block is not refilled until it is empty.
                self._first += self._sink.send(self._block[self._first : self._last])
            except OSError as error:
                self.sink_wants = _wanted(error, select.POLLOUT)
        return self._first > before or self.is_over

    def _fill(self) -> None:
        self._first = self._last = 0
        while self._last < len(self._block):
            try:
                size = self._source.recv_into(self._block[self._last :])
            except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
                self.source_wants = _wanted(error, select.POLLIN)
                return
            except OSError:  # A broken source has ended too. The block may hold its last bytes, which must not be lost.
                size = 0
            self._source_ended = not size
            self._last += size
            if not size or not isinstance(self._source, ssl.SSLSocket):  # TLS returns 16 KiB at a time
                return


def _wanted(error: OSError, usual: int) -> int:
    """Return the poll event to wait for before retrying, or raise the error if the connection is broken."""
    if isinstance(error, BlockingIOError):
        return usual
    if isinstance(error, ssl.SSLWantReadError):
        return select.POLLIN
    if isinstance(error, ssl.SSLWantWriteError):
        return select.POLLOUT
    raise error
