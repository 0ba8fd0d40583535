"""The one special case of the default merge rule: the outer step of an adapter, such as LoRA.

Other matrices get the boost only in their weak directions (see orthogonalize.py). Each of an adapter's two factors
learns in proportion to the other, so a dominant direction that misses the boost in both falls further behind at every
step. An adapter is therefore scaled as a whole, without momentum. Its boost is at most

    B = √(0.03 / size), between M^-0.22 and M^0.22        size = √(rank / width) · ‖Δ‖ / ‖Θ‖

At a low learning rate, the product of the two factors then gains a little less than √M, which Adam would gain from the
combined batch if the gradients were pure noise. At a high rate, the learners' factors move far apart, and a shorter
step adds less of their noise. The size counts the rank, because an update changes the layer less than the factors.

Stored runs replay only with the constants that they were trained with, so new ones need a new name for the rule.
"""

from __future__ import annotations

import math
import statistics

import numpy as np
from torch import Tensor

from hf_diloco.core.fragments import Fragment, FragmentLayout, Shape

_NEUTRAL_SIZE = 0.03
_BOOST_EXPONENT = 0.22  # fitted to DPO at a low rate, whose margin is very sensitive to it
_NUM_SAMPLES = 8192  # estimates a norm without a pass over the fragment


class AdapterStep:
    """Measures the updates of a fragment's adapter tensors. It must have at least one."""

    def __init__(self, fragment: Fragment, layout: FragmentLayout) -> None:
        parts = [part for part in fragment.slices if part.name in layout.adapters]
        self._relative_rank = statistics.median_low(_relative_rank(layout.shapes[part.name]) for part in parts)
        # An even stride would keep hitting the same few columns of a matrix.
        stride = (sum(part.num_parameters for part in parts) // _NUM_SAMPLES) | 1
        self._sampled = np.concatenate([part.offset + np.arange(0, part.num_parameters, stride) for part in parts])

    def max_boost(self, delta: Tensor, value: Tensor, num_learners: int) -> float:
        """Return the limit on the fragment's boost, given its merged update and its global value."""
        size = math.sqrt(self._relative_rank * self._squares(delta) / max(self._squares(value), 1e-100))
        limit = num_learners**_BOOST_EXPONENT
        return float(np.clip(math.sqrt(_NEUTRAL_SIZE / max(size, 1e-100)), 1 / limit, limit))

    def _squares(self, flat: Tensor) -> float:
        return float(np.square(flat.numpy(force=True)[self._sampled], dtype=np.float64).sum())


def _relative_rank(shape: Shape) -> float:
    shorter, longer = sorted((1, 1, *shape))[-2:]
    return shorter / longer
