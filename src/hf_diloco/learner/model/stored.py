"""Row-wise access to a tensor that is replicated or sharded across the ranks of a learner."""

import copy
import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from hf_diloco.errors import UnsupportedError
from hf_diloco.learner.model.gathering import Gathering
from hf_diloco.learner.model.regions import Region
from hf_diloco.learner.model.subclasses import plain_values

LOW_PRECISION = (torch.bfloat16, torch.float16)
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # by size in bytes
_SUM_CHUNK_SIZE = 1 << 20  # values; summing makes an int64 copy
_PLACEMENTS = {"Replicate", "Shard", "_StridedShard"}  # by name, because the last class is private
SUPPORTED_LAYOUTS = (
    "Within a learner, use DDP, FSDP2, DeepSpeed ZeRO, context parallelism, or tensor and expert parallelism with "
    "from_pretrained(distributed_config=DistributedConfig(tp_size=..., ep_size=..., fsdp_size=...))."
)


class Rows(NamedTuple):
    """A half-open range ``[first, last)`` of tensor rows. A scalar is treated as a single row."""

    first: int
    last: int

    @property
    def num_rows(self) -> int:
        return self.last - self.first

    def overlap(self, first: int, last: int) -> Rows:
        """Return the intersection with the range ``[first, last)``, which may be empty."""
        first = max(self.first, first)
        return Rows(first, max(first, min(self.last, last)))


class Stored(ABC):
    """Base class for row-wise access to a model tensor. All ranks must make the same calls in the same order."""

    tensor: Any  # the model's own object: a Tensor or a subclass
    shape: tuple[int, ...]  # of the whole tensor
    held: Region  # the part that this rank can update
    shipped: dict[int, Region]  # the part that each rank contributes to a read; the parts do not overlap

    @property
    def keeps_small_updates(self) -> bool:
        """Whether the tensor has more precision than bf16 or fp16, so that small updates are not lost to rounding."""
        return self.tensor.dtype not in LOW_PRECISION

    @property
    def copies(self) -> list[Tensor]:
        """The copies of this tensor in the optimizer's state."""
        return []

    @abstractmethod
    def rows(self, rows: Rows) -> Tensor:
        """Return the local values of the given rows, possibly as a view."""

    @contextmanager
    def changing(self, rows: Rows) -> Iterator[Tensor]:
        """Context manager that yields the given rows of the local shard so that they can be modified in place."""
        yield self.rows(rows)

    def reset(self, rows: Rows, values: Tensor) -> None:
        """Overwrite local rows, including any copies in the optimizer state."""
        with self.changing(rows) as live:
            live.copy_(values)

    def load(self, whole: Tensor) -> None:
        """Load the local shard of a frozen tensor or buffer from the full tensor."""
        for rows in self.held_rows(0, self.shape[0] if self.shape else 1):
            self.rows(rows).copy_(self.held.select(rows_of(whole, rows)))

    def holds(self, whole: Tensor) -> bool:
        """Return whether the local shard of a frozen tensor or buffer has the values of the full tensor."""
        expected = whole.clone()
        if all(self.held.shape):
            place_shard(expected, self.held, self.held_values().to(whole))
        return torch.equal(expected, whole)

    def held_rows(self, first: int, last: int) -> list[Rows]:
        """Return the row ranges within ``[first, last)`` that are stored on this rank."""
        return [Rows(*span) for span in self.held.rows_within(first, last)] if self.held.row_size else []

    def beside(self, tensor: Tensor) -> Stored:
        """Return a copy of this wrapper for another tensor with the same sharding, such as optimizer state."""
        other = copy.copy(self)
        other.tensor = tensor
        return other

    def equals(self, rows: Rows, values: Tensor) -> bool:
        """Return whether the given rows of the local shard equal ``values`` up to rounding, without communication."""
        live = self.rows(rows)
        return torch.equal(live, values.to(live.device).to(live.dtype))

    def held_values(self) -> Tensor:
        """Return the part :attr:`held` of a frozen tensor or buffer on its device, possibly as a view."""
        return plain_values(local_shard(self.tensor)).detach()

    @abstractmethod
    def whole(self) -> Tensor | None:
        """Return a CPU copy of the whole tensor on rank 0, and None on other ranks."""


class WholeTensor(Stored):
    """A tensor that is fully replicated on every rank, as in single-process training or DDP."""

    def __init__(self, tensor: Tensor, gathering: Gathering) -> None:
        self.tensor = tensor
        self.shape = tuple(tensor.shape)
        self.held = Region.whole(self.shape)
        self.shipped = {0: self.held}
        self._is_read_here = gathering.rank == 0

    def rows(self, rows: Rows) -> Tensor:
        return rows_of(self.tensor.detach(), rows)

    def whole(self) -> Tensor | None:
        return self.held_values().to("cpu", copy=True).contiguous() if self._is_read_here else None


