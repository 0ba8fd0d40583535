"""Synchronizes the learning rate schedulers of an Accelerate loop with the progress of the run."""

from __future__ import annotations

import gc
import re
from typing import Any

from accelerate import Accelerator
from torch.optim.lr_scheduler import CosineAnnealingLR, LRScheduler

from hf_diloco.integrations.shared.lookahead import running_source
from hf_diloco.integrations.shared.membership import Membership, inner_optimizer
from hf_diloco.integrations.shared.schedules import (
    ScheduleFollower,
    declared_steps,
    final_decay_steps,
    num_steps,
    unwrap,
)

_FACTOR_OF_RANKS = re.compile(r"(\w+)\s*\*\s*[\w.]*num_processes|num_processes\s*\*\s*([\w.]+)")


def find_schedulers(accelerator: Accelerator, optimizer: Any) -> list[Any]:
    """Return the schedulers prepared by the accelerator or, if there are none, all schedulers of ``optimizer``."""
    if accelerator._schedulers:
        return list(accelerator._schedulers)
    inner = inner_optimizer(optimizer)
    found = [one for one in gc.get_objects() if LRScheduler in type(one).__mro__]  # optimizers do not reference them
    found = [one for one in found if inner_optimizer(getattr(one, "optimizer", None)) is inner]
    nested = {id(part) for one in found for part in getattr(one, "_schedulers", ())}
    return [one for one in found if id(one) not in nested]


def position_of(schedulers: list[Any]) -> int:
    """Return the number of optimizer steps that the schedulers have counted."""
    return max(((num_steps(one) or 0) // unwrap(one)[1] for one in schedulers), default=0)


def fixed_phases(accelerator: Accelerator, scheduler: Any) -> tuple[int, int]:
    """Return the optimizer steps of the warm-up and of the final decay. A phase that is a share of the run has 0."""
    warmup = declared_steps(scheduler, "num_warmup_steps")
    decay = final_decay_steps(scheduler)
    total = (
        declared_steps(scheduler, "num_training_steps")
        or warmup + declared_steps(scheduler, "num_stable_steps") + decay
    )
    is_prepared = any(scheduler is one for one in accelerator._schedulers)
    factors = {left or right for left, right in _FACTOR_OF_RANKS.findall(running_source())}

    def fixed(steps: int, word: str) -> int:
        # DDP steps a prepared scheduler once per rank, so only a phase that is multiplied by their number is fixed.
        is_multiplied = any(word in factor.lower() for factor in factors)
        percentages = range(1, 11 if is_prepared else 100)
        is_share = any(abs(steps - total * percent / 100) < 1 for percent in percentages)
        is_literal = str(steps // accelerator.num_processes) in factors
        is_fixed = is_literal or ((is_multiplied or not is_prepared) and not is_share)
        return steps // unwrap(scheduler)[1] if is_fixed else 0

    return fixed(warmup, "warm"), fixed(decay, "decay")


class LoopSchedule:
    """Detects which schedulers step with the optimizer, and keeps them synchronized with the global step.

    Schedulers that are stepped once per epoch or based on a metric are not modified.

    Args:
        schedulers: The optimizer's schedulers.
        member: The learner's ``Membership``, which provides the current step of the run.
        accelerator: The script's accelerator.

    Attributes:
        accumulation: The number of gradient accumulation steps that the script performs manually, outside Accelerate.
        restored_step: The schedulers' step on joining, or 0 if the learning rate still had its initial value.
        is_periodic: Whether the learning rate rises again after the length that the schedulers are built for.
    """

    def __init__(self, schedulers: list[Any], member: Membership, accelerator: Accelerator) -> None:
        groups = accelerator._optimizers[0].param_groups
        has_moved = any(group["lr"] != group.get("initial_lr") for group in groups)
        self.restored_step = position_of(schedulers) if has_moved else 0
        self.is_periodic = any(isinstance(unwrap(one)[0], CosineAnnealingLR) for one in schedulers)
        self.num_updates = 0  # since joining
        self.accumulation = 1
        self.per_step: list[ScheduleFollower] = []
        self._schedulers = schedulers
        self._member = member
        self._batches_per_step = accelerator.gradient_accumulation_steps
        self._counts = self._read_counts()
        self._is_trusted = False

    def trust(self) -> None:
        """Skip the detection of per-step schedulers, and synchronize all schedulers with the global step now."""
        self._is_trusted = True
        self.per_step = list(map(ScheduleFollower, self._schedulers))
        self.follow()
        self._counts = self._read_counts()

    def after_update(self, num_batches: int) -> None:
        """Record an optimizer step that used ``num_batches`` batches. Call this between batches."""
        self.num_updates += 1
        if self.num_updates <= 2:
            self.accumulation = max(self.accumulation, num_batches // self._batches_per_step)
        if self.num_updates == 1:
            counts = zip(self._schedulers, self._counts, self._read_counts(), strict=True)
            self.per_step = [ScheduleFollower(one) for one, before, after in counts if after != before]
        if self.num_updates > 1 or self._is_trusted:  # `if step % n == 0` makes the first update a short one
            self.follow()

    def _read_counts(self) -> list[int | None]:
        return [num_steps(scheduler) for scheduler in self._schedulers]

    def follow(self) -> None:
        """Set the per-step schedulers to the current step of the run."""
        member = self._member
        for follower in self.per_step:
            follower.follow(member.schedule_step // (self.accumulation if member.is_by_epochs else 1))
