"""Scatter fragments from rank 0, so that each rank receives only its own shards."""

import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from hf_diloco.core.spans import SpanSet, size_of
from hf_diloco.learner.ranks.node_memory import share_node_memory

Spans = Sequence[tuple[int, int]]  # start and end offsets in a fragment's flat vector

_FIRST_TAG = 1 << 30  # lower tags belong to model.gathering, which uses the same group
_WINDOW_SIZE = 1 << 21  # values; 8 MiB stays in the CPU cache and fits the 64 MB /dev/shm of a default container


class Transfer(Protocol):
    """A transfer between ranks that runs in the background."""

    def is_completed(self) -> bool:
        """Return whether the transfer has finished or failed."""

    def wait(self) -> object:
        """Wait for the transfer. Raises ``RuntimeError`` if it fails or exceeds the group's timeout."""


class Scatter:
    """Scatters fragments from rank 0, using the network between nodes and shared memory within each node.

    Fragments are transferred in chunks through a shared buffer on each node. The lowest rank on a node receives the
    data for the whole node and notifies the other local ranks, which copy their shards and send an acknowledgment. The
    constructor must be called on all ranks.

    Args:
        group: A gloo group of all ranks.
        sizes: The number of parameters in each fragment.
        spans: The index ranges stored on each rank, indexed by rank and fragment, or ``None`` for an unsharded model.
    """

    def __init__(self, group: dist.ProcessGroup, sizes: Sequence[int], spans: Sequence[Sequence[Spans]] | None) -> None:
        self._group = group
        self._sizes = sizes
        self._spans = spans or [[[(0, size)] for size in sizes]] * group.size()
        self._buffer, self._heads = share_node_memory(group, min(max(sizes, default=1), _WINDOW_SIZE))
        self._last: Transfer | None = None

    def num_values(self, fragment_index: int, rank: int) -> int:
        """Return the number of parameters of a fragment that are stored on ``rank``."""
        return size_of(self._spans[rank][fragment_index])

    def start(self, fragment_index: int, values: Tensor) -> Transfer:
        """Start scattering a fragment in the background. All ranks must call this in the same order.

        Args:
            fragment_index: The index of the fragment.
            values: The full fragment on rank 0, or a receive buffer with :meth:`num_values` elements on other ranks.
        """
        transfer = self._receive if self._group.rank() else self._send
        self._last = Background(partial(transfer, fragment_index, values), after=self._last)
        return self._last

    def _send(self, fragment_index: int, values: Tensor) -> None:
        for first, needed in self._windows(fragment_index):
            window = values[first:]
            works = [
                self._group.send([window[start:end]], head, _FIRST_TAG + 1 + number)
                for head in sorted(set(self._heads) - {0})
                for number, (start, end) in enumerate(self._node_spans(head, needed))
            ]
            for start, end in self._node_spans(0, needed):
                self._buffer[start:end].copy_(window[start:end])
            _wait(works + self._signal_readers(needed))

    def _receive(self, fragment_index: int, values: Tensor) -> None:
        group, rank = self._group, self._group.rank()
        head = self._heads[rank]
        for _, needed in self._windows(fragment_index):
            if rank == head:
                spans = enumerate(self._node_spans(head, needed))
                _wait([group.recv([self._buffer[start:end]], 0, _FIRST_TAG + 1 + n) for n, (start, end) in spans])
                works = self._signal_readers(needed)
                values = self._copy_out(needed[rank], values)
                _wait(works)
            elif needed[rank]:
                group.recv([_signal()], head, _FIRST_TAG).wait()
                values = self._copy_out(needed[rank], values)
                group.send([_signal()], head, _FIRST_TAG).wait()

    def _windows(self, fragment_index: int) -> Iterator[tuple[int, list[Spans]]]:
        """Yield the offset of each chunk of a fragment, along with the index ranges that each rank needs from it."""
        size = len(self._buffer)
        for first in range(0, self._sizes[fragment_index], size):
            yield first, [[], *(_within(spans[fragment_index], first, size) for spans in self._spans[1:])]

    def _node_spans(self, head: int, needed: Sequence[Spans]) -> SpanSet:
        return SpanSet.of(span for rank, spans in enumerate(needed) if self._heads[rank] == head for span in spans)

    def _signal_readers(self, needed: Sequence[Spans]) -> list[dist.Work]:
        """Notify the local ranks that the buffer is ready. It can be reused once the returned handles complete."""
        head = self._group.rank()
        readers = [rank for rank, spans in enumerate(needed) if spans and rank != head == self._heads[rank]]
        return [
            post([_signal()], rank, _FIRST_TAG) for rank in readers for post in (self._group.send, self._group.recv)
        ]

    def _copy_out(self, spans: Spans, values: Tensor) -> Tensor:
        """Copy index ranges from the shared buffer into ``values``, and return the unfilled remainder of ``values``."""
        for start, end in spans:
            values[: end - start].copy_(self._buffer[start:end])
            values = values[end - start :]
        return values


class Background:
    """Runs a transfer in a separate thread, because gloo's ``send`` and ``recv`` cannot be polled for completion."""

    def __init__(self, transfer: Callable[[], None], after: Transfer | None) -> None:
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._run, args=(transfer, after), name="hf-diloco scatter", daemon=True)
        self._thread.start()

    def _run(self, transfer: Callable[[], None], after: Transfer | None) -> None:
        try:
            if after is not None:
                after.wait()
            transfer()
        except Exception as error:
            self._error = error

    def is_completed(self) -> bool:
        return not self._thread.is_alive()

    def wait(self) -> None:
        self._thread.join()
        if self._error is not None:
            raise self._error


def _within(spans: Spans, first: int, size: int) -> Spans:
    """Clip index ranges to ``[first, first + size)`` and make them relative to ``first``."""
    clipped = [(max(start - first, 0), min(end - first, size)) for start, end in spans]
    return [(start, end) for start, end in clipped if start < end]


def _signal() -> Tensor:
    return torch.zeros(1, dtype=torch.uint8, device="cpu")


def _wait(works: Sequence[dist.Work]) -> None:
    for work in works:
        work.wait()