class ShardedTensor(Stored):
    """A tensor that is stored as a DTensor, as with FSDP2, HSDP, tensor parallelism or expert parallelism.

    Each rank updates its own shard, and values are read from the first replica. If the device mesh covers only some
    ranks, the others must store replicas, which is verified by
    :func:`~hf_diloco.learner.model.parallelism.check_parallelism`.

    Raises:
        UnsupportedError: The placements are unsupported, or the device mesh includes ranks outside the learner.
    """

    def __init__(self, name: str, tensor: DTensor, gathering: Gathering) -> None:
        self.tensor = tensor
        self.shape = tuple(tensor.shape)
        self._gathering = gathering
        mesh = tensor.device_mesh
        placements = tensor.placements
        kinds = [type(placement).__name__ for placement in placements]
        strided = [one.dim % tensor.dim() for one in placements if hasattr(one, "split_factor")]  # type: ignore[attr-defined]
        # A dimension that is strided twice (FSDP2 over packed rows) is rejected: PyTorch reorders it when saving.
        if not set(kinds) <= _PLACEMENTS or len(set(strided)) < len(strided):
            raise UnsupportedError(f"{name!r} has the unsupported placements {placements}. {SUPPORTED_LAYOUTS}")
        ranks = [gathering.rank_of(rank) for rank in mesh.mesh.reshape(-1).tolist()]
        if -1 in ranks or gathering.rank not in ranks:
            raise UnsupportedError(
                f"{name!r} is placed on {mesh}, which omits this rank or includes processes outside this learner. "
                f"{SUPPORTED_LAYOUTS}"
            )
        self.shipped = {}
        for rank, coordinate in zip(ranks, itertools.product(*map(range, mesh.shape)), strict=True):
            is_first = not any(at and one.is_replicate() for at, one in zip(coordinate, placements, strict=True))
            region = Region.of_shard(self.shape, placements, mesh.shape, coordinate)
            if rank == gathering.rank:
                self.held = region
            if is_first and 0 in ranks and all(region.shape):
                self.shipped[rank] = region
        local = self._local() if self.shape else self._local().reshape(1)
        if local.shape != self.held.shape and (local.numel() or math.prod(self.held.shape)):
            raise UnsupportedError(
                f"{name!r} of shape {self.shape} has a local shard of shape {tuple(local.shape)}, but {placements} "
                f"implies {self.held.shape}. {SUPPORTED_LAYOUTS}"
            )

    def _local(self) -> Tensor:
        with torch.no_grad():  # otherwise autograd would record a copy
            local: Tensor = self.tensor.to_local()
            return local

    def rows(self, rows: Rows) -> Tensor:
        first = self.held.local_row(rows.first)
        return rows_of(self._local(), Rows(first, first + rows.num_rows))

    def whole(self) -> Tensor | None:
        tag = self._gathering.new_tag()
        if self._gathering.rank:
            if self._gathering.rank in self.shipped:
                self._gathering.send_now(self.held_values().to("cpu").contiguous(), tag)
            return None
        whole = torch.empty(self.shape, dtype=self.tensor.dtype, device="cpu")
        for rank, region in self.shipped.items():
            shard = whole.new_empty(region.shape)
            if rank:
                self._gathering.receive(shard, rank, tag)
            else:
                shard.copy_(self.held_values())
            place_shard(whole, region, shard)
        return whole


def place_shard(whole: Tensor, region: Region, shard: Tensor) -> None:
    """Copy the values of a region to their places in the whole tensor."""
    if shard.numel() == whole.numel():
        whole.copy_(shard.view(whole.shape))
        return
    parts = torch.split(shard, [end - start for start, end in region.rows])
    for span, values in zip(region.rows, parts, strict=True):
        region.place(rows_of(whole, Rows(*span)), values)


def local_shard(tensor: Tensor) -> Tensor:
    """Return the values that this rank stores of a tensor, which may be a DTensor or partitioned by ZeRO-3."""
    held: Tensor = getattr(tensor, "ds_tensor", tensor)
    return held.to_local() if isinstance(held, DTensor) else held


def is_plain(tensor: Tensor) -> bool:
    """Return whether a tensor is an ordinary array, as a quantized weight is not."""
    return type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and not tensor.is_quantized


def checksum(tensor: Any) -> int:
    """Compute a cheap checksum of the local shard of a tensor by summing its values reinterpreted as integers."""
    held = local_shard(tensor)
    bits = held.detach().reshape(-1).view(_INTEGERS.get(held.element_size(), torch.int64))
    return int(sum(part.sum() for part in torch.split(bits, _SUM_CHUNK_SIZE)))


def rows_of(tensor: Tensor, rows: Rows) -> Tensor:
    """Return a view of the given rows of a tensor."""
    return tensor[rows.first : rows.last] if tensor.dim() else tensor
