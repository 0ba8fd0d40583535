"""Synchronizes the learning rate schedulers of an Accelerate loop with the progress of the run."""

from __future__ import annotations

import gc
from typing import Any

from accelerate import Accelerator
from torch.optim.lr_scheduler import LRScheduler

from hf_diloco.integrations.shared.membership import Membership, inner_optimizer
from hf_diloco.integrations.shared.schedules import ScheduleFollower, num_steps


def find_schedulers(accelerator: Accelerator, optimizer: Any) -> list[Any]:
    """Return the schedulers prepared by the accelerator or, if there are none, all schedulers of ``optimizer``."""
    if accelerator._schedulers:
        return list(accelerator._schedulers)
    inner = inner_optimizer(optimizer)
    found = [one for one in gc.get_objects() if LRScheduler in type(one).__mro__]  # optimizers do not reference them
    found = [one for one in found if inner_optimizer(getattr(one, "optimizer", None)) is inner]
    nested = {id(part) for one in found for part in getattr(one, "_schedulers", ())}
    return [one for one in found if id(one) not in nested]


class LoopSchedule:
    """Detects which schedulers step with the optimizer, and keeps them synchronized with the global step.

    Schedulers that are stepped once per epoch or based on a metric are not modified.

    Args:
        schedulers: The optimizer's schedulers.
        member: The learner's ``Membership``, which provides the current step of the run.
        batches_per_step: The accelerator's number of gradient accumulation steps.

    Attributes:
        accumulation: The number of gradient accumulation steps that the script performs manually, outside Accelerate.
    """

    def __init__(self, schedulers: list[Any], member: Membership, batches_per_step: int) -> None:
        self.accumulation = 1
        self.per_step: list[ScheduleFollower] = []
        self._schedulers = schedulers
        self._member = member
        self._batches_per_step = batches_per_step
        self._counts = self._read_counts()
        self._num_observed = 0
        self._is_trusted = False

    def trust(self) -> None:
        """Skip the detection of per-step schedulers, and synchronize all schedulers with the global step now."""
        self._is_trusted = True
        self.per_step = list(map(ScheduleFollower, self._schedulers))
        self.follow()
        self._counts = self._read_counts()

    def after_update(self, num_batches: int) -> None:
        """Record an optimizer step that used ``num_batches`` batches. Call this between batches."""
        self._num_observed += 1
        if self._num_observed <= 2:
            self.accumulation = max(self.accumulation, num_batches // self._batches_per_step)
        if self._num_observed == 1:
            counts = zip(self._schedulers, self._counts, self._read_counts(), strict=True)
            self.per_step = [ScheduleFollower(one) for one, before, after in counts if after != before]
        if self._num_observed > 1 or self._is_trusted:  # `if step % n == 0` makes the first update a short one
            self.follow()

    def _read_counts(self) -> list[int | None]:
        return [num_steps(scheduler) for scheduler in self._schedulers]

    def follow(self) -> None:
        """Set the per-step schedulers to the current step of the run."""
        member = self._member
        for follower in self.per_step:
            follower.follow(member.schedule_step // (self.accumulation if member.is_by_epochs else 1))
