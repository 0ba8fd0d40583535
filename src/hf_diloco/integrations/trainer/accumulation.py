"""Lets a Trainer take a part of its gradient accumulation, as ``--recipe-learners`` asks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from transformers import Trainer

from hf_diloco.data.tokens import UncopiedHook
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.protocol.schedule import StepSpec

_NUM_RECENT_STEPS = 100


def trainer_step(trainer: Trainer) -> StepSpec:
    """Describe the optimizer step of a Trainer."""
    # Trainers such as GRPO prepare the inputs of several batches at once, and count their batches to find the next.
    prepares_ahead = type(trainer)._prepare_inputs is not Trainer._prepare_inputs
    num_parts = 1 if prepares_ahead else trainer.args.gradient_accumulation_steps
    return StepSpec(trainer.get_total_train_batch_size(trainer.args), num_parts)


class DividedLoss:
    """Makes some of the batches of a step stand for all of them, however the script normalizes its loss.

    The script sees the batches and the labels of a whole step as its divisors, so each term of its loss keeps its
    weight. The result is then scaled up. The gradient is scaled by the mean share, so that a batch counts the same in
    steps of different sizes, and the logged loss by the step's own share.

    The counts of labels stay on their device, so nothing waits for it.
    """

    def __init__(self, trainer: Trainer, hooks: Hooks) -> None:
        self._num_whole_batches = trainer.args.gradient_accumulation_steps
        self._items_per_batch: Any = 0.0
        self._num_steps = 0
        self._gradient_factor: Any = None
        self._logged_factor = 1.0
        self._model_takes_count = False
        hooks.override(trainer.accelerator, "backward", self._backward)
        model: Any = trainer.model
        hooks.callback(model.register_forward_pre_hook(UncopiedHook(self._before_forward), with_kwargs=True).remove)

    def begin_step(self, num_batches: int, num_items: Any, batch_share: float) -> tuple[int, Any]:
        """Return the numbers of batches and of labels that the script should see, given those of the step."""
        if batch_share == 1:
            self._gradient_factor, self._logged_factor = None, 1.0
            return num_batches, num_items
        self._gradient_factor = 1 / batch_share
        self._logged_factor = self._num_whole_batches / num_batches
        return self._num_whole_batches, None if num_items is None else self._whole_count(num_batches, num_items)

    def logged(self, loss: Tensor) -> Tensor:
        """Return a batch's part of the loss to log."""
        return loss * self._logged_factor

    def _whole_count(self, num_batches: int, num_items: Any) -> Any:
        """Estimate the labels of a whole step from recent ones, so that a short answer counts less than a long one."""
        self._num_steps = min(self._num_steps + 1, _NUM_RECENT_STEPS)
        deviation = num_items / num_batches - self._items_per_batch
        self._items_per_batch = self._items_per_batch + deviation / self._num_steps
        if not self._model_takes_count:
            return _nonzero(self._num_whole_batches * self._items_per_batch)
        # A loss per label would swing with the length of the answers. The model therefore averages over the step's own
        # labels, and their weight enters only the gradient.
        expected = _nonzero(num_items + (self._num_whole_batches - num_batches) * self._items_per_batch)
        own = _nonzero(num_items) * self._logged_factor
        weight = own / expected
        # With DataParallel, the count is repeated for each device.
        self._gradient_factor *= weight.mean() if isinstance(weight, Tensor) else weight
        return own

    def _before_forward(self, module: Any, args: Any, kwargs: dict[str, Any]) -> None:
        if kwargs.get("num_items_in_batch") is not None and torch.is_grad_enabled():
            self._model_takes_count = True

    def _backward(self, backward: Callable[..., Any], loss: Tensor, **kwargs: Any) -> Any:
        factor = self._gradient_factor
        if isinstance(factor, Tensor):
            factor = factor.to(loss.device)
        return backward(loss if factor is None else loss * factor, **kwargs)


def _nonzero(count: Any) -> Any:
    """Replace a count of 0 with 1. A part of a step may lack labels although no whole step does."""
    return count + (count == 0)
