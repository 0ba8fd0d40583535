"""Clips a learner's gradient as data-parallel training would, by the norm of the mean over all M learners.

A learner that clips by its own norm n gives a hard batch no more weight than an easy one. On small batches, that biases
the gradient, and no merge can undo it: DPO and reward models become overconfident, and GRPO learns more slowly.

The gradients of the other learners are not known. They are mostly independent noise, and their norm is typically the
median m of this learner's recent norms. With the script's limit c:

    N(n) = √(n² + (M - 1) m²) / M        g ← g · min(c / N(n), 1) · k

Adam ignores a constant factor, but needs hundreds of steps to adjust to a new one. When M changes, k therefore changes
so that a typical gradient keeps its length. It then returns to 1, where a restarted learner begins, slowly enough for
Adam to follow. It must not follow m, because that would hide from Adam that the gradients grow, and slow down GRPO.
"""

from collections import deque

import torch
from torch import Tensor

_NUM_RECENT = 15
RETURN_STEPS = 5000  # the time constant of k; that of Adam is usually 1,000 steps or less


class CombinedClipping:
    """Keeps the recent gradient norms of one learner. It never waits for the device that they are on."""

    def __init__(self) -> None:
        self._recent: deque[Tensor] = deque(maxlen=_NUM_RECENT)
        self._num_learners: float | None = None  # at the previous step
        self._scale: Tensor | None = None  # k, from its first use

    def begin_step(self, num_learners: float) -> bool:
        """Return whether this step needs a :meth:`correction`. A learner that has always been alone needs none."""
        if num_learners > 1 or self._scale is not None:
            return True
        self._num_learners = 1
        return False

    def correction(self, norm: Tensor, max_norm: float, num_learners: float) -> Tensor:
        """Record the norm of a gradient, and return the factor to apply after it has been clipped to ``max_norm``."""
        own = norm.float().nan_to_num(nan=0.0, posinf=0.0)
        self._recent.append(norm.float())
        typical = _finite_median(torch.stack(tuple(self._recent)))

        def factor(length: Tensor, num_learners: float) -> Tensor:
            combined = torch.hypot(length, typical * (num_learners - 1) ** 0.5) / num_learners
            return length.clamp(min=max_norm) / combined.clamp(min=max_norm)

        self._scale = torch.ones_like(own) if self._scale is None else self._scale ** (1 - 1 / RETURN_STEPS)
        if self._num_learners is not None and self._num_learners != num_learners:
            self._scale *= factor(typical, self._num_learners) / factor(typical, num_learners)
        self._num_learners = num_learners
        return factor(own, num_learners) * self._scale


def _finite_median(norms: Tensor) -> Tensor:
    """Return the lower median of the norms that did not overflow, or 0 if all did."""
    middle = (norms.isfinite().sum(0, keepdim=True) - 1).clamp(min=0) // 2
    return norms.sort().values.gather(0, middle)[0].nan_to_num(nan=0.0, posinf=0.0)
