"""Send each rank of a learner the part of a fragment that it holds."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Sequence
from typing import Protocol

import torch
import torch.distributed as dist
from torch import Tensor

Spans = Sequence[tuple[int, int]]  # start and end offsets in a fragment's flat vector

_FIRST_TAG = 1 << 30  # lower tags belong to model.gathering, which uses the same group


class Transfer(Protocol):
    """A transfer between ranks that runs in the background."""

    def is_completed(self) -> bool:
        """Return whether the transfer has finished or failed."""

    def wait(self) -> object:
        """Wait for the transfer. Raises ``RuntimeError`` if it fails or exceeds the group's timeout."""


class Scatter:
    """Distributes fragments from rank 0: by broadcast if all ranks hold them whole, otherwise row by row.

    Args:
        group: A gloo group of all ranks.
        sizes: Number of parameters in each fragment.
        spans: The parts that each rank holds, by rank and fragment. ``None`` if all ranks hold everything.
    """

    def __init__(self, group: dist.ProcessGroup, sizes: Sequence[int], spans: Sequence[Sequence[Spans]] | None) -> None:
        self._group = group
        self._sizes = sizes
        self._spans = spans or [[[(0, size)] for size in sizes]] * group.size()
        self._counters = [itertools.count() for _ in self._spans]

    def num_values(self, fragment_index: int, rank: int) -> int:
        """Return how many parameters of a fragment a rank holds."""
        return sum(end - start for start, end in self._spans[rank][fragment_index])

    def start(self, fragment_index: int, values: Tensor) -> Transfer:
        """Start a transfer. All ranks must call this in the same order.

        Args:
            fragment_index: The fragment.
            values: On rank 0, the whole fragment. On other ranks, a buffer of :meth:`num_values` elements.
        """
        group = self._group
        receivers = range(1, self._group.size())
        if all(self.num_values(fragment_index, rank) == self._sizes[fragment_index] for rank in receivers):
            return group.broadcast(values, 0)
        if group.rank():
            lengths = [end - start for start, end in self._spans[group.rank()][fragment_index]]
            incoming = [(part, self._tag(group.rank())) for part in torch.split(values, lengths)]
            return _Messages(lambda: [group.recv([part], 0, tag) for part, tag in incoming])
        outgoing = [
            (values[start:end], rank, self._tag(rank))
            for rank in receivers
            for start, end in self._spans[rank][fragment_index]
        ]
        return _Messages(lambda: [group.send([part], rank, tag) for part, rank, tag in outgoing])

    def _tag(self, receiver: int) -> int:
        return _FIRST_TAG + next(self._counters[receiver]) % _FIRST_TAG


class _Messages:
    """Point-to-point messages. Gloo reports their completion only to a thread that waits for them."""

    def __init__(self, post: Callable[[], list[dist.Work]]) -> None:
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._run, args=(post,), name="hf-diloco scatter", daemon=True)
        self._thread.start()

    def _run(self, post: Callable[[], list[dist.Work]]) -> None:
        try:
            for work in post():
                work.wait()
        except Exception as error:
            self._error = error

    def is_completed(self) -> bool:
        return not self._thread.is_alive()

    def wait(self) -> None:
        self._thread.join()
        if self._error is not None:
            raise self._error
