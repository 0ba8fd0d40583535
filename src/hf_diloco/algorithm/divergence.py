"""Averages in a learner that has trained for long without a global update. The paper has no such rule.

Such a learner has *diverged*: it has learned by itself much of what the others have learned, and adding both would
overshoot. It keeps its parameters, and reports their distance Δ from the current global ones. The global model moves
toward them by the learner's share d of the tokens since the two parted, and the other updates get the rest of the step:

    Θ ← Θ - d · Σ w Δ / Σ w - (1 - d) · (outer step of the others)
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor


def share_of_diverged(num_diverged_tokens: float, num_round_tokens: float, num_missed_tokens: float) -> float:
    """Return d, given the tokens of the diverged updates, of their whole round, and of the merges that they missed."""
    return num_diverged_tokens / (num_missed_tokens + num_round_tokens)


def average_in_(value: Tensor, mean_distance: Tensor, share: float) -> None:
    """Move the global parameters toward those of the diverged learners. ``mean_distance`` is overwritten."""
    value.sub_(mean_distance.mul_(share))
