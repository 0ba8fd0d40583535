"""Averages in a learner that has trained for long without a global update. The paper has no such rule.

Such a learner has *diverged*: it has learned by itself much of what the others have learned, and adding both would
overshoot. It keeps its parameters, and reports their distance Δ from the current global ones. The global model moves
toward them by the learner's share d of the tokens since the two parted, and the other updates get the rest of the step:

    Θ ← Θ - d · Σ w Δ / Σ w - (1 - d) · (outer step of the others)

If another diverged model is averaged in while Δ is in transit, the change of the global parameters since then is added
to Δ. Otherwise, what both have learned would be added twice, and what both lack would be removed twice.

Two models that were apart for most of their training have learned different features, and their average is worse than
either until further training has repaired it. A run that is about to end therefore keeps only one of them. On small
Llamas, the average did no harm until the steps apart exceeded both the steps together and a few hundred.

If equal learners return one by one after an outage, the result is the mean of their models, in any order. A model that
is behind by more steps than the run has left counts less, in proportion to its steps.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

_MIN_STEPS_APART = 200
_REPAIR_SHARE = 0.5  # of the steps apart


def is_too_far_apart(num_steps_together: int, num_steps_apart: int, num_steps_left: int) -> bool:
    """Return whether a run would end with a worse model if it averaged two, which have each taken the steps apart."""
    return max(num_steps_left, 0) < num_repair_steps(num_steps_together, num_steps_apart)


def num_repair_steps(num_steps_together: int, num_steps_apart: int) -> int:
    """Return how long the average of two models has to be trained until it is about as good as one of them."""
    is_long = num_steps_apart > max(num_steps_together, _MIN_STEPS_APART)
    return math.ceil(_REPAIR_SHARE * num_steps_apart) if is_long else 0


def weight_if_behind(num_own_steps: int, num_global_steps: int, num_steps_left: int) -> float:
    """Return the weight of a diverged model's tokens, given the steps that it and the global one have taken apart.

    A model with fewer steps sets the average back, so it counts less if the run ends before it can make up for them.
    """
    return num_own_steps / num_global_steps if num_own_steps + max(num_steps_left, 0) < num_global_steps else 1.0


def share_of_diverged(num_diverged_tokens: float, num_round_tokens: float, num_missed_tokens: float) -> float:
    """Return d, given the tokens of the diverged updates, of their whole round, and of the merges that they missed."""
    return num_diverged_tokens / (num_missed_tokens + num_round_tokens)


def rebase_(mean_distance: Tensor, earlier: Tensor, current: Tensor, weight: float) -> None:
    """Make the distances from ``earlier`` parameters, which have ``weight`` in the mean, relative to ``current``."""
    mean_distance.add_(current.sub(earlier).mul_(weight))


def average_in_(value: Tensor, mean_distance: Tensor, share: float) -> None:
    """Move the global parameters toward those of the diverged learners. ``mean_distance`` is overwritten."""
    value.sub_(mean_distance.mul_(share))
