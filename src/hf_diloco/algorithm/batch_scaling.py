"""Keeps the batch of a recipe when more or fewer learners train it, and adapts the optimizer where that fails.

The learners first divide the recipe's gradient accumulation in proportion to their speed. A learner whose share is 1.5
batches alternates between one and two, and none takes more than its script. If that is not enough, the slower ones take
a part of a batch, if their loss allows it, in one of the sizes of `part_sizes`. What remains is the *growth* G, the
combined batch over the recipe's. With a learner's examples per second r, its mean batch b and the recipe's batch B:

    G = Σ r / (B · n)        n = Σ r · (r / b) / Σ r

A merged update is about as long as the learners' updates are on average, so the model takes n steps per second. It has
to cover the recipe's distance in 1/G of the steps, on gradients that are √G times less noisy (arXiv 2205.10287):

    rate ← rate · √G        weight decay ← weight decay · √G        β₁ ← β₁^G

The decay and the momentum thus span the same examples as in the recipe. β₁ is never raised: Adam's bias correction
assumes a constant value, so that would make the steps too long early in a run.

Each of M learners sees only a part of the combined batch, so its second moment forgets a rare
token before that token returns. Adam then pushes the token's probability down at full speed, and the model ends up
predicting it too rarely. The default rule therefore lets the second moment span the examples of the combined batch:

    β₂ ← β₂^(1/M)
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from hf_diloco.algorithm.part_sizes import part_sizes, sizes_around

# The square root assumes that noise dominates the gradient, which ends as the batch grows. A recipe at its best rate
# tolerates twice that rate on 16 learners, but diverges at four times.
MAX_SCALED_GROWTH = 4.0
MAX_RAISED_BETA = 0.999  # This is Adam's default. A script that has a higher β₂ keeps it.
# Measured speeds vary by about this much, which is no reason to give up steps of a constant size.
_WHOLE_PARTS_TOLERANCE = 0.1


class Contributor(NamedTuple):
    """The speed of a learner, and the ways in which its step can be shortened.

    Its parts are its batches. ``num_slices`` is their examples per rank, or 1 if they cannot be divided.
    """

    examples_per_second: float
    part_size: float
    num_parts: int
    num_slices: int = 1

    @property
    def min_count(self) -> float:
        """The smallest share of a batch that it can train."""
        return part_sizes(self.num_slices)[0] / self.num_slices


class Scaling(NamedTuple):
    """How an optimizer follows the growth of the batch."""

    rate_factor: float = 1.0
    decay_factor: float = 1.0
    momentum_power: float = 1.0


def divide_batch(recipe_batch: float, contributors: Sequence[Contributor]) -> list[float]:
    """Return how many parts of its step each learner takes on average, from its ``min_count`` to all parts.

    Parts are sliced only if whole ones would enlarge the batch. In a recipe for all the learners, none is.
    """
    counts = _counts(recipe_batch, [one._replace(num_slices=1) for one in contributors])
    is_enlarged = round(batch_growth(recipe_batch, contributors, counts), 2) > 1
    return _counts(recipe_batch, contributors) if is_enlarged else counts


def _counts(recipe_batch: float, contributors: Sequence[Contributor]) -> list[float]:
    step_seconds = recipe_batch / sum(one.examples_per_second for one in contributors)
    counts = [step_seconds * one.examples_per_second / one.part_size for one in contributors]
    whole_counts = [_nearest_whole(count, one) for count, one in zip(counts, contributors, strict=True)]
    whole_batch = sum(count * one.part_size for count, one in zip(whole_counts, contributors, strict=True))
    are_nearly_whole = all(map(_is_near, counts, whole_counts, strict=False))
    if are_nearly_whole and math.isclose(whole_batch, recipe_batch):
        counts = whole_counts
    return [min(max(count, one.min_count), one.num_parts) for count, one in zip(counts, contributors, strict=True)]


def _nearest_whole(count: float, contributor: Contributor) -> float:
    """Round to whole parts, or to one of the fixed sizes if the count is clearly less than one part."""
    if count >= 1 or _is_near(count, 1):
        return round(count)
    return sizes_around(count * contributor.num_slices, contributor.num_slices).nearest / contributor.num_slices


def _is_near(count: float, whole_count: float) -> bool:
    return math.isclose(count, whole_count, rel_tol=_WHOLE_PARTS_TOLERANCE)


def batch_growth(recipe_batch: float, contributors: Sequence[Contributor], counts: Sequence[float]) -> float:
    """Return G, given how many parts each learner takes."""
    total = sum(one.examples_per_second for one in contributors)
    steps_per_second = 0.0
    for one, count in zip(contributors, counts, strict=True):
        own_steps_per_second = one.examples_per_second / (count * one.part_size)
        steps_per_second += own_steps_per_second * one.examples_per_second / total
    return total / (recipe_batch * steps_per_second)


def scaling_for(growth: float) -> Scaling:
    """Return the scaling of Adam or Muon for a growth G.

    Only the rate follows G exactly. The decay and the momentum follow the nearest whole G or 1/G, because optimizers
    such as torchao's compile their step again for each value of these.
    """
    growth = min(growth, MAX_SCALED_GROWTH)
    whole_growth = float(round(growth)) if growth >= 1 else 1 / round(1 / growth)
    return Scaling(math.sqrt(growth), math.sqrt(whole_growth), max(whole_growth, 1.0))


def raised_beta(beta: float, memory_factor: float) -> float:
    """Return the β₂ with which Adam's second moment spans ``memory_factor`` times as many steps."""
    return max(beta, min(math.pow(beta, 1 / memory_factor), MAX_RAISED_BETA))
