"""Lets a Trainer take a part of its gradient accumulation, as ``--recipe-learners`` asks."""

from __future__ import annotations

from typing import Any

from torch import Tensor
from transformers import Trainer

from hf_diloco.protocol.schedule import StepSpec

_NUM_RECENT_STEPS = 100


def trainer_step(trainer: Trainer) -> StepSpec:
    """Describe the optimizer step of a Trainer."""
    # Trainers such as GRPO prepare the inputs of several batches at once, and count their batches to find the next.
    prepares_ahead = type(trainer)._prepare_inputs is not Trainer._prepare_inputs
    num_parts = 1 if prepares_ahead else trainer.args.gradient_accumulation_steps
    return StepSpec(trainer.get_total_train_batch_size(trainer.args), num_parts)


class TokenWeights:
    """Keeps the weight that a token has in the script's whole step, when a step has only some of its batches.

    Trainer divides the loss by the labels of the step. In a step of one batch, a short answer would then count as much
    as a long one. The missing batches are therefore assumed to have the recent mean number of labels. The counts stay
    on their device, so nothing waits for it.
    """

    def __init__(self) -> None:
        self._items_per_batch: Any = 0.0
        self._num_steps = 0
        self._loss_factor: Any = None

    def divisor(self, num_items: Any, num_batches: int, batch_share: float) -> Any:
        """Return the ``num_items_in_batch`` of a step that has the given share of the script's batches."""
        self._loss_factor = None
        if num_items is None or batch_share == 1:
            return num_items
        self._num_steps = min(self._num_steps + 1, _NUM_RECENT_STEPS)
        deviation = num_items / num_batches - self._items_per_batch
        self._items_per_batch = self._items_per_batch + deviation / self._num_steps
        divisor = batch_share * num_items + (1 - batch_share) * num_batches * self._items_per_batch
        self._loss_factor = divisor / (num_items + (num_items == 0))
        return divisor

    def logged(self, loss: Tensor) -> Tensor:
        """Convert a batch's loss back to its part of the mean over the step's own labels."""
        if self._loss_factor is None:
            return loss
        converted: Tensor = loss * self._loss_factor
        # With DataParallel, the count is repeated for each device.
        return converted.mean()
