"""A short warm-up of the inner learning rate, for an optimizer that begins in the middle of a run without state."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

MOST_STEPS = 20  # what no warm-up costs is over after about ten (benchmarks/rejoin.py)

_END = "_hf_diloco_end_warm_up"  # attribute of an optimizer, so that who comes next finds it


def has_learned(optimizer: Any) -> bool:
    """Whether this rank's part of the optimizer has state of its own, of whatever kind the optimizer is.

    State of zeros is none, nor are counters alone: some optimizers have them before their first step.
    """
    for entry in getattr(optimizer, "state", {}).values():
        for value in entry.values():
            part = value.to_local() if isinstance(value, DTensor) else value
            if not torch.is_tensor(part) or part.dim() == 0:
                continue
            if type(part) is not Tensor or bool(part.any()):  # what is quantized cannot be looked at
                return True
    return False


def warm_up_steps(optimizer: Optimizer) -> int:
    """How many steps: as many as the second moments average over, 1 / (1 - beta2), but not more than 20.

    Until then the estimate of the gradients' size is a guess from few samples, and steps come out too large.
    """
    betas = [group["betas"][1] for group in optimizer.param_groups if "betas" in group]
    return min([MOST_STEPS, *(round(1 / (1 - min(float(beta), 0.9999))) for beta in betas)])


def warm_up(optimizer: Optimizer) -> int:
    """Multiply the learning rate of the next n steps by 1/n, 2/n, ..., whatever the schedule sets it to; returns n.

    Only while the step is made: what schedulers and loggers see is the schedule's own rate. It goes on if the learner
    that began it ends and another one takes the optimizer. A second one replaces it.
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
    """Call ``before`` and ``after`` around each step, until what is returned is called, in a step or between two.

    They are also called for a step that is then skipped inside, because gradients overflowed. DeepSpeed's ZeRO
    optimizers are none of torch's and have no hooks, and one step of theirs may be several of the optimizer within:
    there the method is wrapped.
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
    # Hooks and wrapper stay: torch may be on its way through its hooks, and another wrapper may be around this one.
    return calls.clear
