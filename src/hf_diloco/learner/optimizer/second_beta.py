"""Raises Adam's second beta during a step. See algorithm/batch_scaling.py.

After t steps, Adam divides its second moment by 1 - β₂^t, which is right only if β₂ has never changed. Between steps,
the moment therefore always has the scale that the script's β₂ implies, on which checkpoints and summaries rely. During
a step with a raised value β, it is multiplied by

    (1 - β^t) / (1 - β₂^t)
"""

import math
from collections import defaultdict
from typing import Any, NamedTuple

import torch

from hf_diloco.algorithm.batch_scaling import MAX_RAISED_BETA, raised_beta
from hf_diloco.learner.model.adam_state import group_states, second_moment_scales
from hf_diloco.learner.optimizer.momentum import is_scalable
from hf_diloco.learner.optimizer.weight_decay import parts_of

_NEGLIGIBLE_BIAS = 1e-3  # The rescaling ends once β^t is below this.

# This attribute of the optimizer counts the steps on the host, because Adam may keep its own count on the device.
_NUM_STEPS = "_hf_diloco_num_rescaled_steps"


def num_rescaled_steps(raised: float) -> int:
    """Return for how many steps the bias correction of a raised β₂ matters."""
    return math.ceil(math.log(_NEGLIGIBLE_BIAS, raised)) if raised > 0 else 0


def restart_rescaling(optimizer: Any) -> None:
    """Record that the state of an optimizer may be empty, so that its bias correction begins again."""
    setattr(optimizer, _NUM_STEPS, 0)


def resume_rescaling(optimizer: Any) -> None:
    """Continue the bias correction where the state of an optimizer has left it. This may wait for the device."""
    groups = optimizer.param_groups if is_scalable(optimizer) else ()
    states = [state for group in filter(_has_low_beta, groups) for state in _states(optimizer, group)]
    if states:
        setattr(optimizer, _NUM_STEPS, min(int(state.get("step", 0)) for state in states))


def _has_low_beta(group: dict[str, Any]) -> bool:
    betas = group.get("betas")
    # A tensor is left alone, because reading it might wait for the device.
    return bool(betas and isinstance(betas[1], float) and betas[1] < MAX_RAISED_BETA)


def _states(optimizer: Any, group: dict[str, Any]) -> list[dict[str, Any]]:
    return [state for part in parts_of(optimizer) for state in group_states(optimizer, part, group)]


class _Change(NamedTuple):
    group: dict[str, Any]
    original: float
    raised: float
    is_rescaled: bool


class RaisedBeta:
    """Raises Adam's second beta for one step, and keeps any change that the optimizer itself makes to the betas.

    A group whose state cannot be rescaled, for example because it is paged, waits for the bias correction to end.
    """

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._is_scalable = is_scalable(optimizer)
        self._changes: list[_Change] = []

    def apply(self, memory_factor: float) -> None:
        """Make the second moment of each parameter group span ``memory_factor`` times as many steps."""
        num_steps = vars(self._optimizer).get(_NUM_STEPS, 0)
        setattr(self._optimizer, _NUM_STEPS, num_steps + 1)
        if memory_factor == 1 or not self._is_scalable:
            return
        for group in filter(_has_low_beta, self._optimizer.param_groups):
            beta = group["betas"][1]
            raised = raised_beta(beta, memory_factor)
            is_rescaled = num_steps < num_rescaled_steps(raised)
            if not is_rescaled or self._can_rescale(group):
                change = _Change(group, beta, raised, is_rescaled)
                self._rescale(change, torch._foreach_mul_)
                self._changes.append(change)
                _set_second_beta(group, change.raised)

    def restore(self) -> None:
        """Undo :meth:`apply`. Safe to call more than once."""
        while self._changes:
            change = self._changes.pop()
            if change.group["betas"][1] is change.raised:
                _set_second_beta(change.group, change.original)
            # Unlike a product with the inverse, a division cancels the rounding of the factor to a 16-bit type.
            self._rescale(change, torch._foreach_div_)

    def _can_rescale(self, group: dict[str, Any]) -> bool:
        # The first step creates the state, and its result does not depend on the beta.
        states = _states(self._optimizer, group)
        is_on_disk = getattr(self._optimizer, "swap_optimizer", False)
        return bool(states) and all(map(second_moment_scales, states)) and not is_on_disk

    @torch.no_grad()
    def _rescale(self, change: _Change, operation: Any) -> None:
        by_device = defaultdict(list)
        for state in _states(self._optimizer, change.group) if change.is_rescaled else ():
            for scale in second_moment_scales(state):
                step = torch.as_tensor(state["step"])
                by_device[step.device].append((scale, step.reshape(())))
        for pairs in by_device.values():
            scales, steps = zip(*pairs, strict=True)
            counts = torch.stack(steps).clamp(min=1)  # The moment is zero before the first step.
            operation(scales, ((1 - change.raised**counts) / (1 - change.original**counts)).unbind())


def _set_second_beta(group: dict[str, Any], value: float) -> None:
    first, _, *others = betas = group["betas"]
    changed = [first, value, *others]
    group["betas"] = changed if isinstance(betas, list) else tuple(changed)
