"""Tracks a recent training loss for the status display, even if Trainer logs infrequently."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor
from transformers import Trainer
from transformers.trainer_utils import IntervalStrategy

from hf_diloco.integrations.shared.late_loss import LateLoss
from hf_diloco.integrations.shared.overrides import Override

_WINDOW_STEPS = 10


class RecentLoss:
    """Tracks the latest logged loss, or the mean loss of the last few steps if Trainer logs infrequently."""

    def __init__(self, trainer: Trainer | None = None) -> None:
        self._late = LateLoss()
        self._sum: Tensor | float = 0.0
        self._num_steps = 0
        self._override: Override | None = None
        if trainer and (
            trainer.args.logging_strategy != IntervalStrategy.STEPS or trainer.state.logging_steps > _WINDOW_STEPS
        ):
            self._override = Override(trainer, "training_step", self._training_step)

    @property
    def value(self) -> float | None:
        """The loss to display."""
        return self._late.get()

    def update(self, loss: object) -> None:
        """Record ``loss`` if it is a finite number."""
        self._late.put(loss)

    def step(self) -> float | None:
        """Count an optimizer step and return the loss to display."""
        self._num_steps += 1
        if isinstance(self._sum, Tensor) and (self.value is None or self._num_steps >= _WINDOW_STEPS):
            self._late.put(self._sum / self._num_steps)
            self._sum = 0.0
            self._num_steps = 0
        return self.value

    def close(self) -> None:
        """Remove the ``training_step`` override that records the loss."""
        if self._override is not None:
            self._override.remove()

    def _training_step(self, original: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        loss = original(*args, **kwargs)
        self._sum = self._sum + loss.detach().float()
        return loss
