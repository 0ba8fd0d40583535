"""Warm up the learning rate when a learner joins mid-run without optimizer state.

The logs and the status show the rate without this warm-up.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from hf_diloco.learner.optimizer.step_hooks import around_steps, change_rates, restore_rates

MOST_STEPS = 20  # the loss spike without a warm-up lasts about ten steps

_END = "_hf_diloco_end_warm_up"  # attribute of the optimizer, so that a later warm-up can end this one
# This attribute of the optimizer has the positions of the groups that its warm-up leaves alone.
_EXEMPT = "_hf_diloco_exempt_from_warm_up"


def has_optimizer_state(optimizer: Any) -> bool:
    """Return whether the optimizer has accumulated state on this rank, ignoring scalars and all-zero tensors."""
    for entry in getattr(optimizer, "state", {}).values():
        for value in entry.values():
            part = value.to_local() if isinstance(value, DTensor) else value
            if not torch.is_tensor(part) or part.dim() == 0:
                continue
            if type(part) is not Tensor or bool(part.any()):  # quantized state cannot be inspected
                return True
    return False


def warm_up_steps(optimizer: Optimizer) -> int:
    """Return ``min(1 / (1 - beta2), 20)``, roughly the number of steps until Adam's second moments stabilize."""
    betas = [group["betas"][1] for group in optimizer.param_groups if "betas" in group]
    return min([MOST_STEPS, *(round(1 / (1 - min(float(beta), 0.9999))) for beta in betas)])


def warm_up(optimizer: Optimizer, global_step: int = 0) -> int:
    """Linearly warm up the learning rate over the next few optimizer steps, and return the number of steps.

    The rate is only scaled inside ``optimizer.step``, so schedulers and loggers still see the scheduled value. The
    warm-up continues even if the learner is closed. Calling this function again restarts it.

    An optimizer that computes its rate from its own count then continues as if it had also taken the run's
    ``global_step`` earlier steps.
    """
    num_steps = warm_up_steps(optimizer)
    num_done = 0
    setattr(optimizer, _EXEMPT, ())

    def before() -> None:
        change_rates(optimizer, lambda rate: rate * (num_done + 1) / num_steps, exempt=getattr(optimizer, _EXEMPT))

    def after() -> None:
        nonlocal num_done
        num_done += 1
        if num_done >= num_steps:
            end()
            _advance_own_schedule(optimizer, global_step + num_steps)

    getattr(optimizer, _END, lambda: None)()
    end = around_steps(optimizer, before=before, undo=lambda: restore_rates(optimizer), after=after)
    setattr(optimizer, _END, end)
    return num_steps


def _advance_own_schedule(optimizer: Optimizer, step: int) -> None:
    """Set Adafactor's count. A high count also slows its second moments, so they must have settled by now."""
    for group in optimizer.param_groups:
        if not group.get("relative_step"):
            continue
        for parameter in group["params"]:
            state = getattr(optimizer, "state", {}).get(parameter, {})
            if isinstance(state.get("step"), int):
                state["step"] = step


def exempt_from_warm_up(optimizer: Any, groups: Sequence[dict[str, Any]]) -> None:
    """End the current warm-up for those of ``groups`` that belong to the optimizer."""
    ids = set(map(id, groups))
    setattr(optimizer, _EXEMPT, {position for position, one in enumerate(optimizer.param_groups) if id(one) in ids})
