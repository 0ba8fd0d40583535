"""Row-wise access to a tensor that is replicated or sharded across the ranks of a learner."""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor, Replicate, Shard

from hf_diloco.errors import UnsupportedError
from hf_diloco.model.gathering import Gathering

LOW_PRECISION = (torch.bfloat16, torch.float16)
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}  # by size in bytes
_SUM_CHUNK_SIZE = 1 << 20  # values; summing makes an int64 copy
_SUPPORTED = "Use a single process, DDP, FSDP2 or DeepSpeed ZeRO within a learner."


class Rows(NamedTuple):
    """Rows ``first`` to ``last`` (exclusive) of a tensor; a 0-dim tensor is one row."""

    first: int
    last: int

    @property
    def num_rows(self) -> int:
        return self.last - self.first

    def overlap(self, first: int, last: int) -> Rows:
        """Return the intersection with ``first`` to ``last``, which may be empty."""
        first = max(self.first, first)
        return Rows(first, max(first, min(self.last, last)))


class Stored(ABC):
    """One tensor of the model. All ranks of the learner make the same calls in the same order."""

    tensor: Any  # the model's own object: a Tensor or a subclass
    shape: tuple[int, ...]  # of the whole tensor
    held: Rows  # the rows that this rank can update
    shipped: dict[int, Rows]  # by rank, the rows that it contributes to a read; each row appears once

    @property
    def keeps_small_updates(self) -> bool:
        """Whether updates are stored with more precision than bf16 or fp16."""
        return self.tensor.dtype not in LOW_PRECISION

    @property
    def copies(self) -> list[Tensor]:
        """The copies of this tensor in the optimizer's state."""
        return []

    @abstractmethod
    def rows(self, rows: Rows) -> Tensor:
        """Return locally held rows, possibly as a view."""

    @contextmanager
    def changing(self, rows: Rows) -> Iterator[Tensor]:
        """Yield locally held rows for an in-place update."""
        yield self.rows(rows)

    def reset(self, rows: Rows, values: Tensor) -> None:
        """Set locally held rows and all copies of them."""
        with self.changing(rows) as live:
            live.copy_(values)

    def beside(self, tensor: Tensor) -> Stored:
        """Wrap another tensor with the same layout, such as optimizer state."""
        other = copy.copy(self)
        other.tensor = tensor
        return other

    def equals(self, rows: Rows, values: Tensor) -> bool:
        """Return whether the local rows equal ``values`` after rounding. Does not communicate."""
        live = self.rows(rows)
        return torch.equal(live, values.to(live.device).to(live.dtype))

    @abstractmethod
    def whole(self) -> Tensor | None:
        """Return a CPU copy of the whole tensor on rank 0, and None on other ranks."""


class WholeTensor(Stored):
    """A tensor that every rank holds in full, as in a single process or DDP."""

    def __init__(self, tensor: Tensor, gathering: Gathering) -> None:
        self.tensor = tensor
        self.shape = tuple(tensor.shape)
        self.held = all_rows(self.shape)
        self.shipped = {0: self.held}
        self._is_read_here = gathering.rank == 0

    def rows(self, rows: Rows) -> Tensor:
        return rows_of(self.tensor.detach(), rows)

    def whole(self) -> Tensor | None:
        return self.tensor.detach().to("cpu", copy=True).contiguous() if self._is_read_here else None


class ShardedTensor(Stored):
    """A DTensor whose rows are spread over the ranks, as FSDP2 does it, perhaps on several replicas (HSDP).

    Rows are spread by the rule of ``Shard(0)``, that of ``torch.chunk``: each rank has ``ceil(rows / ranks)``, the last
    ones fewer or none. Each rank changes the rows that it holds; those of the first replica are what is read.

    Raises:
        UnsupportedError: it is placed in another way, or on processes that are not in the learner's group.
    """

    def __init__(self, name: str, tensor: DTensor, gathering: Gathering) -> None:
        self.tensor = tensor
        self.shape = tuple(tensor.shape)
        self._gathering = gathering
        mesh = tensor.device_mesh
        sharded = [dim for dim, placement in enumerate(tensor.placements) if not isinstance(placement, Replicate)]
        by_rows = all(type(tensor.placements[dim]) is Shard and tensor.placements[dim].is_shard(0) for dim in sharded)
        position = mesh.get_coordinate()
        if len(sharded) > 1 or not by_rows or position is None:
            raise UnsupportedError(
                f"{name!r} is placed as {tensor.placements} on {mesh}: tensor and pipeline parallelism inside a "
                f"learner are not supported. {_SUPPORTED}"
            )
        first_replica = mesh.mesh[tuple(slice(None) if dim in sharded else 0 for dim in range(mesh.mesh.dim()))]
        holders = [gathering.rank_of(rank) for rank in first_replica.reshape(-1).tolist()]
        if -1 in holders:
            raise UnsupportedError(f"{name!r} is sharded over processes outside this learner ({mesh}). {_SUPPORTED}")
        shards = _chunks(self.shape, len(holders))
        self.held = shards[position[sharded[0]] if sharded else 0]
        self.shipped = dict(zip(holders, shards, strict=True))
        if self._local().shape != (self.held.num_rows, *self.shape[1:]):
            raise UnsupportedError(
                f"{name!r} of shape {self.shape} has a local shard of shape {tuple(self._local().shape)}, but "
                f"{tensor.placements} implies {self.held.num_rows} rows. {_SUPPORTED}"
            )

    def _local(self) -> Tensor:
        with torch.no_grad():  # otherwise autograd would record a copy
            local: Tensor = self.tensor.to_local()
            return local

    def rows(self, rows: Rows) -> Tensor:
        first = self.held.first
        return rows_of(self._local(), Rows(rows.first - first, rows.last - first))

    def whole(self) -> Tensor | None:
        tag = self._gathering.new_tag()
        mine = self.shipped.get(self._gathering.rank)
        if self._gathering.rank:
            if mine is not None and mine.num_rows:
                self._gathering.send_now(self._local().to("cpu").contiguous(), tag)
            return None
        whole = torch.empty(self.shape, dtype=self.tensor.dtype)
        if not self.shape:
            return whole.copy_(self._local())
        if mine is not None:
            whole[mine.first : mine.last].copy_(self.rows(mine))
        others = {rank: [whole[r.first : r.last]] for rank, r in self.shipped.items() if rank and r.num_rows}
        self._gathering.receive(others, tag)
        return whole


def checksum(tensor: Any) -> int:
    """Sum the bit patterns of this rank's part of a tensor, to detect changes."""
    held = getattr(tensor, "ds_tensor", tensor)  # the ZeRO-3 partition
    held = held.to_local() if isinstance(held, DTensor) else held
    bits = held.detach().view(_INTEGERS[held.element_size()]).reshape(-1)
    return int(sum(part.sum() for part in torch.split(bits, _SUM_CHUNK_SIZE)))


def rows_of(tensor: Tensor, rows: Rows) -> Tensor:
    """Return a view of some rows."""
    return tensor[rows.first : rows.last] if tensor.dim() else tensor


def all_rows(shape: tuple[int, ...]) -> Rows:
    """Return all rows of a tensor of this shape."""
    return Rows(0, shape[0] if shape else 1)


def _chunks(shape: tuple[int, ...], num_chunks: int) -> list[Rows]:
    num_rows = all_rows(shape).last
    size = -(-num_rows // num_chunks)
    return [Rows(min(i * size, num_rows), min((i + 1) * size, num_rows)) for i in range(num_chunks)]
