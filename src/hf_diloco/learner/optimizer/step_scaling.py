"""Applies the run's schedule to the steps of the inner optimizer."""

import math
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import torch

from hf_diloco.errors import UnsupportedError
from hf_diloco.learner.optimizer.damped_rate import DampedRate
from hf_diloco.learner.optimizer.joint import members_of
from hf_diloco.learner.optimizer.momentum import MomentumScaling
from hf_diloco.learner.optimizer.script_rate import ScriptRate
from hf_diloco.learner.optimizer.second_beta import RaisedBeta, resume_rescaling
from hf_diloco.learner.optimizer.step_hooks import around_steps, change_rates, restore_rates, scheduled_rates
from hf_diloco.learner.optimizer.weight_decay import scale_weight_decay, unwrap_optimizer
from hf_diloco.protocol.schedule import Schedule


@dataclass
class _Member:
    """One of the optimizers that the script steps."""

    optimizer: Any
    damping: DampedRate
    raised_beta: RaisedBeta
    undamped_rate: float | None = None  # of its latest step

    def make_hidden_changes(self, schedule: Schedule) -> None:
        self.damping.lower(schedule.damping_factor)
        self.raised_beta.apply(schedule.memory_factor)

    def undo_hidden_changes(self) -> None:
        self.raised_beta.restore()
        self.damping.restore()


class StepScaling:
    """Adapts the learning rate, the weight decay and the momentum to :attr:`schedule`.

    They are only scaled inside ``optimizer.step``. Schedulers and checkpoints keep the script's values, so a learner
    that resumes does not apply a factor twice. Damping and Adam's raised second beta are also hidden from the
    script's own step hooks.

    Attributes:
        schedule: The latest schedule from the syncer, advanced by the steps since.
        learning_rate: The largest rate of the latest step, without the warm-up of a learner that joins late.
        script_rate: Limits a rate that the script sets itself.
        limit_factor: The factor by which that has lowered the rates of the latest step.
        before_step: Is called before each step.
    """

    def __init__(self, optimizer: Any) -> None:
        self.schedule = Schedule()
        self.learning_rate: float | None = None
        self.script_rate = ScriptRate()
        self.before_step: Callable[[], None] = lambda: None
        self._members = [_Member(one, DampedRate(one), RaisedBeta(one)) for one in members_of(optimizer) or [None]]
        self._hooks = ExitStack()
        self.limit_factor = 1.0

    @property
    def damping(self) -> DampedRate:
        """Tells whether the latest step has followed the schedule's damping."""
        return next((one for one in self._members if one.damping.obstacle), self._members[0]).damping

    def begin(self, decay_factor: float, before_any_step: Callable[[], None] = lambda: None) -> None:
        """Start scaling the optimizer's steps, with the decay factor that applies until the first schedule."""
        self.schedule = Schedule(decay_factor=decay_factor)
        for member in self._members:
            if hasattr(member.optimizer, "param_groups"):
                self._hooks.callback(around_steps(member.optimizer, before=before_any_step))
                self._add_hooks(member)

    def _add_hooks(self, member: _Member) -> None:
        optimizer = member.optimizer

        def during_steps(change: Callable[[], None], undo: Callable[[], None], **options: Any) -> None:
            self._hooks.callback(around_steps(optimizer, before=change, undo=undo, **options))

        resume_rescaling(optimizer)
        momentum = MomentumScaling(optimizer)
        during_steps(lambda: member.make_hidden_changes(self.schedule), member.undo_hidden_changes, is_innermost=True)
        self._hooks.callback(scale_weight_decay(optimizer, lambda: self.schedule.decay_factor))
        during_steps(
            lambda: self._scale_rates(member), lambda: restore_rates(optimizer), after=lambda: self._end_step(member)
        )
        during_steps(lambda: momentum.scale(self.schedule.momentum_power), momentum.restore)

    def end(self) -> None:
        """Stop scaling. Safe to call more than once."""
        self._hooks.close()

    def _scale_rates(self, member: _Member) -> None:
        optimizer = member.optimizer
        if member is self._members[0]:  # One optimizer stands for the schedule of all.
            self.before_step()
            self.limit_factor = self._limit_of(optimizer)
        if (factor := self.schedule.undamped_factor * self.limit_factor) != 1:
            _check_follows_factor(optimizer, factor)
            change_rates(optimizer, lambda rate: rate * factor)
        scheduled = largest_rate(optimizer)
        member.undamped_rate = None if scheduled is None else scheduled * factor

    def _end_step(self, member: _Member) -> None:
        member.damping.end_step()
        known = [one for one in self._members if one.undamped_rate is not None]
        rates = (one.damping.applied_factor * (one.undamped_rate or 0.0) for one in known)
        self.learning_rate = max(rates, default=None)

    def _limit_of(self, optimizer: Any) -> float:
        rate = largest_rate(optimizer)
        if rate is None:
            return 1.0
        return self.script_rate.step(rate / initial_rate(optimizer), self.schedule.rate_limit)


def _check_follows_factor(optimizer: Any, factor: float) -> None:
    if any(group["lr"] is None or group.get("relative_step") for group in optimizer.param_groups):
        raise UnsupportedError(
            f"The run multiplies the learning rate by {factor:g}, but {type(optimizer).__name__} computes its own rate "
            "and would ignore this. Resume the run with --lr-scale 1, or start a new run whose optimizer has an "
            "explicit lr (for Adafactor, with relative_step=False)."
        )


def initial_rate(optimizer: Any) -> float:
    """Return the rate that an optimizer was created with, or 1 if that is unknown or 0."""
    initial = getattr(unwrap_optimizer(optimizer), "defaults", {}).get("lr")
    # A tensor is shared with the groups, so it does not keep the initial value.
    return initial if isinstance(initial, float) and initial > 0 else 1.0


def largest_rate(optimizer: Any) -> float | None:
    """Return the largest rate that the script has set, or None if none can be read without waiting."""
    rates = scheduled_rates(optimizer)
    return max((float(rate) for rate in rates if is_readable(rate)), default=None)


def is_readable(rate: Any) -> bool:
    """Return whether the rate of a parameter group is a finite number that can be read without waiting."""
    if torch.is_tensor(rate) and not rate.is_cpu:
        return False
    return rate is not None and math.isfinite(rate)
