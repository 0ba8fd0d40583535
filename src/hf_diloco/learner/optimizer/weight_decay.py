"""Scale a learner's weight decay, so that the run is regularized as it would be under data-parallel training.

AdamW divides the gradient by its root mean square, which is mostly noise. On 1/M of the combined batch that noise is
√M times larger, so the gradient pulls √M times less against the same decay. No outer step can restore the balance,
because it lengthens both alike. The same holds for Muon, which normalizes the singular values of the gradient.
"""

import math
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from hf_diloco.learner.model.zero import steps_during_backward
from hf_diloco.learner.optimizer.joint import JointOptimizer, members_of
from hf_diloco.learner.optimizer.step_hooks import around_steps


def scale_weight_decay(optimizer: Any, factor: float | Callable[[], float]) -> Callable[[], None]:
    """Multiply the decoupled weight decay of an Adam or Muon optimizer, and return a function that ends the scaling.

    The decay is only scaled inside ``optimizer.step``, so checkpoints and loggers still see the script's value.
    A ``factor`` that is a function is called at each step.
    """
    scaled: list[tuple[dict[str, Any], float]] = []

    def restore() -> None:
        while scaled:
            group, decay = scaled.pop()
            group[_decay_key(group)] = decay

    def scale() -> None:
        for group in _decoupled_groups(optimizer):
            key = _decay_key(group)
            scaled.append((group, group[key]))
            group[key] = group[key] * (factor() if callable(factor) else factor)

    if factor == 1 or not _decoupled_groups(optimizer):
        return restore
    return around_steps(optimizer, before=scale, undo=restore)


def is_decay_scalable(optimizer: Any) -> bool:
    """Return whether :func:`scale_weight_decay` has an effect on an optimizer."""
    return any(map(_decoupled_groups, members_of(optimizer)))


def normalizes_gradients(optimizer: Any) -> bool:
    """Return whether an optimizer is like Adam or Muon, whose steps do not depend on the scale of the gradients."""
    if isinstance(optimizer, JointOptimizer):
        return all(map(normalizes_gradients, optimizer.members))
    groups = getattr(optimizer, "param_groups", ())
    return _is_muon(optimizer) or (bool(groups) and all("betas" in group or is_muon_group(group) for group in groups))


def can_correct_zero_clipping(optimizer: Any) -> bool:
    """Return whether DeepSpeed clips, and passes all its gradients to optimizers like Adam."""
    if not 0 < getattr(optimizer, "clip_grad", 0) < math.inf or steps_during_backward(optimizer):
        return False
    inner = unwrap_optimizer(optimizer)
    # DeepSpeed clips Muon's orthogonalized updates instead of its gradients. Their norm does not depend on the batch.
    return inner is not optimizer and normalizes_gradients(inner) and not uses_muon(inner)


def uses_muon(optimizer: Any) -> bool:
    """Return whether an optimizer is Muon, or combines it with another."""
    return any(map(_is_muon, members_of(optimizer))) or any(map(is_muon_group, getattr(optimizer, "param_groups", ())))


def unwrap_optimizer(optimizer: Any) -> Any:
    """Return the optimizer inside the wrappers of Accelerate and ZeRO."""
    while getattr(optimizer, "optimizer", None) is not None:
        optimizer = optimizer.optimizer
    return optimizer


def parts_of(optimizer: Any) -> list[Any]:
    """Return the optimizers that hold the state. One that combines Muon with Adam may delegate to several."""
    inner = unwrap_optimizer(optimizer)
    if not uses_muon(optimizer):
        return [inner]
    parts = []
    for value in vars(inner).values():
        members = list(value.values()) if isinstance(value, dict) else value
        candidates = members if isinstance(members, list | tuple) else [members]
        parts += [one for one in candidates if isinstance(one, Optimizer)]
    shared_state = getattr(inner, "state", None)
    return [part for part in parts if getattr(part, "state", None) is not shared_state] or [inner]


def _is_muon(optimizer: Any) -> bool:
    # Its implementations share no base class or option.
    return "muon" in type(unwrap_optimizer(optimizer)).__name__.lower()


def is_muon_group(group: dict[str, Any]) -> bool:
    """Recognize the groups of Muon in an optimizer that combines it with another."""
    return bool(group.get("use_muon", "ns_coefficients" in group))


def _decoupled_groups(optimizer: Any) -> list[dict[str, Any]]:
    """Return the groups to scale. SGD does not normalize the gradient, and an L2 penalty is normalized with it."""
    is_muon = _is_muon(optimizer)
    # DeepSpeed keeps this option outside the groups.
    is_adamw = getattr(unwrap_optimizer(optimizer), "adam_w_mode", True)

    def is_decoupled(group: dict[str, Any]) -> bool:
        return bool(is_muon_group(group) or (is_adamw if "betas" in group else is_muon))

    return list(filter(is_decoupled, _decaying_groups(optimizer)))


def _decaying_groups(optimizer: Any) -> list[dict[str, Any]]:
    groups = getattr(optimizer, "param_groups", ())
    return [group for group in groups if group.get(_decay_key(group)) and group.get("decoupled_weight_decay", True)]


def _decay_key(group: dict[str, Any]) -> str:
    return "weight_decay" if "weight_decay" in group else "wd"  # as in the Muon of Moonlight
