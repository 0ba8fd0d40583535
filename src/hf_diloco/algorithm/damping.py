"""Damping, which trades the learners' learning rate for a longer outer step when their updates are large.

Large updates are mostly noise. Each learner has only a part of the batch, and it leaves the region in which its
gradients also hold for the others. So the M learners multiply their rate by a factor c, and the syncer makes up for it
in the weak directions of the merged update, whose noise the merge has reduced:

    c = √(0.02 / size), between max(1 / √M, 1 / 2) and 1        size = ‖Δ‖ / ‖Θ‖ at the script's own rate

This continues the boost of step_rule.py below 1. protocol/syncer/damper.py decides when it applies. A damped outer step
has three parts:

    b ← Δ + μ ‖Δ‖ φ(b)          μ = √(1 - c) · min(n / 24, 1)        φ(x) = x / ‖x‖
    u = ‖Δ‖ φ(Δ + μ b)
    Θ ← Θ - whiten(u)           see whitening.py

The momentum comes first, because the rounding errors of successive updates cancel in their sum, and whitening would
amplify them. It is normalized, so that the large updates at the start of a run do not outweigh the later ones.

Stored runs replay only with the constants that they were trained with, so new ones need a `SyncerConfig.revision`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from torch import Tensor

from hf_diloco.algorithm.codec import slabs
from hf_diloco.algorithm.merge import squared_norm
from hf_diloco.algorithm.orthogonalize import BLOCK_ROWS, matrix_shape
from hf_diloco.algorithm.step_rule import FULL_MOMENTUM_STEPS, UNBOOSTED_SIZE
from hf_diloco.core.settings import SyncerConfig, given_settings

MIN_RATE_FACTOR = 0.5
_FIRST_REVISION = 3
_MIN_NORM = 1e-18  # Quotients of norms above this stay within the range of fp32.


class Damping(NamedTuple):
    """The choices for a damped merge. The event tape stores them, because they depend on timing."""

    rate_factor: float  # This is the mean c of the steps in its updates.
    block_rows: int  # Matrices are whitened in blocks of at most this many rows.


def typical_width(shapes: Iterable[Sequence[int]]) -> int:
    """Return the shorter side of a model's matrices, as the median over all parameters."""
    widths = sorted((min(matrix_shape(shape)), math.prod(shape)) for shape in shapes)
    num_left = sum(size for _, size in widths) / 2
    for width, size in widths:
        num_left -= size
        if num_left <= 0:
            return width
    return 0


def may_damp(config: SyncerConfig, width: int, *, has_adapter: bool) -> bool:
    """Return whether a run's settings and model allow damping. Adapters and narrow matrices have little to whiten."""
    is_default_rule = config.revision >= _FIRST_REVISION and config.merge == "rms" and config.on_arrival == "carry"
    has_explicit_step = bool(given_settings(config).keys() & {"outer_lr", "outer_momentum", "outer_boost"})
    return is_default_rule and not has_explicit_step and not has_adapter and width > BLOCK_ROWS


def rate_factor_for(size: float) -> float:
    """Return c for updates of a given size, before the limit that the number of learners sets."""
    return max(math.sqrt(UNBOOSTED_SIZE / max(size, UNBOOSTED_SIZE)), MIN_RATE_FACTOR)


def add_momentum_(delta: Tensor, buffer: Tensor, rate_factor: float, num_steps: float) -> None:
    """Update the flat ``buffer`` b, and replace the pseudogradient ``delta`` of ``num_steps`` steps with u."""
    momentum = math.sqrt(1 - rate_factor) * min(num_steps / FULL_MOMENTUM_STEPS, 1.0)
    length = _norm(delta)
    decay = momentum * length / max(_norm(buffer), _MIN_NORM)
    for step, mean in zip(slabs(delta), slabs(buffer), strict=True):
        mean.mul_(decay).add_(step)
        step.add_(mean * momentum)
    delta.mul_(length / max(_norm(delta), _MIN_NORM))


def _norm(flat: Tensor) -> float:
    return math.sqrt(sum(map(squared_norm, slabs(flat))))
