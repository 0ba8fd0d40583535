"""The boost B and the momentum μ of the default merge rule, `rms`, for M working learners.

    size = √(rank / width) · ‖Δ‖ / ‖Θ‖        B = √(0.02 / size), between 1 and min(M^0.22, 2 - 1 / √M)
    μ = (1 - 1 / √M) · min(n / 24, 1)         n is the number of steps since the fragment's previous merge

At a low learning rate, progress is limited by the length of the steps. Adam on the combined batch would gain more from
its lower noise than the merge does, and the boost supplies the difference. At a high rate, the learners' own steps
already overshoot, and a boost would only add noise. Weak directions get the whole boost, and dominant ones √B.
Updates far above a size of 0.02 may be damped instead (see damping.py).

Momentum averages out the noise of successive merges, but it also delays them. The inner optimizer already averages
over 10 to 20 steps, so merges that are closer together get less of it. The direction of the updates turns quickly
at first, so μ is 0 until the run is 6 n steps old. That matters on slow links, which allow no frequent early merges.

An adapter, such as LoRA, is the one special case. Each of its two factors learns in proportion to the other, so a lag
or a missing boost would compound. It is therefore boosted as a whole, without momentum or orthogonalization. Its size
counts the rank, because an update changes the layer less than the factors. For other matrices, rank / width is 1.

Stored runs replay only with the constants that they were trained with, so new ones need a `SyncerConfig.revision`.
"""

from __future__ import annotations

import math
import statistics

import numpy as np
from torch import Tensor

from hf_diloco.algorithm.balance import Balance
from hf_diloco.algorithm.damping import UNBOOSTED_SIZE
from hf_diloco.core.fragments import Fragment, FragmentLayout, Shape

_BOOST_EXPONENT = 0.22  # fitted to DPO of an adapter at a low rate, whose margin is very sensitive to it
FULL_MOMENTUM_STEPS = 24
_NUM_EARLY_INTERVALS = 6
_NUM_SAMPLES = 8192  # estimates a norm without a pass over the fragment


class StepRule:
    """Chooses the coefficients of a fragment's outer steps. ``outer_boost`` multiplies the excess of B over 1."""

    def __init__(
        self, fragment: Fragment, layout: FragmentLayout, outer_boost: float, *, delays_momentum: bool = False
    ) -> None:
        adapters = [part for part in fragment.slices if part.name in layout.adapters]
        # The weights of normalization layers are so large that a few samples of them would outweigh the matrices.
        matrices = [part for part in fragment.slices if len(part.shape) > 1 and part.num_parameters]
        parts = adapters or matrices or fragment.slices
        ranks = [_relative_rank(layout.shapes[part.name]) for part in adapters]
        self._relative_rank = statistics.median_low(ranks or [1.0])
        self._has_momentum = not adapters
        self._num_early_intervals = _NUM_EARLY_INTERVALS if delays_momentum else 0
        self._outer_boost = outer_boost
        # An even stride would keep hitting the same few columns of a matrix.
        stride = (sum(part.num_parameters for part in parts) // _NUM_SAMPLES) | 1
        self._sampled = np.concatenate([part.offset + np.arange(0, part.num_parameters, stride) for part in parts])

    def balance(self, size: float, num_learners: int, num_steps: float, outer_step: float = math.inf) -> Balance:
        """Return the coefficients for the merged update of at least two learners, given its :meth:`size`."""
        max_excess = 1 - num_learners**-0.5
        excess = float(np.clip(math.sqrt(UNBOOSTED_SIZE / size), 1, num_learners**_BOOST_EXPONENT)) - 1
        excess = min(excess, max_excess)
        is_early = outer_step < self._num_early_intervals * num_steps
        return Balance(
            boost_factor=excess / max_excess,
            momentum_factor=min(num_steps / FULL_MOMENTUM_STEPS, 1.0) if self._has_momentum and not is_early else 0.0,
            kept_length=math.sqrt(1 + self._outer_boost * excess),
        )

    def size(self, delta: Tensor, value: Tensor) -> float:
        """Return the size of a merged update, relative to the fragment's global value."""
        return math.sqrt(self._relative_rank * self._squares(delta) / self._squares(value))

    def _squares(self, flat: Tensor) -> float:
        """Return a sum of squares that is never zero."""
        return max(float(np.square(flat.numpy(force=True)[self._sampled], dtype=np.float64).sum()), 1e-100)


def _relative_rank(shape: Shape) -> float:
    shorter, longer = sorted((1, 1, *shape))[-2:]
    return shorter / longer
