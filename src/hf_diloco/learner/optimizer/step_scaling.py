"""Applies the run's schedule to the steps of the inner optimizer."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch

from hf_diloco.errors import DiLoCoWarning
from hf_diloco.learner.optimizer.damped_rate import DampedRate
from hf_diloco.learner.optimizer.momentum import MomentumScaling
from hf_diloco.learner.optimizer.script_rate import ScriptRate
from hf_diloco.learner.optimizer.second_beta import RaisedBeta, resume_rescaling
from hf_diloco.learner.optimizer.step_hooks import around_steps, change_rates, restore_rates, scheduled_rates
from hf_diloco.learner.optimizer.weight_decay import scale_weight_decay, unwrap_optimizer
from hf_diloco.protocol.schedule import Schedule


class StepScaling:
    """Adapts the learning rate, the weight decay and the momentum to :attr:`schedule`.

    They are only scaled inside ``optimizer.step``. Schedulers and checkpoints keep the script's values, so a learner
    that resumes does not apply a factor twice. Damping and Adam's raised second beta are also hidden from the
    script's own step hooks.

    Attributes:
        schedule: The latest schedule from the syncer, advanced by the steps since.
        learning_rate: The largest rate of the latest step, without the warm-up of a learner that joins late.
        script_rate: Limits a rate that the script sets itself.
        damping: Applies the schedule's damping, and tells whether the latest step has followed it.
    """

    def __init__(self, optimizer: Any) -> None:
        self.schedule = Schedule()
        self.learning_rate: float | None = None
        self.script_rate = ScriptRate()
        self.damping = DampedRate(optimizer)
        self._optimizer = optimizer
        self._raised_beta = RaisedBeta(optimizer)
        self._hooks = ExitStack()
        self._undamped_rate: float | None = None  # of the current step
        self._has_warned = False

    def begin(self, decay_factor: float) -> None:
        """Start scaling the optimizer's steps, with the decay factor that applies until the first schedule."""
        self.schedule = Schedule(decay_factor=decay_factor)
        optimizer = self._optimizer
        if not hasattr(optimizer, "param_groups"):
            return
        resume_rescaling(optimizer)
        momentum = MomentumScaling(optimizer)
        self._during_steps(self._make_hidden_changes, self._undo_hidden_changes, is_innermost=True)
        self._hooks.callback(scale_weight_decay(optimizer, lambda: self.schedule.decay_factor))
        self._during_steps(self._scale_rates, lambda: restore_rates(optimizer), after=self._end_step)
        self._during_steps(lambda: momentum.scale(self.schedule.momentum_power), momentum.restore)

    def _during_steps(self, change: Callable[[], None], undo: Callable[[], None], **options: Any) -> None:
        self._hooks.callback(around_steps(self._optimizer, before=change, undo=undo, **options))

    def end(self) -> None:
        """Stop scaling. Safe to call more than once."""
        self._hooks.close()

    def _make_hidden_changes(self) -> None:
        self.damping.lower(self.schedule.damping_factor)
        self._raised_beta.apply(self.schedule.memory_factor)

    def _undo_hidden_changes(self) -> None:
        self._raised_beta.restore()
        self.damping.restore()

    def _scale_rates(self) -> None:
        if (factor := self.schedule.undamped_factor * self._limit_factor()) != 1:
            change_rates(self._optimizer, lambda rate: rate * factor)
            self._warn_of_own_rates(factor)
        scheduled = largest_rate(self._optimizer)
        self._undamped_rate = None if scheduled is None else scheduled * factor

    def _end_step(self) -> None:
        self.damping.end_step()
        rate = self._undamped_rate
        self.learning_rate = None if rate is None else rate * self.damping.applied_factor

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
