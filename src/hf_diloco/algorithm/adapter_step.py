"""The one special case of the default merge rule: the outer step of an adapter, such as LoRA.

Other matrices get the boost only in their weak directions (see orthogonalize.py). Each of an adapter's two factors
learns in proportion to the other, so a dominant direction that misses the boost in both falls further behind at every
step. An adapter is therefore boosted as a whole. That overshoots at high learning rates, so the boost and the momentum
fade out as the update grows. Its size is

    √(rank / width) · ‖Δ‖ / ‖Θ‖

because it changes the layer less than it changes the factors. Stored runs replay only with the constants that they
were trained with, so new ones need a new name for the rule.
"""

from __future__ import annotations

import math
import statistics

import numpy as np
from torch import Tensor

from hf_diloco.algorithm.balance import Balance
from hf_diloco.core.fragments import Fragment, FragmentLayout, Shape

_SMALL_SIZE = 0.01
_LARGE_SIZE = 0.03
_NUM_SAMPLES = 8192  # estimates a norm without a pass over the fragment


class AdapterStep:
    """Measures the updates of a fragment's adapter tensors. It must have at least one."""

    def __init__(self, fragment: Fragment, layout: FragmentLayout) -> None:
        parts = [part for part in fragment.slices if part.name in layout.adapters]
        self._relative_rank = statistics.median_low(_relative_rank(layout.shapes[part.name]) for part in parts)
        # An even stride would keep hitting the same few columns of a matrix.
        stride = (sum(part.num_parameters for part in parts) // _NUM_SAMPLES) | 1
        self._sampled = np.concatenate([part.offset + np.arange(0, part.num_parameters, stride) for part in parts])

    def balance(self, delta: Tensor, value: Tensor, num_learners: int) -> Balance:
        """Return the coefficients of the fragment's outer step, given its merged update and its global value."""
        size = math.sqrt(self._relative_rank * self._squares(delta) / max(self._squares(value), 1e-100))
        smallness = float(np.interp(size, (_SMALL_SIZE, _LARGE_SIZE), (1.0, 0.0)))
        # The product of the two factors gets a boost of at most √M, which is what Adam gains from the combined batch.
        limit = min((num_learners**0.25 - 1) / (1 - num_learners**-0.5), 1.0)
        return Balance(boost_factor=smallness * limit, momentum_factor=smallness / 2, kept_length=1.0)

    def _squares(self, flat: Tensor) -> float:
        return float(np.square(flat.numpy(force=True)[self._sampled], dtype=np.float64).sum())


def _relative_rank(shape: Shape) -> float:
    shorter, longer = sorted((1, 1, *shape))[-2:]
    return shorter / longer
