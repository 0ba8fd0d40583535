"""Clips a learner's gradient as data-parallel training would, by the norm of the mean over all M learners.

A learner that clips by its own norm n gives a hard batch no more weight than an easy one. On small batches, that biases
the gradient, and no merge can undo it: DPO and reward models become overconfident, and GRPO learns more slowly.

The gradients of the other learners are not known. They are mostly independent noise, and their norm is typically the
median m of this learner's recent norms. With the script's limit c:

    N = √(n² + (M - 1) m²) / M        g ← g · min(c / N, 1)

No gradient stays longer than M c, at which it would add c to the mean.
"""

from __future__ import annotations

from collections import deque

import torch
from torch import Tensor

_NUM_RECENT = 15


class CombinedClipping:
    """Keeps the recent gradient norms of one learner. It never waits for the device that they are on."""

    def __init__(self) -> None:
        self._recent: deque[Tensor] = deque(maxlen=_NUM_RECENT)

    def correction(self, norm: Tensor, max_norm: float, num_learners: float) -> Tensor:
        """Record the norm of a gradient, and return the factor to apply after it has been clipped to ``max_norm``."""
        own = norm.float().nan_to_num(nan=0.0, posinf=0.0)  # an overflow must not affect later steps
        self._recent.append(own)
        typical = torch.stack(tuple(self._recent)).sort().values[(len(self._recent) - 1) // 2]
        combined = torch.hypot(own, typical * (num_learners - 1) ** 0.5) / num_learners
        return own.clamp(min=max_norm) / combined.clamp(min=max_norm)
