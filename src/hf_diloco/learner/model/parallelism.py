"""Validate the parallelism layout of a learner, and detect ranks that train on the same batch.

Parameters can be DTensors that are sharded on any dimension, including packed projections. The tokens of a
tensor-parallel group count once. The export equals what `save_pretrained` writes.

These layouts are refused:

- Pipeline stages, because no rank has all parameters.
- Sequence parallelism in an Accelerate loop, with a custom dataloader, or without data distribution, because
  DeepSpeed's dataloader reads ahead of the optimizer steps.
- Shards in ordinary tensors, as in DeepSpeed's AutoTP and MoE or older Transformers releases, because their positions
  in the whole tensor are unknown.
- FSDP2 over a dimension that is packed for tensor parallelism, because PyTorch reorders its rows when it gathers them.
"""

from collections.abc import Mapping
from typing import NamedTuple

import torch.distributed as dist
from accelerate.state import AcceleratorState, is_initialized
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from hf_diloco.errors import UnsupportedError
from hf_diloco.learner.model.gathering import all_gather
from hf_diloco.learner.model.stored import SUPPORTED_LAYOUTS, checksum

_SAMPLE_SIZE = 4096  # values per tensor that are compared across ranks


class _Sample(NamedTuple):
    position: tuple[int, ...]  # in the tensor's mesh; ranks at the same position must hold the same values
    size: int
    checksum: int


def repeats_batch(model: nn.Module) -> bool:
    """Return whether this rank receives the same batches as a lower rank because of tensor parallelism."""
    for parameter in model.parameters():
        if isinstance(parameter, DTensor) and "tp" in (parameter.device_mesh.mesh_dim_names or ()):
            return parameter.device_mesh.get_local_rank("tp") > 0
    # Expert meshes have no "tp" dimension. In Transformers and Accelerate, tensor-parallel ranks are consecutive.
    return dist.is_initialized() and dist.get_rank() % _parallel_size(model, "tp_size") > 0


def splits_sequences() -> bool:
    """Return whether this rank receives only a part of each sequence because of context or sequence parallelism."""
    return _accelerate_size("cp_size") > 1 or sequence_parallel_size() > 1


def sequence_parallel_size() -> int:
    """Return the number of ranks among which DeepSpeed's Ulysses splits each sequence."""
    return _accelerate_size("sp_size")


def check_parallel_sizes(model: nn.Module) -> None:
    """Raise ``UnsupportedError`` if pipeline parallelism is configured. Does not communicate with other ranks."""
    if (size := _parallel_size(model, "pp_size")) > 1:
        raise UnsupportedError(f"Pipeline parallelism (pp_size={size}) is not supported. {SUPPORTED_LAYOUTS}")


def check_loop_parallelism() -> None:
    """Raise ``UnsupportedError`` for a layout that only works with Trainer."""
    if (size := sequence_parallel_size()) > 1:
        raise UnsupportedError(
            f"Sequence parallelism (sp_size={size}) is not supported in an Accelerate loop. Use Trainer, or context "
            "parallelism (cp_size)."
        )


def check_parallelism(model: nn.Module, parameters: Mapping[str, Tensor], group: dist.ProcessGroup | None) -> None:
    """Check that the tensors on all ranks form one complete model. Must be called on all ranks.

    Args:
        model: The unwrapped model.
        parameters: The model's parameters, keyed by name.
        group: A gloo group of the learner's ranks, or None for a single-process learner.

    Raises:
        UnsupportedError: The model uses pipeline parallelism, or is sharded without DTensors.
    """
    if group is None:
        return
    check_parallel_sizes(model)
    has_dtensors = any(isinstance(parameter, DTensor) for parameter in parameters.values())
    if (size := _parallel_size(model, "tp_size")) > 1 and not has_dtensors:
        raise UnsupportedError(
            f"The model is tensor-parallel (tp_size={size}), but its shards are not DTensors, so their positions are "
            f"unknown. Upgrade Transformers. {SUPPORTED_LAYOUTS}"
        )
    # A frozen head under an adapter may be randomly initialized per rank; the trained copy replaces it.
    compares_frozen = not hasattr(model, "peft_config")
    own = {
        name: _sample(tensor, group.size()) if tensor.requires_grad or compares_frozen else None
        for name, tensor in parameters.items()
    }
    by_rank = all_gather(own, group)
    first_holders: dict[tuple[str, tuple[int, ...]], int] = {}
    for rank, samples in enumerate(by_rank):
        if missing := samples.keys() ^ by_rank[0].keys():
            raise UnsupportedError(
                f"Only one of ranks 0 and {rank} has the parameter {min(missing)!r}. Pipeline stages, and experts that "
                f"are separate modules on each rank, are not supported. {SUPPORTED_LAYOUTS}"
            )
        for name, sample in samples.items():
            first = first_holders.setdefault((name, sample.position), rank) if sample else rank
            if sample != by_rank[first][name]:
                raise UnsupportedError(
                    f"{name!r} differs between ranks {first} and {rank}, but no DTensor placement shards it across "
                    "them. If it is initialized at random, call set_seed() before creating the model. If each rank "
                    f"holds its own part, as with DeepSpeed's AutoTP, that layout is not supported. {SUPPORTED_LAYOUTS}"
                )


def _parallel_size(model: nn.Module, setting: str) -> int:
    """Look up a parallelism degree in Transformers' ``DistributedConfig`` or Accelerate's ``ParallelismConfig``."""
    configs = [getattr(vars(module).get("config"), "distributed_config", None) for module in model.modules()]
    return max(_accelerate_size(setting), *(getattr(config, setting, None) or 1 for config in configs))


def _accelerate_size(setting: str) -> int:
    config = getattr(AcceleratorState(), "parallelism_config", None) if is_initialized() else None
    return getattr(config, setting, None) or 1


def _sample(tensor: Tensor, num_ranks: int) -> _Sample | None:
    """Compute a checksum of sampled local values, or return None if the tensor cannot be compared across ranks."""
    position: tuple[int, ...] = ()
    values = tensor.detach()
    if isinstance(values, DTensor):
        if values.device_mesh.size() == num_ranks:
            return None
        position = tuple(values.device_mesh.get_coordinate() or ())
        values = values.to_local()
    # Skip ZeRO-3 partitions and quantized tensors.
    if hasattr(tensor, "ds_id") or type(values) is not Tensor or not values.is_floating_point() or values.itemsize < 2:
        return None
    values = values.reshape(-1)
    return _Sample(position, len(values), checksum(values[:: len(values) // _SAMPLE_SIZE + 1].contiguous()))
