"""Applies the run's schedule to the steps of the inner optimizer."""

from __future__ import annotations

import math
import warnings
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch

from hf_diloco.errors import DiLoCoWarning
from hf_diloco.learner.momentum import MomentumScaling
from hf_diloco.learner.script_rate import ScriptRate
from hf_diloco.learner.warm_up import around_steps, change_rates, restore_rates, scheduled_rates
from hf_diloco.learner.weight_decay import scale_weight_decay, unwrap_optimizer
from hf_diloco.protocol.schedule import Schedule


class _DampedRate(NamedTuple):
    """The learning rate of a parameter group during a damped step. Each rate is a float or a tensor."""

    group: dict[str, Any]
    factor: float
    scheduled: Any  # as the script has set it
    undamped: Any  # with the other factors of this step
    damped: Any


class StepScaling:
    """Adapts the learning rate, the weight decay and the momentum to :attr:`schedule`.

    They are only scaled inside ``optimizer.step``. Schedulers and checkpoints keep the script's values, so a learner
    that resumes does not apply a factor twice. Damping is also hidden from the script's own step hooks.

    Attributes:
        schedule: The latest schedule from the syncer, advanced by the steps since.
        learning_rate: The largest rate of the latest step, without the warm-up of a learner that joins late.
        script_rate: Limits a rate that the script sets itself.
    """

    def __init__(self, optimizer: Any) -> None:
        self.schedule = Schedule()
        self.learning_rate: float | None = None
        self.script_rate = ScriptRate()
        self._optimizer = optimizer
        self._hooks = ExitStack()
        self._damped: list[_DampedRate] = []  # during a step
        self._has_warned = False

    def begin(self, decay_factor: float, *, legacy_decay: bool = False) -> None:
        """Start scaling the optimizer's steps, with the decay factor that applies until the first schedule."""
        self.schedule = Schedule(decay_factor=decay_factor)
        optimizer = self._optimizer
        if not hasattr(optimizer, "param_groups"):
            return
        self._hooks.callback(restore_rates, optimizer)  # the last step may have raised an exception
        self._hooks.callback(self._undamp)
        self._hooks.callback(around_steps(optimizer, before=self._damp, after=self._undamp, is_innermost=True))
        self._hooks.callback(scale_weight_decay(optimizer, lambda: self.schedule.decay_factor, legacy=legacy_decay))
        self._hooks.callback(around_steps(optimizer, before=self._scale_rates, after=lambda: restore_rates(optimizer)))
        momentum = MomentumScaling(optimizer)
        self._hooks.callback(momentum.restore)
        self._hooks.callback(
            around_steps(optimizer, before=lambda: momentum.scale(self.schedule.momentum_power), after=momentum.restore)
        )

    def end(self) -> None:
        """Stop scaling. Safe to call more than once."""
        self._hooks.close()

    def _scale_rates(self) -> None:
        if (factor := self.schedule.undamped_factor * self._limit_factor()) != 1:
            change_rates(self._optimizer, lambda rate: rate * factor)
            self._warn_of_own_rates(factor)
        scheduled = largest_rate(self._optimizer)
        self.learning_rate = None if scheduled is None else scheduled * factor * self.schedule.damping_factor

    def _damp(self) -> None:
        factor = self.schedule.damping_factor
        for group, scheduled in zip(self._optimizer.param_groups, scheduled_rates(self._optimizer), strict=False):
            if factor != 1 and (undamped := group["lr"]) is not None:
                group["lr"] = undamped * factor
                self._damped.append(_DampedRate(group, factor, scheduled, undamped, group["lr"]))

    def _undamp(self) -> None:
        while self._damped:
            group, factor, scheduled, undamped, damped = self._damped.pop()
            if group["lr"] is damped:
                group["lr"] = undamped
            elif group["lr"] is not scheduled:  # The optimizer has changed it, and the factor must not accumulate.
                group["lr"] = group["lr"] / factor

    def _limit_factor(self) -> float:
        rate = largest_rate(self._optimizer)
        if rate is None:
            return 1.0
        initial = getattr(unwrap_optimizer(self._optimizer), "defaults", {}).get("lr")
        # A tensor is shared with the groups, so it does not keep the initial value.
        unit = initial if isinstance(initial, float) and initial > 0 else 1.0
        return self.script_rate.step(rate / unit, self.schedule.rate_limit)

    def _warn_of_own_rates(self, factor: float) -> None:
        groups = self._optimizer.param_groups
        if not self._has_warned and any(group["lr"] is None or group.get("relative_step") for group in groups):
            self._has_warned = True
            warnings.warn(
                f"The run multiplies the learning rate by {factor:g}, but {type(self._optimizer).__name__} computes "
                "its own rate and ignores this. Give it an explicit lr (for Adafactor, with relative_step=False).",
                DiLoCoWarning,
                stacklevel=2,
            )


def largest_rate(optimizer: Any) -> float | None:
    """Return the largest rate that the script has set, or None if none can be read without waiting."""
    rates = scheduled_rates(optimizer)
    return max((float(rate) for rate in rates if _is_reportable(rate)), default=None)


def _is_reportable(rate: Any) -> bool:
    if torch.is_tensor(rate) and not rate.is_cpu:  # reading it would wait for the device
        return False
    return rate is not None and math.isfinite(rate)
