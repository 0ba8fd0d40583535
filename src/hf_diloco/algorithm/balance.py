"""The `balanced` merge rule of release 0.6. Its stored runs replay only with these constants.

It interpolates between three cases, by the size of the merged update and its cosine with the outer momentum:

    Update               Boost and momentum   Dominant directions
    small                full                 keep their length
    large, persistent    less                 keep their persistent part
    large, fluctuating   full                 are shortened

A model whose matrices are mostly thin counts as an adapter, which is not orthogonalized and gets less momentum.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

_SMALL_SIZE = 0.01  # ‖Δ‖ / ‖Θ‖
_LARGE_SIZE = 0.03
_PERSISTENT_COSINE = 0.25  # between Δ and the outer momentum
_MAX_ADAPTER_RANK = 1 / 8  # of the width; the median layer of a whole model has about 1 / 4
_NUM_SAMPLES = 8192  # estimates the cosine of a dense update to about 0.01, without a pass over the fragment


class Balance(NamedTuple):
    """The coefficients of an outer step. The two factors are between 0 and 1."""

    boost_factor: float = 1.0
    momentum_factor: float = 1.0  # an explicit momentum is left as it is
    kept_length: float = 0.0  # the multiple of its length that every direction has at least, after the boost


def relative_rank(shapes: Iterable[Sequence[int]]) -> float:
    """Return rank / width if most trainable matrices are as thin as the factors of an adapter, and 1 otherwise."""
    sides = [sorted(shape)[-2:] for shape in shapes if len(shape) > 1 and min(shape) > 0]
    typical = statistics.median_high([shorter / longer for shorter, longer in sides] or [1.0])
    return typical if typical <= _MAX_ADAPTER_RANK else 1.0


def measure_balance(delta: Tensor, value: Tensor, momentum: Tensor | None, rank: float = 1.0) -> Balance:
    """Return the coefficients for a merged update, given the global value, any momentum and the `relative_rank`."""
    update = _sample(delta)
    size = math.sqrt(rank) * _norm(update) / _norm(_sample(value))
    largeness = _ramp(size, _SMALL_SIZE, _LARGE_SIZE)
    cosine = 0.0
    if momentum is not None:
        previous = _sample(momentum)
        cosine = float((update * previous).sum()) / (_norm(update) * _norm(previous))
    damping = largeness * _ramp(cosine, 0.0, _PERSISTENT_COSINE)
    return Balance(
        boost_factor=1 - damping,
        momentum_factor=1 - damping / 2 if rank == 1 else (1 - damping) / 2,
        kept_length=1 - largeness * (1 - max(cosine, 0.0)),
    )


def _sample(tensor: Tensor) -> NDArray[np.float64]:
    stride = (tensor.numel() // _NUM_SAMPLES) | 1  # an even one would keep hitting the same few columns of a matrix
    return tensor.view(-1)[::stride].numpy(force=True).astype(np.float64)


def _norm(values: NDArray[np.float64]) -> float:
    """Return a norm that is never zero. It avoids BLAS, whose rounding depends on the number of threads."""
    return max(math.sqrt(np.square(values).sum()), 1e-100)


def _ramp(value: float, start: float, end: float) -> float:
    return min(max((value - start) / (end - start), 0.0), 1.0)
