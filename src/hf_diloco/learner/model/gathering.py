"""Gather the shards of a model on rank 0 of a learner, and small values on all of its ranks."""

import itertools
import logging
import threading

import torch
import torch.distributed as dist
from torch import Tensor

from hf_diloco.learner.model.snapshots import Snapshot

logger = logging.getLogger(__name__)

# Process-wide, so that a message left over from an earlier instance is never mistaken for a new one.
_tags = itertools.count(1)


def all_gather[T](own: T, group: dist.ProcessGroup | None) -> list[T]:
    """Return a small value of each rank in a gloo group, or only ``own`` without a group."""
    if group is None:
        return [own]
    gathered = [own] * group.size()
    dist.all_gather_object(gathered, own, group=group)
    return gathered


class Gathering:
    """Gathers shards on rank 0 using tagged point-to-point messages.

    Unlike collectives, these messages can be sent in any order and can overlap with the collectives used in training.
    Each rank sends from a background thread after its device-to-host copy completes, so training is never blocked.

    Args:
        group: A gloo group of the learner's ranks, or None for a single-process learner.
    """

    def __init__(self, group: dist.ProcessGroup | None) -> None:
        self._group = group
        self.rank = dist.get_rank(group) if group is not None else 0
        self.size = group.size() if group is not None else 1

    def rank_of(self, global_rank: int) -> int:
        """Convert a global rank to a rank within the learner's group, or -1 if it is not a member."""
        if self._group is None:
            return 0 if not dist.is_initialized() or global_rank == dist.get_rank() else -1
        try:
            return dist.get_group_rank(self._group, global_rank)
        except ValueError:
            return -1

    def new_tag(self) -> int:
        """Return a unique message tag for the next gather. All ranks must call this in the same order."""
        return 0 if self._group is None else next(_tags)

    def send(self, snapshot: Snapshot, tag: int) -> None:
        """Send a snapshot to rank 0 in the background."""
        name = f"hf-diloco send {tag}"
        threading.Thread(target=self._send, args=(snapshot, tag), name=name, daemon=True).start()

    def _send(self, snapshot: Snapshot, tag: int) -> None:
        try:
            self.send_now(snapshot.result(), tag)
        except RuntimeError as error:  # rank 0 has exited, which the training thread detects too
            logger.warning("rank %d could not send its rows of a fragment to rank 0: %s", self.rank, error)

    def send_now(self, values: Tensor, tag: int) -> None:
        """Send a contiguous CPU tensor to rank 0 and wait for completion."""
        assert self._group is not None
        dist.send(_bytes(values), dist.get_global_rank(self._group, 0), self._group, tag)

    def receive(self, target: Tensor, rank: int, tag: int) -> None:
        """Receive a message from another rank into a contiguous CPU tensor."""
        assert self._group is not None
        dist.recv(_bytes(target), dist.get_global_rank(self._group, rank), self._group, tag)


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.reshape(-1).view(torch.uint8)
