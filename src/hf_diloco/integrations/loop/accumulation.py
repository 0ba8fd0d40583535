"""Lets a training loop take a part of its gradient accumulation, as ``--recipe-learners`` asks."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from accelerate.utils import DistributedType

from hf_diloco.integrations.loop.observed_step import ObservedStep
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.learner.uncompiled import uncompiled
from hf_diloco.protocol.learner.step_budget import StepBudget
from hf_diloco.protocol.schedule import BatchCounter, StepSpec


def loop_step(accelerator: Any, dataloader: Any) -> StepSpec:
    """Describe the optimizer step that a loop declares. :class:`ObservedStep` finds out which one it takes."""
    if accelerator is None:
        return StepSpec()
    num_batches = int(accelerator.gradient_accumulation_steps)
    try:
        batch_size = int(dataloader.total_batch_size)
    except AttributeError, TypeError:  # it is not prepared, or makes its own batches
        batch_size = 0
    step = StepSpec(batch_size * num_batches, num_by_hand=0)
    # DeepSpeed divides the loss by the accumulation of its own configuration.
    if accelerator.distributed_type == DistributedType.DEEPSPEED:
        return step
    return step._replace(num_parts=num_batches)


class DividedAccumulation:
    """Makes ``accelerator.accumulate`` end each step after the learner's share of the batches.

    The accelerator's count of batches starts ahead or is held back, so the script still sees its own
    ``gradient_accumulation_steps``. A loop that decides by itself when to step keeps its whole steps, and the syncer is
    told so. Where one batch is too much, :meth:`plan_batches` asks for a part of it, in any loop.

    Attributes:
        num_spare_batches: The batches that the loop has left out. Only these can make a step longer than the script's,
            so a single learner trains as it would alone, and no loop needs more passes than it has planned.
    """

    def __init__(
        self, accelerator: Any, optimizer: Any, member: Membership, step: ObservedStep, budget: StepBudget, hooks: Hooks
    ) -> None:
        step.is_divided = member.division.step.num_parts > 1
        self._step = step
        self.num_spare_batches = 0
        self._accelerator = accelerator
        self._optimizer = optimizer
        self._member = member
        self._budget = budget
        self._counter = BatchCounter()
        self._is_step_due = False
        self._num_left_out = self._num_added = 0
        self._loss_factor = 1.0
        if step.is_divided:
            hooks.override(accelerator, "accumulate", self._accumulate)
        self.plan_batches()

    @uncompiled
    def plan_batches(self) -> None:
        """Choose the size of the batches that are loaded next. Call this after each optimizer step."""
        member, step = self._member, self._step
        assert member.feed is not None
        self._budget.has_longer_steps = step.is_divided
        num_batches = int(self._accelerator.gradient_accumulation_steps) if step.is_divided else 1
        member.division.follow(member.learner, member.feed, self._wanted_share(), num_batches, is_ready=step.is_known)

    def after_optimizer_step(self) -> None:
        """Record that the optimizer has taken a step."""
        if not self._is_step_due:
            self._keep_whole()
        self._is_step_due = False

    def after_empty_step(self) -> None:
        """Record a step of one batch, whose update was left out."""
        self._is_step_due = False
        if self._step.is_divided:
            self.num_spare_batches += int(self._accelerator.gradient_accumulation_steps) - 1

    def scaled(self, loss: Any) -> Any:
        """Return the loss to pass to ``accelerator.backward``, which divides it by the script's number of batches."""
        return loss if self._loss_factor == 1 else loss * self._loss_factor

    @contextmanager
    def _accumulate(self, accumulate: Callable[..., Any], *models: Any) -> Iterator[None]:
        accelerator = self._accelerator
        num_batches = int(accelerator.gradient_accumulation_steps)
        if self._is_step_due and not getattr(self._optimizer, "step_was_skipped", False):
            # The loop has ignored the early end of its step, so the accelerator returns to the loop's count.
            accelerator.step = (accelerator.step - self._num_left_out) % num_batches
            self._keep_whole()
        if self._step.is_divided and accelerator.step % num_batches == 0:
            self._plan_step(num_batches)
            accelerator.step += self._num_left_out
        elif self._num_added:
            accelerator.step -= 1
            self._num_added -= 1
            self.num_spare_batches -= 1
        with accumulate(*models):
            self._is_step_due = accelerator.sync_gradients
            yield

    @uncompiled
    def _plan_step(self, num_batches: int) -> None:
        share = min(self._wanted_share(), 1 + self.num_spare_batches / num_batches)
        schedule = self._member.learner.schedule._replace(batch_share=share)
        count = self._counter.take(schedule, num_batches)
        self._num_left_out = max(num_batches - count, 0)
        self._num_added = max(count - num_batches, 0)
        self.num_spare_batches += self._num_left_out
        # Steps alternate in size. Dividing by their mean size instead of by `count` gives all batches the same weight.
        self._loss_factor = num_batches / schedule.mean_part(num_batches)

    def _wanted_share(self) -> float:
        return self._budget.wanted_share(self._member.position, self._step.num_by_hand)

    def _keep_whole(self) -> None:
        if self._step.is_divided:
            self._num_left_out = self._num_added = self.num_spare_batches = 0
            self._loss_factor = 1.0
            self._step.keep_whole()
