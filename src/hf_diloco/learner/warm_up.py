"""Warm up the learning rate when a learner joins mid-run without optimizer state."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

MOST_STEPS = 20  # the loss spike without a warm-up lasts about ten steps (benchmarks/rejoin.py)

_END = "_hf_diloco_end_warm_up"  # attribute of the optimizer, so that a later warm-up can end this one


def has_learned(optimizer: Any) -> bool:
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
    """Return the number of warm-up steps, ``min(1 / (1 - beta2), 20)``, during which second moments are still noisy."""
    betas = [group["betas"][1] for group in optimizer.param_groups if "betas" in group]
    return min([MOST_STEPS, *(round(1 / (1 - min(float(beta), 0.9999))) for beta in betas)])


def warm_up(optimizer: Optimizer) -> int:
    """Multiply the learning rate of the next n steps by 1/n, 2/n, ..., and return n.

    The factor applies only inside ``optimizer.step``, so schedulers and loggers see the scheduled rate. The warm-up
    continues after the learner is closed. Calling this again restarts it.
    """
    num_steps = warm_up_steps(optimizer)
    num_done = 0
    rates: list[Any] = []

    def before() -> None:
        rates[:] = [group["lr"] for group in optimizer.param_groups]
        for group in optimizer.param_groups:
            group["lr"] = group["lr"] * (num_done + 1) / num_steps

    def after() -> None:
        nonlocal num_done
        for group, rate in zip(optimizer.param_groups, rates, strict=True):
            group["lr"] = rate
        num_done += 1
        if num_done >= num_steps:
            end()

    getattr(optimizer, _END, lambda: None)()
    end = around_steps(optimizer, before=before, after=after)
    setattr(optimizer, _END, end)
    return num_steps


def around_steps(
    optimizer: Any, *, before: Callable[[], None] = lambda: None, after: Callable[[], None]
) -> Callable[[], None]:
    """Call ``before`` and ``after`` around each step, including skipped ones, until the returned function is called.

    DeepSpeed's ZeRO optimizers have no hooks and may step their inner optimizer repeatedly, so ``step`` is wrapped.
    """
    calls: list[Callable[[], None]] = [before, after]

    def call(index: int) -> None:
        if calls:
            calls[index]()

    if isinstance(optimizer, Optimizer):
        optimizer.register_step_pre_hook(lambda *_: call(0))
        optimizer.register_step_post_hook(lambda *_: call(1))
    else:
        step = optimizer.step

        def watched(*args: Any, **kwargs: Any) -> Any:
            call(0)
            result = step(*args, **kwargs)
            call(1)
            return result

        optimizer.step = watched
    # Leave the hooks and wrapper installed: torch may be iterating over the hooks, or `step` may be wrapped again.
    return calls.clear
