"""Access the partitioned weights and fp32 master weights of a DeepSpeed ZeRO model."""

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from hf_diloco.errors import UnsupportedError
from hf_diloco.learner.model.gathering import Gathering
from hf_diloco.learner.model.regions import Region
from hf_diloco.learner.model.stored import LOW_PRECISION, Rows, Stored, rows_of


def is_zero(tensor: Tensor) -> bool:
    """Return whether DeepSpeed partitions the tensor (stage 3) or its master weights (stages 1 and 2)."""
    return hasattr(tensor, "ds_id") or hasattr(tensor, "_hp_mapping")


def has_rate_outside_step(optimizer: object) -> bool:
    """Return whether ZeRO updates some weights with a rate that it has read before ``optimizer.step``."""
    return backup_optimizer(optimizer) is not None or steps_during_backward(optimizer)


def backup_optimizer(optimizer: object) -> Any:
    """Return the optimizer of the partitions that a partial offload leaves on the device. It has a copy of the rate."""
    return getattr(optimizer, "backup_optimizer", None)


def steps_during_backward(optimizer: object) -> bool:
    """Return whether ZeRO uses SuperOffload or ZenFlow, which update weights before the gradient's norm is known."""
    return any(getattr(optimizer, name, None) for name in ("superoffload_cpu_optimizer", "zenflow"))


class ZeroTensor(Stored):
    """A parameter of a DeepSpeed engine with ZeRO stage 1, 2 or 3.

    The fp32 master weights are gathered on every rank through DeepSpeed's public API. Updates are written to the model
    weights for the next forward pass, and to the master weights so that the next optimizer step does not revert them.

    Raises:
        UnsupportedError: The parameter belongs to a DeepSpeed-MoE expert, or the engine has not been initialized.
    """

    def __init__(self, name: str, tensor: Any, gathering: Gathering) -> None:
        self.tensor = tensor
        self._is_stage_3 = hasattr(tensor, "ds_id")
        self.shape = tuple(tensor.ds_shape if self._is_stage_3 else tensor.shape)
        self.held = Region.whole(self.shape)
        self.shipped = {0: self.held}
        self._is_read_here = gathering.rank == 0
        if getattr(tensor, "allreduce", True) is False:
            raise UnsupportedError(
                f"{name!r} is an expert of DeepSpeed-MoE, which is not the same on all ranks; train it without expert "
                "parallelism (ep_size=1), or use from_pretrained(distributed_config=DistributedConfig(ep_size=...))."
            )
        if self._is_stage_3 and tensor.requires_grad and not hasattr(tensor, "_z3_optimizer"):
            raise UnsupportedError(
                f"{name!r} is partitioned by DeepSpeed but has no engine yet. Pass the model returned by "
                "deepspeed.initialize or accelerator.prepare."
            )

    @property
    def keeps_small_updates(self) -> bool:
        return True

    def rows(self, rows: Rows) -> Tensor:
        return rows_of(self._master(), rows)

    @contextmanager
    def changing(self, rows: Rows) -> Iterator[Tensor]:
        """Yield rows of the master weights to modify, then write the result to both the master and model weights."""
        master = self._master()
        yield rows_of(master, rows)
        if self._is_stage_3:
            self._set_stage_3(master)
        else:
            from deepspeed.utils import safe_set_full_fp32_param

            safe_set_full_fp32_param(self.tensor, master)
            self.tensor.copy_(master)

    def equals(self, rows: Rows, values: Tensor) -> bool:
        """Compare ``values`` with the weights (stages 1 and 2) or the local master weight partition (stage 3)."""
        if not self._is_stage_3:
            live = rows_of(self.tensor.detach(), rows)
            return torch.equal(live, values.to(live.device).to(live.dtype))
        from deepspeed import comm
        from deepspeed.utils import safe_get_local_fp32_param

        local = safe_get_local_fp32_param(self.tensor).reshape(-1)
        first_here = local.numel() * comm.get_rank(self.tensor.ds_process_group)  # in the flattened tensor
        first = rows.first * math.prod(self.shape[1:])
        here = Rows(first_here, first_here + local.numel()).overlap(first, first + values.numel())
        wanted = values.reshape(-1)[here.first - first : here.last - first] if here.num_rows else values.new_empty(0)
        return torch.equal(local[here.first - first_here :][: here.num_rows], wanted.to(local.device))

    def load(self, whole: Tensor) -> None:
        from deepspeed.runtime.zero import GatheredParameters

        with GatheredParameters([self.tensor], modifier_rank=0):
            self.tensor.copy_(whole)

    def held_values(self) -> Tensor:
        from deepspeed.runtime.zero import GatheredParameters

        with GatheredParameters([self.tensor]):
            return torch.clone(self.tensor.detach())

    def whole(self) -> Tensor | None:
        from deepspeed.runtime.zero import GatheredParameters

        with GatheredParameters([self.tensor]):
            return self.tensor.detach().to("cpu", copy=True).contiguous() if self._is_read_here else None

    def _master(self) -> Tensor:
        from deepspeed.utils import safe_get_full_fp32_param

        master: Tensor = safe_get_full_fp32_param(self.tensor)
        return master.float()

    def _set_stage_3(self, master: Tensor) -> None:
        from deepspeed import comm
        from deepspeed.runtime.zero import GatheredParameters
        from deepspeed.utils import safe_get_local_fp32_param, safe_set_local_fp32_param

        # safe_set_full_fp32_param fails on uneven partitions.
        size = safe_get_local_fp32_param(self.tensor).numel()  # equal on all ranks because of padding
        group = self.tensor.ds_process_group
        padded = nn.functional.pad(master.reshape(-1), (0, size * comm.get_world_size(group) - master.numel()))
        safe_set_local_fp32_param(self.tensor, padded.narrow(0, size * comm.get_rank(group), size))
        with GatheredParameters([self.tensor], modifier_rank=0):
            if comm.get_rank(group) == 0:
                self.tensor.copy_(master)


def check_engine(engine: Any) -> None:
    """Raise ``UnsupportedError`` if the engine uses pipeline parallelism, or mixed precision without ZeRO."""
    if type(engine).__name__ == "PipelineEngine":
        raise UnsupportedError("DeepSpeed's pipeline parallelism is not supported; use ZeRO, or FSDP2.")
    check_masters(engine.module.parameters(), engine)


def check_masters(weights: Iterable[Tensor], keeper: object) -> None:
    """Raise ``UnsupportedError`` if DeepSpeed uses bf16 or fp16 without ZeRO (inaccessible master weights)."""
    if not type(keeper).__module__.startswith("deepspeed."):
        return
    if any(weight.requires_grad and weight.dtype in LOW_PRECISION and not is_zero(weight) for weight in weights):
        raise UnsupportedError(
            "DeepSpeed does not expose its fp32 master weights without ZeRO. Set zero_optimization.stage to 1, 2 or "
            "3 in the DeepSpeed config."
        )
