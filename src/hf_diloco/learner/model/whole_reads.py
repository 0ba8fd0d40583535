"""Copies whole tensors of any dtype to the host of rank 0 without blocking training."""

import math
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from hf_diloco.core.device_copies import accelerator_of
from hf_diloco.core.memory import new_buffer
from hf_diloco.learner.model.gathering import Gathering
from hf_diloco.learner.model.snapshots import Snapshots
from hf_diloco.learner.model.stored import Stored, place_shard

_ALIGNMENT_BYTES = 16  # This is the size of the widest dtype.


def start_reading(
    tensors: Mapping[str, Stored], gathering: Gathering, snapshots: Snapshots
) -> Callable[[], dict[str, Tensor]]:
    """Take a snapshot of buffers or frozen parameters. Call this on all ranks, and its result only on rank 0."""
    tag = gathering.new_tag()
    dtypes = {name: stored.tensor.dtype for name, stored in tensors.items()}

    def allocate(rank: int, *, pinned_for: torch.device | None = None) -> tuple[Tensor, dict[str, Tensor]]:
        """Return a buffer for all that a rank contributes, and a view of it for each tensor."""
        shapes = {name: stored.shipped[rank].shape for name, stored in tensors.items() if rank in stored.shipped}
        sizes = [math.prod(shape) * dtypes[name].itemsize for name, shape in shapes.items()]
        padded = [math.ceil(size / _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES for size in sizes]
        buffer = new_buffer(sum(padded), torch.uint8, pinned_for=pinned_for)
        parts = zip(shapes, torch.split(buffer, padded), sizes, strict=True)
        return buffer, {name: part[:size].view(dtypes[name]).view(shapes[name]) for name, part, size in parts}

    sources = {name: stored.held_values() for name, stored in tensors.items()}
    own_buffer, own = allocate(gathering.rank, pinned_for=accelerator_of(sources.values()))
    pairs = [(target.view(sources[name].shape), sources[name]) for name, target in own.items()]
    snapshot = snapshots.take(own_buffer, pairs)
    if gathering.rank and own:
        gathering.send(snapshot, tag)

    def finish() -> dict[str, Tensor]:
        snapshot.result()
        values = {name: torch.empty(stored.shape, dtype=dtypes[name], device="cpu") for name, stored in tensors.items()}
        for rank in range(gathering.size):
            buffer, shards = allocate(rank) if rank else (own_buffer, own)
            if rank and shards:
                gathering.receive(buffer, rank, tag)
            for name, shard in shards.items():
                place_shard(values[name], tensors[name].shipped[rank], shard)
        return values

    return finish
