"""Applies algorithm/clipping.py wherever Trainer or a training loop calls ``accelerator.clip_grad_norm_``."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from hf_diloco.algorithm.clipping import CombinedClipping
from hf_diloco.integrations.shared.overrides import Override
from hf_diloco.learner.rank import Rank
from hf_diloco.learner.weight_decay import normalizes_gradients


class GradientClipping:
    """Corrects the gradients after the script has clipped them. The norm that the script sees is unchanged.

    This lengthens most gradients, so it is limited to optimizers whose step does not grow with them. DeepSpeed clips
    inside its own step, and leaves no gradients to correct.

    Args:
        accelerator: The script's accelerator, if it has one.
        optimizer: The inner optimizer.
        learner: This rank of the learner, whose schedule has the number of learners.
    """

    def __init__(self, accelerator: Any, optimizer: Any, learner: Rank) -> None:
        self._learner = learner
        self._parts: dict[int, CombinedClipping] = defaultdict(CombinedClipping)  # by the id of their first parameter
        self._override = None
        if accelerator is not None and normalizes_gradients(optimizer):
            self._override = Override(accelerator, "clip_grad_norm_", self._clip)

    def end(self) -> None:
        """Restore the script's own clipping. Safe to call more than once."""
        if self._override is not None:
            self._override.remove()

    def _clip(
        self, clip: Callable[..., Any], parameters: Tensor | Iterable[Tensor], max_norm: float, norm_type: float = 2
    ) -> Any:
        num_learners = self._learner.schedule.num_clipped_together
        if num_learners == 1 or norm_type != 2 or not 0 < max_norm < math.inf:
            return clip(parameters, max_norm, norm_type)
        weights = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        norm = clip(weights, max_norm, norm_type)
        if isinstance(norm, Tensor) and weights:
            whole = norm.full_tensor() if isinstance(norm, DTensor) else norm
            _scale_gradients(weights, self._parts[id(weights[0])].correction(whole, max_norm, num_learners))
        return norm


@torch.no_grad()
def _scale_gradients(weights: list[Tensor], factor: Tensor) -> None:
    for weight in weights:
        gradient = weight.grad.to_local() if isinstance(weight.grad, DTensor) else weight.grad
        if gradient is not None:
            gradient.mul_(factor.to(gradient.device))
