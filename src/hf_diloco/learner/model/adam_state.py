"""Finds the part of Adam's second moment that this rank stores for each parameter, without copying or communicating."""

import itertools
import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from hf_diloco.algorithm.optimizer_summary import Block
from hf_diloco.learner.model.regions import Region, slice_pairs
from hf_diloco.learner.model.stored import Stored, local_shard
from hf_diloco.learner.model.subclasses import is_wrapper

_SECOND_MOMENT = "exp_avg_sq"


class LocalMoment(NamedTuple):
    """The second moment of one parameter on this rank.

    Attributes:
        blocks: Views of its values.
        state: The optimizer's entry with the step count. Under ZeRO, several parameters share it.
        beta2: The decay of the moment.
    """

    blocks: list[Block]
    state: dict[str, Any]
    beta2: float | Tensor

    def clear(self) -> None:
        """Set all moments of :attr:`state` and its step count to zero."""
        for key in self.state.keys() & {"exp_avg", _SECOND_MOMENT, "max_exp_avg_sq"}:
            self.state[key].zero_()
        self.set_step(0)

    def set_step(self, num_steps: int) -> None:
        """Set the step count, which may be on the device."""
        if torch.is_tensor(self.state["step"]):
            self.state["step"].fill_(num_steps)
        else:
            self.state["step"] = num_steps


class AdamGroup(NamedTuple):
    """A parameter group that Adam trains. It is known by its position, because loading a state replaces the groups."""

    optimizer: Any
    position: int

    @property
    def options(self) -> dict[str, Any]:
        options: dict[str, Any] = self.optimizer.param_groups[self.position]
        return options

    @property
    def is_quantized(self) -> bool:
        """Whether a second moment is a wrapper, of which no views can be read or written."""
        states = filter(None, map(self.state_of, self.options["params"]))
        return any(is_wrapper(local_shard(state[_SECOND_MOMENT])) for state in states)

    def state_of(self, tensor: Tensor) -> dict[str, Any] | None:
        """Return the state of a tensor, which is created by its first gradient."""
        state: dict[str, Any] = self.optimizer.state.get(tensor, {})
        is_complete = "step" in state and _SECOND_MOMENT in state and state[_SECOND_MOMENT].shape == tensor.shape
        return state if is_complete else None


def group_states(optimizer: Any, holder: Any, group: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the entries that ``holder``, a part of ``optimizer``, has created for a parameter group."""
    tensors = group["params"]
    if positions := getattr(optimizer, "sub_group_to_group_id", None):  # ZeRO-3 empties the groups between steps.
        partitions = enumerate(optimizer.fp32_partitioned_groups_flat)
        tensors = [tensor for index, tensor in partitions if holder.param_groups[positions[index]] is group]
    return [state for state in map(getattr(holder, "state", {}).get, tensors) if state]


def second_moment_scales(state: dict[str, Any]) -> list[Tensor]:
    """Return the tensors of this rank to which a second moment is proportional, or none if they cannot be written."""
    scales = []
    for key in state.keys() & {_SECOND_MOMENT, "max_exp_avg_sq", "state2", "absmax2"}:  # two are from bitsandbytes
        shard = local_shard(state[key])
        values: Any = getattr(shard, "scale", None) if is_wrapper(shard) else shard  # torchao scales each block
        if values is not None and values.is_floating_point() and not getattr(values, "is_paged", False):
            scales.append(values)
    return scales if "step" in state else []


def local_moment(stored: Stored, group: AdamGroup) -> LocalMoment | None:
    """Return the moment of a parameter whose state is replicated or sharded as the parameter is."""
    if (state := group.state_of(stored.tensor)) is None:
        return None
    shard = local_shard(state[_SECOND_MOMENT])
    values = shard if shard.dim() else shard.view(1)
    blocks = list(_region_blocks(values, stored.held)) if values.numel() else []
    return LocalMoment(blocks, state, group.options["betas"][1])


def is_zero_state_in_memory(tensor: Any) -> bool:
    """Return whether ZeRO keeps all state in one optimizer, instead of on NVMe or split by partial offloading."""
    zero = getattr(tensor, "_z3_optimizer", None)
    return zero is None or not (zero.swap_optimizer or hasattr(zero, "backup_optimizer"))


def zero_moment(stored: Stored, optimizer: Any) -> LocalMoment | None:
    """Return the moment of a parameter from the flat partitions of ZeRO's inner ``optimizer``.

    DeepSpeed's public functions gather whole tensors or wait for the device, and do not reach the step count.
    """
    tensor = stored.tensor
    if (zero := getattr(tensor, "_z3_optimizer", None)) is not None:
        index, offset, padded_size = zero.grad_position[zero.get_param_id(tensor)]
        group = AdamGroup(optimizer, zero.sub_group_to_group_id[index])
        partition = zero.fp32_partitioned_groups_flat[index]
        first = padded_size * dist.get_rank(tensor.ds_process_group)
        size = min(padded_size, max(math.prod(stored.shape) - first, 0))
    elif (mapping := tensor._hp_mapping) is not None:
        group = AdamGroup(optimizer, mapping.param_group_index)
        partition = group.options["params"][0]
        offset = mapping.hp_fragment_address.start
        first, size = mapping.lp_fragment_address.start, mapping.lp_fragment_address.numel
    else:
        return None
    if (state := group.state_of(partition)) is None:
        return None
    values = state[_SECOND_MOMENT][offset : offset + size]
    return LocalMoment(list(flat_blocks(values, first, stored.shape or (1,))), state, group.options["betas"][1])


def _region_blocks(values: Tensor, region: Region) -> Iterator[Block]:
    for pairs in itertools.product(*map(slice_pairs, (region.rows, *region.columns))):
        yield Block(values[tuple(local for _, local in pairs)], tuple(whole.start for whole, _ in pairs))


def flat_blocks(values: Tensor, first: int, shape: tuple[int, ...]) -> Iterator[Block]:
    """Divide the values from index ``first`` of a flattened tensor into whole rows and partial rows."""
    row_shape = shape[1:]
    row_size = math.prod(row_shape)
    while len(values):
        row, within_row = divmod(first, row_size)
        if within_row or len(values) < row_size:
            size = min(row_size - within_row, len(values))
            for part in flat_blocks(values[:size], within_row, row_shape):
                yield Block(part.values.unsqueeze(0), (row, *part.starts))
        else:
            size = len(values) - len(values) % row_size
            yield Block(values[:size].view(-1, *row_shape), (row, *(0 for _ in row_shape)))
        values, first = values[size:], first + size
