"""Scale a learner's weight decay, so that the run is regularized as it would be under data-parallel training.

AdamW divides the gradient by its root mean square, which is mostly noise. On 1/M of the combined batch that noise is
√M times larger, so the gradient pulls √M times less against the same decay. No outer step can restore the balance,
because it lengthens both alike.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hf_diloco.learner.warm_up import around_steps


def scale_weight_decay(optimizer: Any, factor: float | Callable[[], float]) -> Callable[[], None]:
    """Multiply the decoupled weight decay of an Adam-like optimizer, and return a function that ends the scaling.

    The decay is only scaled inside ``optimizer.step``, so checkpoints and loggers still see the script's value.
    A ``factor`` that is a function is called at each step.
    """
    scaled: list[tuple[dict[str, Any], float]] = []

    def restore() -> None:
        while scaled:
            group, decay = scaled.pop()
            group["weight_decay"] = decay

    def scale() -> None:
        restore()  # the previous step may have raised an exception
        for group in filter(_has_decoupled_decay, optimizer.param_groups):
            scaled.append((group, group["weight_decay"]))
            group["weight_decay"] = group["weight_decay"] * (factor() if callable(factor) else factor)

    if factor == 1 or not is_decay_scalable(optimizer):
        return restore
    remove_hooks = around_steps(optimizer, before=scale, after=restore)

    def end() -> None:
        remove_hooks()
        restore()

    return end


def is_decay_scalable(optimizer: Any) -> bool:
    """Return whether :func:`scale_weight_decay` has an effect on an optimizer."""
    return any(map(_has_decoupled_decay, getattr(optimizer, "param_groups", ())))


def _has_decoupled_decay(group: dict[str, Any]) -> bool:
    # SGD does not normalize the gradient, and an L2 penalty is normalized with it.
    return bool(group.get("weight_decay") and "betas" in group and group.get("decoupled_weight_decay", True))
