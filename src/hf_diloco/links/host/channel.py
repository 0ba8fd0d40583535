"""Sends messages, payloads and file descriptors between two local processes over a Unix socket pair.

Each frame consists of a length prefix, a JSON message and optional file descriptors (SCM_RIGHTS). Payloads are passed
in shared memory (see :mod:`~hf_diloco.links.host.buffers`). The descriptor of a buffer is sent only once, and later
messages refer to the buffer by number. The receiver notifies the sender when it no longer needs a payload.
"""

from __future__ import annotations

import array
import json
import os
import select
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from hf_diloco.errors import MessageError
from hf_diloco.links.host.loop import READ, WRITE, Loop

if TYPE_CHECKING:
    from torch import Tensor

    from hf_diloco.links.host.buffers import Buffer, BufferPool

MAX_FRAME_BYTES = 32 << 20  # a Hello, which names every tensor of a model, is by far the largest
_HEADER = struct.Struct("!I")
_MAX_FDS = 16


class Frame(NamedTuple):
    """A decoded message with its file descriptors and encoded size."""

    message: dict[str, Any]
    fds: list[int]
    num_bytes: int


class FrameReader:
    """Reads frames and descriptors from a Unix stream socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._bytes = bytearray()
        self._fds = deque[int]()

    def read(self) -> list[Frame] | None:
        """Read from the socket once and return all complete frames, or None at the end of the stream.

        Raises:
            BlockingIOError: The socket is non-blocking and has no data.
            MessageError, OSError, ValueError, RecursionError: The stream is broken.
        """
        data, ancillary, flags, _ = self._sock.recvmsg(
            1 << 18, socket.CMSG_SPACE(_MAX_FDS * 4), socket.MSG_CMSG_CLOEXEC
        )
        for level, kind, content in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                numbers = array.array("i")
                numbers.frombytes(content[: len(content) // 4 * 4])
                self._fds.extend(numbers)
        if flags & socket.MSG_CTRUNC:
            raise MessageError("file descriptors were lost; raise the open-file limit (ulimit -n)")
        if not data:
            return None
        self._bytes += data
        frames = []
        while (frame := self._next()) is not None:
            frames.append(frame)
        return frames

    def _next(self) -> Frame | None:
        if len(self._bytes) < 4:
            return None
        (length,) = _HEADER.unpack_from(self._bytes)
        if length > MAX_FRAME_BYTES:
            raise MessageError(f"the frame has {length} bytes; at most {MAX_FRAME_BYTES} are allowed")
        if len(self._bytes) < 4 + length:
            return None
        with memoryview(self._bytes) as view:
            message = json.loads(bytes(view[4 : 4 + length]))
        del self._bytes[: 4 + length]
        fds = [self._fds.popleft() for _ in range(message.pop("fds", 0))]
        return Frame(message, fds, length)

    def close(self) -> None:
        """Close any received file descriptors that were not returned with a frame."""
        while self._fds:
            os.close(self._fds.popleft())


def encode_frame(message: dict[str, Any], num_fds: int = 0) -> bytes:
    """Encode a message as length-prefixed JSON. Raises `MessageError` if the message is too large."""
    text = json.dumps({**message, "fds": num_fds} if num_fds else message).encode()
    if len(text) > MAX_FRAME_BYTES:
        raise MessageError(f"the message has {len(text)} bytes; at most {MAX_FRAME_BYTES} are allowed")
    return _HEADER.pack(len(text)) + text


class Channel:
    """A message channel over a Unix socket pair, driven by a :class:`~hf_diloco.links.host.loop.Loop`.

    ``post`` never blocks and may be called from any thread. The callbacks ``on_message(message, payload, release)`` and
    ``on_closed(reason)`` run in the event loop thread, and ``on_closed`` is called once, after the last message.
    Payloads that the peer has not released are kept until the channel closes, because the peer may still read them.
    """

    def __init__(
        self,
        sock: socket.socket,
        loop: Loop,
        on_message: Callable[[dict[str, Any], Tensor | None, Callable[[], None]], None],
        on_closed: Callable[[str], None],
        pool: BufferPool | None = None,
    ) -> None:
        sock.setblocking(False)
        self._sock = sock
        self._loop = loop
        self._pool = pool
        self._on_message = on_message
        self._on_closed = on_closed
        self._reader = FrameReader(sock)
        self._lock = threading.RLock()
        self._out: deque[tuple[memoryview, list[int]]] = deque()
        self._lent: list[Buffer] = []  # regions that the peer has not released, once per message
        self._mapped: dict[int, Tensor] = {}  # the peer's regions
        self.closed = False
        self._last_received_at = time.monotonic()
        self.frame_bytes = 0  # length of the message that is being handled
        loop.call_soon(self._watch)

    def post(self, message: dict[str, Any], *, fds: Sequence[int] = (), buffer: Buffer | None = None) -> None:
        """Send a message without blocking. The message is dropped if the channel is closed.

        The channel keeps a reference to ``buffer`` until the peer releases it. The file descriptors in ``fds`` are
        duplicated, so the caller can close them afterwards.
        """
        with self._lock:
            if self.closed:
                return
            fds = list(fds)
            if buffer is not None:
                assert self._pool is not None
                message = {**message, "buffer": buffer.number}
                if self not in buffer.passed_to:
                    message["capacity"] = buffer.size
                    fds.append(buffer.fd)
            frame = memoryview(encode_frame(message, len(fds)))
            duplicates = [os.dup(fd) for fd in fds]
            if buffer is not None and self._pool is not None:
                buffer.passed_to.add(self)
                self._pool.hold(buffer)
                self._lent.append(buffer)
            idle = not self._out
            self._out.append((frame, duplicates))
            if idle:
                self._write()
                if self._out:
                    self._loop.call_soon(self._watch)

    def silent_for(self) -> float:
        """Return the seconds since the peer last sent anything."""
        return time.monotonic() - self._last_received_at

    def flush(self, seconds: float) -> None:
        """Wait until all posted messages are written to the socket."""
        end = time.monotonic() + seconds
        with self._lock:
            poll = select.poll()
            poll.register(self._sock, select.POLLOUT)
            while self._out and not self.closed and (left := end - time.monotonic()) > 0:
                poll.poll(1000 * left)
                self._write()

    def finish(self) -> None:
        """Close the channel and call ``on_closed``. Must be called from the event loop thread.

        This is needed after the peer exits, because a process that it forked may keep the socket open.
        """
        self._broken("")

    def close(self) -> None:
        """Close the channel without calling ``on_closed``. Must be called from the event loop thread."""
        with self._lock:
            if self.closed:
                return
            self.closed = True
            self._drop_output()
            lent, self._lent = self._lent, []
        self._loop.forget(self._sock)
        self._sock.close()
        self._reader.close()
        self._mapped.clear()
        for buffer in lent:
            assert self._pool is not None
            buffer.passed_to.discard(self)
            self._pool.release(buffer)

    def _watch(self) -> None:
        with self._lock:
            if not self.closed:
                self._loop.watch(self._sock, READ | WRITE if self._out else READ, self._ready)

    def _write(self) -> None:
        while self._out:
            frame, fds = self._out[0]
            rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
            try:
                sent = self._sock.sendmsg([frame], rights)
            except BlockingIOError:
                return
            except BrokenPipeError, ConnectionResetError:  # the reader will see the end of the stream
                return self._drop_output()
            except OSError as error:
                self._loop.call_soon(partial(self._broken, f"{type(error).__name__}: {error}"))
                return self._drop_output()
            for fd in fds:
                os.close(fd)
            if sent == len(frame):
                self._out.popleft()
            else:
                self._out[0] = (frame[sent:], [])

    def _drop_output(self) -> None:
        while self._out:
            for fd in self._out.popleft()[1]:
                os.close(fd)

    def _ready(self, events: int) -> None:
        if events & WRITE:
            with self._lock:
                self._write()
                self._watch()
        if events & READ:
            self._read()

    def _read(self) -> None:
        try:
            frames = self._reader.read()
        except BlockingIOError:
            return
        except (OSError, MessageError, ValueError, IndexError, AttributeError, TypeError, RecursionError) as error:
            return self._broken(f"{type(error).__name__}: {error}")
        if frames is None:
            return self._broken("")
        self._last_received_at = time.monotonic()
        try:
            for frame in frames:
                if self.closed:
                    break
                self.frame_bytes = frame.num_bytes
                self._handle(frame.message, frame.fds)
        except Exception as error:
            # The protocol recovers from a lost message only if the connection ends too.
            if any(frame.message.get("op") == "message" for frame in frames):
                self._broken(f"{type(error).__name__}: {error}")
            raise

    def _handle(self, message: dict[str, Any], fds: list[int]) -> None:
        op = message.get("op")
        if op == "tick":
            return
        if op == "release":
            return self._released(message["buffer"])
        if op == "forget":
            self._mapped.pop(message["buffer"], None)
            return
        payload = None
        release = _no_release
        if "buffer" in message:
            try:
                payload, release = self._map(message, fds)
            except (OSError, MessageError, ValueError, LookupError, TypeError) as error:
                return self._broken(f"{type(error).__name__}: {error}")
        elif "size" in message:
            import torch

            payload = torch.empty(0, dtype=torch.uint8)
        if fds:
            message["fds"] = fds
        self._on_message(message, payload, release)

    def _map(self, message: dict[str, Any], fds: list[int]) -> tuple[Tensor, Callable[[], None]]:
        from hf_diloco.links.host.buffers import map_region

        number = message["buffer"]
        if "capacity" in message:
            fd = fds.pop()
            try:
                self._mapped[number] = map_region(fd, message["capacity"])
            finally:
                os.close(fd)

        return self._mapped[number][: message["size"]], partial(self.post, {"op": "release", "buffer": number})

    def _released(self, number: int) -> None:
        with self._lock:
            buffer = next((buffer for buffer in self._lent if buffer.number == number), None)
            if buffer is None:
                return
            self._lent.remove(buffer)
        assert self._pool is not None
        self._pool.release(buffer)

    def _broken(self, reason: str) -> None:
        if not self.closed:
            self.close()
            self._on_closed(reason)


def _no_release() -> None:
    pass
