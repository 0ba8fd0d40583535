"""Lets ranks that each read their own stream end an epoch together.

A rank that ran one forward pass more than the others would wait for them forever under FSDP or ZeRO-3.
"""

import functools
import logging

import torch
import torch.distributed as dist

logger = logging.getLogger(__name__)


def minimum_over_ranks(count: int, group: dist.ProcessGroup | None) -> int:
    """Return the smallest ``count`` of the ranks in a gloo group, or ``count`` itself without a group."""
    if group is None:
        return count
    smallest = torch.tensor(count, device="cpu")
    dist.all_reduce(smallest, dist.ReduceOp.MIN, group)
    return int(smallest)


@functools.cache
def warn_of_unequal_ranks() -> None:
    """Warn, once in each process, that it leaves out the end of its stream."""
    logger.warning(
        "Another rank of this learner ran out of batches first, so rank %d leaves out the rest of its epoch. Shuffle "
        "the stream, so that other examples are left out each time.",
        dist.get_rank(),
    )
