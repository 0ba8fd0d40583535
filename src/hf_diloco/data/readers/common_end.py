"""Lets ranks that each read their own stream end an epoch together, without leaving out the end of the longer ones.

A rank that ran one forward pass more than the others would wait for them forever under FSDP or ZeRO-3.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any

import torch
import torch.distributed as dist


def over_ranks(count: int, operation: Any, group: dist.ProcessGroup | None) -> int:
    """Reduce ``count`` over the ranks of a gloo group with a ``ReduceOp``, or return it unchanged without a group."""
    if group is None:
        return count
    reduced = torch.tensor(count, device="cpu")
    dist.all_reduce(reduced, operation, group)
    return int(reduced)


class EqualBatches:
    """Gives all ranks equally many batches of data that is not distributed.

    An epoch ends with the shortest stream. The other ranks finish their pass in the next epoch, so each rank reads one
    whole pass after the other, as it does under DDP.
    """

    def __init__(self) -> None:
        self._surplus: list[Any] = []  # has been read, but another rank had run out
        self._current: Iterator[Any] | None = None  # the pass of Trainer's epoch
        self._unfinished: Iterator[Any] | None = None  # the pass of an earlier one

    def take(self, epoch_iterator: Iterator[Any], count: int, group: dist.ProcessGroup | None) -> list[Any]:
        """Return up to ``count`` batches. All ranks of ``group`` must call this together."""
        if epoch_iterator is not self._current:
            if self._surplus and self._unfinished is None:
                self._unfinished = self._current
            self._current = epoch_iterator
        batches = self._surplus
        if self._unfinished is not None:
            batches += islice(self._unfinished, max(count - len(batches), 0))
        if len(batches) < count:
            self._unfinished = None
            batches += islice(epoch_iterator, count - len(batches))
        num_common = over_ranks(min(len(batches), count), dist.ReduceOp.MIN, group)
        self._surplus = batches[num_common:]
        return batches[:num_common]
