"""Allocation of large buffers. The buffer size limits are defined here so that `hf-diloco plan` can use them."""

import contextlib
import mmap
import sys
import weakref
from collections import deque

import numpy as np
import torch
from torch import Tensor

MAX_HELD_BYTES = 1 << 30  # per connection; further payloads wait until the main process releases some
MAX_QUEUED_BYTES = 32 << 20  # while a learner uploads the initial parameters
SHARD_CHUNK_BYTES = 32 << 20  # of a file that is copied between the coordinator and a shard
MERGE_CACHE_BYTES = 64 << 20  # for published differences, and again for spare accumulators
_MAP_FROM_BYTES = 1 << 20
_ALIGNMENT_BYTES = 64  # as in PyTorch
_MADV_WIPEONFORK = 18  # Linux 4.14; the mmap module has no name for it
_CPU = torch.device("cpu")


def new_buffer(
    size: int,
    dtype: torch.dtype = torch.float32,
    *,
    device: torch.device = _CPU,
    pinned_for: torch.device | None = None,
    is_inherited: bool = True,
) -> Tensor:
    """Return an uninitialized tensor of shape ``(size,)`` whose memory is returned to the OS when it is freed.

    glibc allocates blocks of up to 32 MB on its heap and rarely reuses PyTorch's aligned blocks. With ``torch.empty``,
    repeated fragment allocations would therefore keep several times the model's size resident after being freed.

    With ``pinned_for``, the buffer is in pinned memory, for copies to or from that accelerator.

    If ``is_inherited`` is False, the buffer may be zeroed in forked processes so that DataLoader workers do not keep
    its memory alive. ``MADV_DONTFORK`` would be unsafe, because a worker could later unmap a reused address range.
    """
    num_bytes = size * dtype.itemsize
    if pinned_for is not None:
        # A new thread starts on device 0, where the allocator of pinned memory would create a context.
        with torch.get_device_module(pinned_for).device(pinned_for):
            return torch.empty(size, dtype=dtype, device=_CPU, pin_memory=True)
    if num_bytes < _MAP_FROM_BYTES or device.type != "cpu":
        return torch.empty(size, dtype=dtype, device=device)
    return torch.frombuffer(_new_region(num_bytes, is_inherited=is_inherited), dtype=dtype)


class BufferRecycler:
    """Allocates fp32 buffers like ``new_buffer(size, is_inherited=False)``, reusing the memory of freed ones.

    Filling new memory causes page faults, which can take several times longer than decoding a fragment in a virtual
    machine. At most ``max_spares`` freed buffers are kept, and all are released along with the recycler.
    """

    def __init__(self, max_spares: int) -> None:
        self._spares: deque[mmap.mmap] = deque(maxlen=max_spares)
        self._region_bytes = 0  # the largest request so far, so that a region fits any fragment

    def allocate(self, size: int, *, pinned_for: torch.device | None = None) -> Tensor:
        """Return an uninitialized tensor of shape ``(size,)``. Its memory is reused once no view of it remains."""
        num_bytes = size * torch.float32.itemsize
        if num_bytes < _MAP_FROM_BYTES or pinned_for is not None:  # PyTorch has its own cache for pinned memory
            return new_buffer(size, pinned_for=pinned_for)
        self._region_bytes = max(self._region_bytes, num_bytes)
        region = self._take_spare(num_bytes) or _new_region(self._region_bytes, is_inherited=False)
        values = np.frombuffer(region, np.float32, size)
        finalizer = weakref.finalize(values, self._keep, weakref.ref(self._spares), region)
        finalizer.atexit = False  # a learner may still use the buffer during interpreter shutdown
        return torch.from_numpy(values)

    def clear(self) -> None:
        """Release the spare buffers. Buffers that are still in use are released when they are freed."""
        self._spares = deque(maxlen=self._spares.maxlen)

    def _take_spare(self, num_bytes: int) -> mmap.mmap | None:
        try:
            region = self._spares.pop()
        except IndexError:
            return None
        if len(region) < num_bytes:
            return None
        if (num_used := num_bytes + -num_bytes % mmap.PAGESIZE) < len(region):
            with contextlib.suppress(AttributeError, OSError):
                region.madvise(mmap.MADV_DONTNEED, num_used)  # the previous buffer may have been larger
        return region

    @staticmethod
    def _keep(reference: weakref.ref[deque[mmap.mmap]], region: mmap.mmap) -> None:
        if (spares := reference()) is not None:
            spares.append(region)


def _new_region(num_bytes: int, *, is_inherited: bool) -> mmap.mmap:
    region = mmap.mmap(-1, num_bytes, access=mmap.ACCESS_COPY)
    with contextlib.suppress(AttributeError, OSError):  # not every system has huge pages
        region.madvise(mmap.MADV_HUGEPAGE)
    if not is_inherited and sys.platform == "linux":
        with contextlib.suppress(OSError):
            region.madvise(_MADV_WIPEONFORK)
    return region


def new_scratch(size: int, device: torch.device) -> Tensor:
    """Allocate an uninitialized temporary fp32 tensor of shape ``(size,)`` on the heap, which avoids page faults.

    It is allocated through NumPy because glibc reuses unaligned blocks, and is then aligned manually because alignment
    affects BLAS rounding.
    """
    if device.type != "cpu":
        return torch.empty(size, dtype=torch.float32, device=device)
    block = torch.from_numpy(np.empty(size + _ALIGNMENT_BYTES // 4, dtype=np.float32))
    start = -block.data_ptr() % _ALIGNMENT_BYTES // 4
    return block[start : start + size]
