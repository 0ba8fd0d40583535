"""Damping, which trades the learners' learning rate for a longer outer step when their updates are large.

Large updates are mostly noise. Each learner has only a part of the batch, and it leaves the region in which its
gradients also hold for the others. So the M learners multiply their rate by a factor c, and the syncer makes up for it
in the weak directions of the merged update, whose noise the merge has reduced:

    c = √(0.02 / size), between max(1 / √M, 1 / 2) and 1        size = ‖Δ‖ / ‖Θ‖ at the script's own rate

This continues the boost of step_rule.py below 1. protocol/syncer/damper.py decides when it applies. A damped outer step
has three parts, which whitening.py computes:

    b ← Δ + μ ‖Δ‖ φ(b)          μ = √(1 - c) · min(n / 24, 1)        φ(x) = x / ‖x‖
    u = ‖Δ‖ φ(Δ + μ b)
    Θ ← Θ - whiten(u)

The momentum comes first, because the rounding errors of successive updates cancel in their sum, and whitening would
amplify them. It is normalized, so that the large updates at the start of a run do not outweigh the later ones.

Stored runs replay only with the constants that they were trained with, so new ones need a `SyncerConfig.revision`.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from hf_diloco.algorithm.matrix_shapes import BLOCK_ROWS
from hf_diloco.core.settings import SyncerConfig, given_settings

UNBOOSTED_SIZE = 0.02
MIN_RATE_FACTOR = 0.5
_FIRST_REVISION = 3


class Damping(NamedTuple):
    """The choices for a damped merge. The event tape stores them, because they depend on timing."""

    rate_factor: float  # This is the mean c of the steps in its updates.
    block_rows: int  # Matrices are whitened in blocks of at most this many rows.


def may_damp(config: SyncerConfig, width: int, *, has_adapter: bool, uses_muon: bool) -> bool:
    """Return whether a run's settings, model and optimizer allow damping.

    Adapters and narrow matrices have little to whiten, and the updates of Muon are white already.
    """
    is_default_rule = config.revision >= _FIRST_REVISION and config.merge == "rms" and config.on_arrival == "carry"
    has_explicit_step = bool(given_settings(config).keys() & {"outer_lr", "outer_momentum", "outer_boost"})
    return is_default_rule and not (has_explicit_step or has_adapter or uses_muon) and width > BLOCK_ROWS


def rate_factor_for(size: float) -> float:
    """Return c for updates of a given size, before the limit that the number of learners sets."""
    return max(math.sqrt(UNBOOSTED_SIZE / max(size, UNBOOSTED_SIZE)), MIN_RATE_FACTOR)
