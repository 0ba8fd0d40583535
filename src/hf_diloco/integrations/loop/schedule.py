"""Synchronizes the learning rate schedulers of an Accelerate loop with the progress of the run."""

from typing import Any

from accelerate import Accelerator
from torch.optim.lr_scheduler import CosineAnnealingLR, LRScheduler

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.integrations.shared.membership import Membership, inner_optimizer
from hf_diloco.integrations.shared.schedules import (
    ScheduleFollower,
    declared_steps,
    final_decay_steps,
    num_steps,
    unwrap,
)
from hf_diloco.integrations.shared.setup.script_objects import all_instances
from hf_diloco.learner.optimizer.joint import members_of


def find_schedulers(accelerator: Accelerator, optimizer: Any) -> list[Any]:
    """Return the schedulers prepared by the accelerator or, if there are none, all schedulers of ``optimizer``."""
    if accelerator._schedulers:
        return list(accelerator._schedulers)
    members = members_of(inner_optimizer(optimizer))
    found = all_instances(LRScheduler)  # Optimizers do not reference them.
    found = [one for one in found if inner_optimizer(getattr(one, "optimizer", None)) in members]
    nested = {id(part) for one in found for part in getattr(one, "_schedulers", ())}
    return [one for one in found if id(one) not in nested]


def position_of(schedulers: list[Any]) -> int:
    """Return the number of optimizer steps that the schedulers have counted."""
    return max(((num_steps(one) or 0) // unwrap(one)[1] for one in schedulers), default=0)


def fixed_phases(scheduler: Any, plugin: DiLoCoPlugin) -> tuple[int, int]:
    """Return the optimizer steps of the warm-up and of the final decay, or zeros if they are shares of the run.

    A scheduler does not show whether its warm-up came from a ratio. A share is the safer default: if a warm-up of 10 %
    kept its steps, it would take 80 % of a run by eight learners.
    """
    if plugin.warmup_keeps == "share":
        return 0, 0
    steps_per_update = unwrap(scheduler)[1]
    warmup = declared_steps(scheduler, "num_warmup_steps")
    return warmup // steps_per_update, final_decay_steps(scheduler) // steps_per_update


class LoopSchedule:
    """Detects which schedulers step with the optimizer, and keeps them synchronized with the global step.

    Schedulers that are stepped once per epoch or based on a metric are not modified. ``ScriptRate`` limits them.

    Args:
        schedulers: The optimizer's schedulers.
        member: The learner's ``Membership``, which provides the current step of the run.
        accelerator: The script's accelerator.

    Attributes:
        restored_step: The schedulers' step on joining, or 0 if the learning rate still had its initial value.
        is_periodic: Whether the learning rate rises again after the length that the schedulers are built for.
    """

    def __init__(self, schedulers: list[Any], member: Membership, accelerator: Accelerator) -> None:
        groups = [group for optimizer in accelerator._optimizers for group in optimizer.param_groups]
        has_moved = any(group["lr"] != group.get("initial_lr") for group in groups)
        self.restored_step = position_of(schedulers) if has_moved else 0
        self.is_periodic = any(isinstance(unwrap(one)[0], CosineAnnealingLR) for one in schedulers)
        self.num_updates = 0  # since joining
        self.per_step: list[ScheduleFollower] = []
        self._schedulers = schedulers
        self._member = member
        self._counts = self._read_counts()
        self._is_trusted = False
        self._followed: list[Any] = []
        member.followed_schedulers = self._followed_schedulers
        member.learner.script_rate.awaits_scheduler = bool(schedulers)

    def trust(self) -> None:
        """Skip the detection of per-step schedulers, and synchronize all schedulers with the global step now."""
        self._is_trusted = True
        self.per_step = list(map(ScheduleFollower, self._schedulers))
        self.follow()
        self._counts = self._read_counts()

    def after_update(self, implied_by_hand: int = 0) -> None:
        """Record an optimizer step. Call this between batches. ``ObservedStep`` describes the argument."""
        self.num_updates += 1
        if self.num_updates == 1:
            self._followed = self._stepped_schedulers()
            self.per_step = list(map(ScheduleFollower, self._followed))
        position = self._member.position
        if self.num_updates > 1 or self._is_trusted or not self.per_step:
            self.follow()
        elif implied_by_hand or not position.is_by_epochs:
            # `if step % n == 0` makes the first update a short one, so the observed accumulation may be too small.
            step = min(position.script_step, position.schedule_step // max(implied_by_hand, 1))
            if step > position_of(self._followed):
                for follower in self.per_step:
                    follower.follow(step)

    def _stepped_schedulers(self) -> list[Any]:
        counts = zip(self._schedulers, self._counts, self._read_counts(), strict=True)
        return [one for one, before, after in counts if after != before]

    def _followed_schedulers(self) -> list[Any]:
        # A loop may take several steps with its first batch.
        return self._followed if self.num_updates else self._stepped_schedulers()

    def _read_counts(self) -> list[int | None]:
        return [num_steps(scheduler) for scheduler in self._schedulers]

    def follow(self) -> None:
        """Set the per-step schedulers to the current step of the run."""
        self._member.learner.script_rate.awaits_scheduler = False
        for follower in self.per_step:
            follower.follow(self._member.position.script_step)
