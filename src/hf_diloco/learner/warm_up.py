"""Warm up the learning rate when a learner joins mid-run without optimizer state.

The logs and the status show the rate without this warm-up.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Container, Sequence
from types import MethodType
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from hf_diloco._deprecated import moved_attributes
from hf_diloco.learner.uncompiled import uncompiled

logger = logging.getLogger(__name__)

MOST_STEPS = 20  # the loss spike without a warm-up lasts about ten steps

_END = "_hf_diloco_end_warm_up"  # attribute of the optimizer, so that a later warm-up can end this one
# This attribute of the optimizer has the positions of the groups that its warm-up leaves alone.
_EXEMPT = "_hf_diloco_exempt_from_warm_up"
_SCHEDULED_RATES = "_hf_diloco_scheduled_rates"  # attribute of the optimizer during a step with changed rates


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


def warm_up(optimizer: Optimizer) -> int:
    """Linearly warm up the learning rate over the next few optimizer steps, and return the number of steps.

    The rate is only scaled inside ``optimizer.step``, so schedulers and loggers still see the scheduled value. The
    warm-up continues even if the learner is closed. Calling this function again restarts it.
    """
    if any(group.get("relative_step") for group in optimizer.param_groups):
        logger.warning(
            "%s computes its learning rate from its own steps, so its schedule starts again without its state. Give it "
            "an explicit lr and a scheduler (relative_step=False), or resume from a checkpoint.",
            type(optimizer).__name__,
        )
    num_steps = warm_up_steps(optimizer)
    num_done = 0
    setattr(optimizer, _EXEMPT, ())

    def before() -> None:
        change_rates(optimizer, lambda rate: rate * (num_done + 1) / num_steps, exempt=getattr(optimizer, _EXEMPT))

    def after() -> None:
        nonlocal num_done
        restore_rates(optimizer)
        num_done += 1
        if num_done >= num_steps:
            end()

    getattr(optimizer, _END, lambda: None)()
    end = around_steps(optimizer, before=before, after=after)
    setattr(optimizer, _END, end)
    return num_steps


def exempt_from_warm_up(optimizer: Any, groups: Sequence[dict[str, Any]]) -> None:
    """End the current warm-up for those of ``groups`` that belong to the optimizer."""
    ids = set(map(id, groups))
    setattr(optimizer, _EXEMPT, {position for position, one in enumerate(optimizer.param_groups) if id(one) in ids})


def change_rates(optimizer: Any, change: Callable[[Any], Any], *, exempt: Container[int] = ()) -> None:
    """Change the learning rates for one step. Several hooks may do so before the first calls :func:`restore_rates`."""
    vars(optimizer).setdefault(_SCHEDULED_RATES, [group["lr"] for group in optimizer.param_groups])
    for position, group in enumerate(optimizer.param_groups):
        # Adafactor has no rate if it computes its own.
        if group["lr"] is not None and position not in exempt:
            group["lr"] = change(group["lr"])


def scheduled_rates(optimizer: Any) -> list[Any]:
    """Return the rates that the script has set, without the changes for the current step."""
    return vars(optimizer).get(_SCHEDULED_RATES) or [group.get("lr") for group in optimizer.param_groups]


def restore_rates(optimizer: Any) -> None:
    """Undo all calls of :func:`change_rates`."""
    for group, rate in zip(optimizer.param_groups, vars(optimizer).pop(_SCHEDULED_RATES, ()), strict=False):
        group["lr"] = rate


def around_steps(
    optimizer: Any, *, before: Callable[[], None] = lambda: None, after: Callable[[], None], is_innermost: bool = False
) -> Callable[[], None]:
    """Register callbacks that run before and after every optimizer step, and return a function that removes them.

    The callbacks also run for skipped steps. If an optimizer does not support hooks, its ``step`` is wrapped instead.
    That applies to DeepSpeed ZeRO, and to subclasses that delegate to other optimizers without calling the constructor.
    With ``is_innermost``, no other hook runs between the callbacks, so they skip the first step of a new pre hook.
    """
    calls: list[Callable[[], None]] = [before, after]
    next_index = 0

    @uncompiled
    def call(index: int) -> None:
        nonlocal next_index
        if calls and index == next_index:  # PyTorch runs the hooks again when a subclass calls `super().step()`
            next_index = 1 - index
            calls[index]()

    if not _supports_hooks(optimizer):
        step = optimizer.step

        @functools.wraps(step)  # a scheduler looks for its mark on the method
        def watched(_: Any, *args: Any, **kwargs: Any) -> Any:
            call(0)
            result = step(*args, **kwargs)
            call(1)
            return result

        optimizer.step = MethodType(watched, optimizer)
    elif is_innermost:
        _register_innermost(optimizer, lambda: call(0), lambda: call(1), is_active=lambda: bool(calls))
    else:
        optimizer.register_step_pre_hook(lambda *_: call(0))
        optimizer.register_step_post_hook(lambda *_: call(1))
    # Leave the hooks and wrapper installed: torch may be iterating over the hooks, or `step` may be wrapped again.
    return calls.clear


def _register_innermost(
    optimizer: Any, before: Callable[[], None], after: Callable[[], None], *, is_active: Callable[[], bool]
) -> None:
    """Register the last pre hook and the first post hook. PyTorch has no argument for the order of these hooks."""

    def run_if_last(*_: Any) -> None:
        if next(reversed(pre_hooks)) == pre_hook.id:
            before()

    def run_and_reorder(*_: Any) -> None:
        after()
        if is_active():  # The hook of a closed learner must not displace that of the next one.
            pre_hooks.move_to_end(pre_hook.id)

    pre_hook = optimizer.register_step_pre_hook(run_if_last)
    pre_hooks = pre_hook.hooks_dict_ref()
    post_hook = optimizer.register_step_post_hook(run_and_reorder)
    post_hook.hooks_dict_ref().move_to_end(post_hook.id, last=False)


def _supports_hooks(optimizer: Any) -> bool:
    try:
        optimizer.register_step_pre_hook(lambda *_: None).remove()
    except AttributeError:
        return False
    return isinstance(optimizer, Optimizer)


if not TYPE_CHECKING:
    __getattr__ = moved_attributes(__name__)
