"""Reusable shared-memory (memfd) regions for passing payloads between processes.

The sending process creates a region and the receiving process maps it. Since the regions are anonymous, they cannot
outlive these processes or fill up /dev/shm.
"""

import itertools
import math
import mmap
import os
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import psutil
import torch
from torch import Tensor

from hf_diloco.errors import MessageError
from hf_diloco.processes.memory_file import create_memory_file
from hf_diloco.systems import fcntl

PIECE_BYTES = 8 << 20  # the part of a payload that one RPC call carries
# a run with larger payloads would not fit on this host
MAX_PAYLOAD_BYTES = psutil.virtual_memory().total // 2
LEARNER_MAX_FREE_BYTES = 64 << 20  # a burst of large fragments must not stay in a learner's memory
_GRAIN_BYTES = 1 << 16
_MAX_FREE = 8  # the maximum number of open rounds

# Portable Python builds (conda-forge, older uv) lack these constants of the Linux ABI.
_F_ADD_SEALS = 1033
_F_GET_SEALS = 1034
_F_SEAL_SHRINK = 2
_F_SEAL_GROW = 4


class Borrower(Protocol):
    """Interface of a channel that can send shared-memory buffers to another process."""

    def post(self, message: dict[str, Any], *, buffer: Buffer | None = None) -> None: ...


def map_region(fd: int, size: int) -> Tensor:
    """Map a shared-memory region as a uint8 tensor. The mapping stays valid even if ``fd`` is closed afterwards.

    Raises:
        MessageError: The region is not sealed, so its owner could crash this process by shrinking it.
        OSError, ValueError: ``fd`` does not refer to a shared-memory region of the given size.
    """
    if not fcntl.fcntl(fd, _F_GET_SEALS) & _F_SEAL_SHRINK:
        raise MessageError("the shared memory region is not sealed")
    return torch.frombuffer(mmap.mmap(fd, size, mmap.MAP_SHARED), dtype=torch.uint8)


class Buffer:
    """A reference-counted shared-memory region owned by this process."""

    def __init__(self, number: int, size: int) -> None:
        self.number = number
        self.size = size
        self.holds = 1  # reference count
        self.fd = create_memory_file("hf-diloco")
        try:
            os.ftruncate(self.fd, size)
            fcntl.fcntl(self.fd, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW)
            self.tensor = map_region(self.fd, size)
        except BaseException:
            os.close(self.fd)
            raise
        self._reserved: set[int] = set()  # pieces whose pages are allocated
        self.passed_to: weakref.WeakSet[Borrower] = weakref.WeakSet()  # channels whose peer has mapped it

    def reserve(self, offset: int, size: int) -> None:
        """Allocate memory for a byte range without holding the GIL. Raises `OSError` if memory is exhausted."""
        for piece in range(offset // PIECE_BYTES, -(-(offset + size) // PIECE_BYTES)):
            if piece not in self._reserved:
                start = piece * PIECE_BYTES
                os.posix_fallocate(self.fd, start, min(PIECE_BYTES, self.size - start))
                self._reserved.add(piece)

    def write(self, offset: int, size: int, piece: Any) -> None:
        """Store a chunk received from a peer. Raises `MessageError` unless it is a uint8 tensor of ``size`` bytes."""
        if not isinstance(piece, Tensor) or piece.dtype != torch.uint8 or piece.shape != (size,):
            raise MessageError("a payload chunk has an unexpected type or size")
        self.reserve(offset, size)
        self.tensor[offset : offset + size].copy_(piece)

    def destroy(self) -> None:
        """Release the shared memory in this process. It stays valid in other processes that have mapped it."""
        os.close(self.fd)
        del self.tensor


class BufferPool:
    """A pool of reusable shared-memory regions for outgoing payloads.

    Args:
        on_release: Called from any thread whenever a region becomes free.
        max_free_bytes: Limit on the total size of the regions kept for reuse.
    """

    def __init__(self, on_release: Callable[[], None] | None = None, max_free_bytes: float = math.inf) -> None:
        self._max_free_bytes = max_free_bytes
        self._lock = threading.Lock()
        self._on_release = on_release
        self.held_bytes = 0  # total size of the regions in use
        self._numbers = itertools.count(1)
        self._free: list[Buffer] = []  # least recently used first
        self._closed = False

    def take(self, size: int) -> Buffer:
        """Return the smallest free buffer that fits, or a new one. Call `Buffer.reserve` to allocate its memory."""
        with self._lock:
            fitting = [buffer for buffer in self._free if size <= buffer.size <= 4 * size + (16 << 20)]
            if fitting:
                buffer = min(fitting, key=lambda buffer: buffer.size)
                self._free.remove(buffer)
                buffer.holds = 1
                self.held_bytes += buffer.size
                return buffer
            number = next(self._numbers)
        buffer = Buffer(number, -(-size // _GRAIN_BYTES) * _GRAIN_BYTES)
        with self._lock:
            self.held_bytes += buffer.size
        return buffer

    def send(self, document: dict[str, Any], payload: Tensor | None, channels: Sequence[Borrower]) -> None:
        """Send the message ``document`` to every channel. A payload is copied to shared memory once, and lent."""
        message: dict[str, Any] = {"op": "message", "message": document}
        if payload is not None:
            assert (payload.dtype, payload.dim()) == (torch.uint8, 1)
            message["size"] = payload.numel()
        if payload is None or not payload.numel():
            for channel in channels:
                channel.post(message)
            return
        buffer = self.take(payload.numel())
        try:
            buffer.reserve(0, payload.numel())
            buffer.tensor[: payload.numel()].copy_(payload)
            for channel in channels:
                channel.post(message, buffer=buffer)
        finally:
            self.release(buffer)

    def hold(self, buffer: Buffer) -> None:
        with self._lock:
            buffer.holds += 1

    def release(self, buffer: Buffer) -> None:
        """Decrement the buffer's reference count, and return the buffer to the pool when the count reaches zero."""
        with self._lock:
            buffer.holds -= 1
            if buffer.holds:
                return
            self.held_bytes -= buffer.size
            self._free.append(buffer)
            excess = self._free if self._closed else self._free[:-_MAX_FREE]
            self._free = [] if self._closed else self._free[-_MAX_FREE:]
            while sum(free.size for free in self._free) > self._max_free_bytes:
                excess.append(self._free.pop(0))
        self._destroy(excess)
        if self._on_release:
            self._on_release()

    def close(self) -> None:
        """Close the pool. Free buffers are destroyed immediately, and buffers in use when they are released."""
        with self._lock:
            self._closed, excess, self._free = True, self._free, []
        self._destroy(excess)

    @staticmethod
    def _destroy(buffers: list[Buffer]) -> None:
        for buffer in buffers:
            for channel in list(buffer.passed_to):
                channel.post({"op": "forget", "buffer": buffer.number})
            buffer.destroy()
