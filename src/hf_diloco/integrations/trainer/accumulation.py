"""Lets a Trainer take a part of its gradient accumulation, as ``--recipe-learners`` asks."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from accelerate.utils import recursively_apply
from torch import Tensor
from transformers import Trainer

from hf_diloco.core.module_hooks import uncopied
from hf_diloco.data.readers.batch import Batch, Part
from hf_diloco.integrations.shared.division.decision import BatchDivision
from hf_diloco.integrations.shared.division.weights import RecentLabels, nonzero
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.integrations.trainer.known_losses import prepares_ahead
from hf_diloco.protocol.schedule import StepSpec


def trainer_step(trainer: Trainer) -> StepSpec:
    """Describe the optimizer step of a Trainer."""
    args = trainer.args
    num_parts = 1 if prepares_ahead(trainer) else args.gradient_accumulation_steps
    return StepSpec(trainer.get_total_train_batch_size(args), num_parts)


class _WatchedCount(Tensor):
    """A count of labels that notes whether anything is computed from it. The results are plain tensors."""

    plain: Tensor
    is_used = False

    @classmethod
    def of(cls, count: Tensor) -> _WatchedCount:
        watched = count.as_subclass(cls)
        watched.plain = count
        return watched

    def use(self) -> Tensor:
        self.is_used = True
        return self.plain

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = recursively_apply(cls.use, (args, kwargs or {}), test_type=lambda one: isinstance(one, cls))
        return func(*args, **kwargs)


class DividedLoss:
    """Makes some batches of a step, or a part of one, stand for all, however the script normalizes its loss.

    The script sees the batches and the labels of a whole step as its divisors, so each term of its loss keeps its
    weight. The result is then scaled up. The gradient is scaled by the mean share, so that a batch counts the same in
    steps of different sizes, and the logged loss by the step's own share.

    A loss per label is averaged over the step's own labels, or it would swing with the length of the answers. Their
    weight among the labels of a whole step enters only the gradient. A loss that ignores the count gets no such weight.

    The counts of labels stay on their device, so nothing waits for it.
    """

    def __init__(self, trainer: Trainer, division: BatchDivision, hooks: Hooks) -> None:
        self._args = trainer.args
        self.batch: Batch | None = None  # that is being trained
        self._division = division
        self._recent_labels = RecentLabels()
        self._num_steps = 0
        self._gradient_factor = 1.0
        self._logged_factor = 1.0
        self._label_weight: Any = None
        self._uses_count = trainer.compute_loss_func is not None
        self._watched: _WatchedCount | None = None
        hooks.override(trainer.accelerator, "backward", self._backward)
        model: Any = trainer.model
        hooks.callback(uncopied(model.register_forward_pre_hook(self._before_forward, with_kwargs=True)).remove)

    def begin_step(self, batches: Sequence[Batch], num_items: Any, mean_batches: float) -> tuple[int, Any]:
        """Return the numbers of batches and of labels that the script should see, given those of the step.

        ``mean_batches`` is the number of batches in the learner's average step, whether or not they are divided.
        """
        self._label_weight = None
        num_whole_batches = self._args.gradient_accumulation_steps
        parts = [batch.part or Part(1.0, 1.0) for batch in batches]
        if mean_batches == num_whole_batches and all(batch.part is None for batch in batches):
            self._gradient_factor = self._logged_factor = 1.0
            return len(batches), num_items
        self._gradient_factor = num_whole_batches / mean_batches
        self._logged_factor = num_whole_batches / len(batches)
        if num_items is None:
            return num_whole_batches, None
        self._num_steps += 1
        count = nonzero(num_items) * self._logged_factor
        step_share = sum(part.share for part in parts) / num_whole_batches
        mean_share = sum(part.mean_share for part in parts) / len(parts)
        self._label_weight = count / (self._recent_labels.whole_count(num_items, step_share) * mean_share)
        return num_whole_batches, self._watch(count)

    def logged(self, loss: Tensor) -> Tensor:
        """Return a batch's part of the loss to log."""
        return loss * self._logged_factor

    def _watch(self, count: Any) -> Any:
        """Find out whether the loss is divided by the count outside the model, as in TRL's ``SFTTrainer``."""
        if not isinstance(count, Tensor):
            # Trainer counts in tensors, so the script has counted for its own loss.
            self._uses_count = True
        # The first step needs no correction, and shows whether the model takes `num_items_in_batch`. Such a model,
        # which may be compiled or sharded, therefore receives a plain tensor and never a `_WatchedCount`.
        if self._uses_count or self._num_steps == 1:
            return count
        self._watched = _WatchedCount.of(count)
        return self._watched

    def _before_forward(self, module: Any, args: Any, kwargs: dict[str, Any]) -> None:
        if kwargs.get("num_items_in_batch") is not None and torch.is_grad_enabled():
            self._uses_count = True

    def _backward(self, backward: Callable[..., Any], loss: Tensor, **kwargs: Any) -> Any:
        if self._watched is not None and self._watched.is_used:
            self._uses_count = True
        if self.batch is not None:
            self._division.measure(loss, self.batch)
        if self._uses_count and (weight := self._label_weight) is not None:
            # With DataParallel, the count is repeated for each device.
            loss = loss * (weight.mean().to(loss.device) if isinstance(weight, Tensor) else weight)
        elif self.batch is not None:
            loss = self._division.weighted(loss, self.batch)
        return backward(loss if self._gradient_factor == 1 else loss * self._gradient_factor, **kwargs)
