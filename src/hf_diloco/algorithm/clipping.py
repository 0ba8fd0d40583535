"""Clips a learner's gradient as data-parallel training would, by the norm of the mean over all M learners.

A learner that clips by its own norm n gives a hard batch no more weight than an easy one. On small batches, that biases
the gradient, and no merge can undo it: DPO and reward models become overconfident, and GRPO learns more slowly.

The gradients of the other learners are not known. They are mostly independent noise, and their norm is typically the
median m of this learner's recent norms. With the script's limit c:

    N(n) = √(n² + (M - 1) m²) / M        g ← g · min(c / N(n), 1) · k

The factor k gives a typical gradient the length min(m, c) that it has without other learners. Adam ignores a constant
factor, but needs hundreds of steps to adjust to a new one, so without k its steps would grow when learners join.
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

    def correction(self, norm: Tensor, max_norm: float, num_learners: float, *, keeps_norm: bool = True) -> Tensor:
        """Record the norm of a gradient, and return the factor to apply after it has been clipped to ``max_norm``.

        Without ``keeps_norm``, k is 1 and an overflow counts as a norm of zero, as the `balanced` rule requires.
        """
        own = norm.float().nan_to_num(nan=0.0, posinf=0.0)
        self._recent.append(norm.float() if keeps_norm else own)
        typical = _finite_median(torch.stack(tuple(self._recent)))

        def factor(length: Tensor) -> Tensor:
            combined = torch.hypot(length, typical * (num_learners - 1) ** 0.5) / num_learners
            return length.clamp(min=max_norm) / combined.clamp(min=max_norm)

        return factor(own) / factor(typical) if keeps_norm else factor(own)


def _finite_median(norms: Tensor) -> Tensor:
    """Return the lower median of the norms that did not overflow, or 0 if all did."""
    middle = (norms.isfinite().sum(0, keepdim=True) - 1).clamp(min=0) // 2
    return norms.sort().values.gather(0, middle)[0].nan_to_num(nan=0.0, posinf=0.0)
