"""Lets a training loop take a part of its gradient accumulation, as ``--recipe-learners`` asks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from accelerate.utils import DistributedType

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.protocol.schedule import StepSpec


def loop_step(accelerator: Any, dataloader: Any) -> StepSpec:
    """Describe the optimizer step of a loop."""
    if accelerator is None:
        return StepSpec()
    num_batches = int(accelerator.gradient_accumulation_steps)
    try:
        batch_size = int(dataloader.total_batch_size)
    except (AttributeError, TypeError):  # it is not prepared, or makes its own batches
        batch_size = 0
    # DeepSpeed divides the loss by the accumulation of its own configuration.
    is_divisible = accelerator.distributed_type != DistributedType.DEEPSPEED
    return StepSpec(batch_size * num_batches, num_batches if is_divisible else 1)


class DividedAccumulation:
    """Makes ``accelerator.accumulate`` end each step after the learner's share of the batches.

    The accelerator's count of batches starts ahead, so the script still sees its own ``gradient_accumulation_steps``.
    A loop that decides by itself when to step keeps its whole steps, and the syncer is told so.
    """

    def __init__(self, accelerator: Any, optimizer: Any, member: Membership, hooks: Hooks) -> None:
        self._accelerator = accelerator
        self._optimizer = optimizer
        self._member = member
        self._is_divisible = True
        self._is_step_due = False
        self._num_left_out = 0
        hooks.override(accelerator, "accumulate", self._accumulate)

    def after_optimizer_step(self) -> None:
        """Record that the optimizer has taken a step."""
        if not self._is_step_due:
            self._keep_whole()
        self._is_step_due = False

    @contextmanager
    def _accumulate(self, accumulate: Callable[..., Any], *models: Any) -> Iterator[None]:
        accelerator = self._accelerator
        num_batches = accelerator.gradient_accumulation_steps
        if self._is_step_due and not getattr(self._optimizer, "step_was_skipped", False):
            # The loop has ignored the early end of its step, so the accelerator returns to the loop's count.
            accelerator.step = (accelerator.step - self._num_left_out) % num_batches
            self._keep_whole()
        if self._is_divisible and accelerator.step % num_batches == 0:
            self._num_left_out = num_batches - self._member.learner.schedule.part_of(num_batches)
            accelerator.step += self._num_left_out
        with accumulate(*models):
            self._is_step_due = accelerator.sync_gradients
            yield

    def scaled(self, loss: Any) -> Any:
        """Return the loss to pass to ``accelerator.backward``, which divides it by the script's number of batches."""
        num_batches = self._accelerator.gradient_accumulation_steps
        return loss * (num_batches / (num_batches - self._num_left_out)) if self._num_left_out else loss

    def end_step_with_next_batch(self) -> None:
        """Make the next step as short as possible. This is for the discarded steps after the end of the run."""
        if self._is_divisible:
            self._accelerator.step = self._accelerator.gradient_accumulation_steps - 1

    def _keep_whole(self) -> None:
        if self._is_divisible:
            self._is_divisible = False
            self._num_left_out = 0
            self._member.learner.report_whole_steps()
