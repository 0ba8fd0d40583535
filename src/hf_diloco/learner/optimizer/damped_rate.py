"""Lowers the learning rate of a damped step, and finds out whether that reaches all weights."""

from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hf_diloco.learner.model.zero import has_rate_outside_step, is_zero
from hf_diloco.learner.optimizer.step_hooks import has_changed_rates
from hf_diloco.protocol.damping_obstacle import DampingObstacle

_MAX_MISSED_STEPS = 3  # in a row. Any new pre hook makes the learner miss one.


def obstacle_of(optimizer: Any, weights: Iterable[Tensor]) -> DampingObstacle | None:
    """Return why a lower rate during ``optimizer.step`` would not reach all ``weights``, if there is a reason."""
    if not hasattr(optimizer, "param_groups"):
        return DampingObstacle.OPTIMIZER
    if has_rate_outside_step(optimizer):
        return DampingObstacle.OFFLOAD
    # The sizes are compared, because an optimizer may hold master copies instead of the weights.
    held = {id(tensor): tensor for group in optimizer.param_groups for tensor in group["params"]}
    missing = [weight for weight in weights if held.pop(id(weight), None) is None and not is_zero(weight)]
    copies = [tensor for tensor in held.values() if tensor.requires_grad]
    is_partial = sum(weight.numel() for weight in missing) > sum(copy.numel() for copy in copies)
    return DampingObstacle.OTHER_WEIGHTS if is_partial else None


class _GroupRate(NamedTuple):
    """The learning rate of a parameter group during a step. Each rate is a float or a tensor."""

    group: dict[str, Any]
    undamped: Any  # with the other factors of this step
    damped: Any


class DampedRate:
    """Multiplies the rate inside the script's own step hooks, where a script that reuses its rate cannot see it.

    It also watches undamped steps, so that most obstacles are known before the run begins to damp.

    Attributes:
        applied_factor: The factor that the latest step is known to have used.
    """

    def __init__(self, optimizer: Any) -> None:
        self.applied_factor = 1.0
        self._optimizer = optimizer
        self._rates: list[_GroupRate] = []  # during a step
        self._has_lowered = False  # in the current step
        self._has_other_factors = False  # likewise
        self._num_missed_steps = 0
        self._is_replaced = False

    @property
    def obstacle(self) -> DampingObstacle | None:
        """Why the steps so far show that the optimizer does not follow the factor, if they do."""
        if self._is_replaced:
            return DampingObstacle.RATE_SET_IN_STEP
        return DampingObstacle.NEW_HOOKS if self._num_missed_steps == _MAX_MISSED_STEPS else None

    def lower(self, factor: float) -> None:
        """Multiply the rate of each group for one step."""
        self.applied_factor = factor
        self._has_lowered = True
        self._has_other_factors = has_changed_rates(self._optimizer)
        for group in self._optimizer.param_groups:
            if (undamped := group.get("lr")) is not None:
                if factor != 1:
                    group["lr"] = undamped * factor
                self._rates.append(_GroupRate(group, undamped, group["lr"]))

    def restore(self) -> None:
        """Undo :meth:`lower`, and record whether the optimizer has kept the rate."""
        rates, self._rates = self._rates, []
        if self._has_other_factors and not has_changed_rates(self._optimizer):
            return  # The warm-up of an earlier learner runs inside this wrapper, and has restored the script's rates.
        factor = self.applied_factor
        for group, undamped, damped in rates:
            if _is_same(group["lr"], damped):
                group["lr"] = undamped
                continue
            self._is_replaced = True
            self.applied_factor = 1.0
            # If the optimizer has derived its rate from the damped one, the factor must not accumulate.
            if factor != 1 and not _is_same(group["lr"], undamped):
                group["lr"] = group["lr"] / factor

    def end_step(self) -> None:
        """Record that a step is complete, whether or not :meth:`lower` was called for it."""
        if self._has_lowered:
            self._num_missed_steps = 0
        else:
            self.applied_factor = 1.0
            self._num_missed_steps = min(self._num_missed_steps + 1, _MAX_MISSED_STEPS)
        self._has_lowered = False


def _is_same(rate: Any, other: Any) -> bool:
    """Compare two rates without waiting for a device."""
    return rate is other if torch.is_tensor(rate) or torch.is_tensor(other) else bool(rate == other)
