"""Allocates a shared-memory buffer for the ranks of a learner that run on the same node."""

import contextlib
import logging
import mmap
import os
import secrets
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from hf_diloco.core.memory import new_buffer

logger = logging.getLogger(__name__)

_DIRECTORY = Path("/dev/shm")


class NodeMemory(NamedTuple):
    """A buffer shared by all ranks on the same node."""

    buffer: Tensor
    heads: list[int]  # for each rank, the lowest rank that shares its buffer


def share_node_memory(group: dist.ProcessGroup, size: int) -> NodeMemory:
    """Allocate a shared buffer of ``size`` fp32 values on each node. Must be called on all ranks.

    To detect which ranks share a node, every rank maps a file with the same random name and sets a flag at its own
    index. Hostnames are not used because they do not show whether two containers share memory. A rank that cannot open
    the file falls back to a private buffer and is treated as a separate node.
    """
    name = torch.tensor([secrets.randbits(63), secrets.randbits(63)], device="cpu")
    group.broadcast(name, 0).wait()
    path = _DIRECTORY / "hf-diloco-{:x}{:x}".format(*name.tolist())
    heads = torch.zeros(group.size(), dtype=torch.int64, device="cpu")
    try:
        memory = _map(path, size + group.size())
        marks = memory[size:]
        marks[group.rank()] = 1
        group.allreduce([heads]).wait()  # a barrier: all marks are set
    finally:
        with contextlib.suppress(OSError):  # the mappings outlive the name, so a killed learner leaves nothing behind
            path.unlink()
    heads[group.rank()] = marks.tolist().index(1)
    group.allreduce([heads]).wait()
    return NodeMemory(memory[:size], heads.tolist())


def _map(path: Path, size: int) -> Tensor:
    num_bytes = size * torch.float32.itemsize
    try:
        with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b") as file:
            os.posix_fallocate(file.fileno(), 0, num_bytes)  # otherwise a full file system would cause SIGBUS later
            return torch.frombuffer(mmap.mmap(file.fileno(), num_bytes), dtype=torch.float32)
    except OSError as error:
        logger.warning(
            "This rank receives its own copy of each update over TCP, because it cannot allocate %d MiB in %s: %s",
            -(-num_bytes // 2**20),
            path.parent,
            error,
        )
        return new_buffer(size).zero_()
