"""Keeps the batch of a recipe when more or fewer learners train it, and adapts the optimizer where that fails.

The learners first divide the recipe's gradient accumulation in proportion to their speed. What remains is the *growth*
G, the combined batch over the recipe's. With a learner's examples per second r, its batch b and the recipe's batch B:

    G = Σ r / (B · n)        n = Σ r · (r / b) / Σ r

A merged update is about as long as the learners' updates are on average, so the model takes n steps per second. It has
to cover the recipe's distance in 1/G of the steps, on gradients that are √G times less noisy (arXiv 2205.10287):

    rate ← rate · √G        weight decay ← weight decay · √G        β₁ ← β₁^G

The decay and the momentum thus span the same examples as in the recipe. Adam's β₂ stays as it is, because its bias
correction assumes a constant value, so that a change during a run would make the steps jump.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

# The square root assumes that noise dominates the gradient, which ends as the batch grows. A recipe at its best rate
# tolerates twice that rate on 16 learners, but diverges at four times.
MAX_SCALED_GROWTH = 4.0


class Contributor(NamedTuple):
    """The speed of a learner, and the ways in which its step can be shortened."""

    examples_per_second: float
    part_size: float
    num_parts: int


class Scaling(NamedTuple):
    """How an optimizer follows the growth of the batch. ``factor`` multiplies the rate and the weight decay."""

    factor: float = 1.0
    momentum_power: float = 1.0


def divide_batch(recipe_batch: float, contributors: Sequence[Contributor]) -> list[int]:
    """Return how many parts of its step each learner takes, from one to all of them."""
    step_seconds = recipe_batch / sum(one.examples_per_second for one in contributors)
    exact = [min(max(step_seconds * one.examples_per_second / one.part_size, 1), one.num_parts) for one in contributors]
    nearest = [round(count) for count in exact]
    if sum(count * one.part_size for count, one in zip(nearest, contributors, strict=True)) >= recipe_batch:
        return nearest
    # With less than the recipe's batch, a loop that counts its own steps would end before the run.
    return [math.ceil(round(count, 6)) for count in exact]


def batch_growth(recipe_batch: float, contributors: Sequence[Contributor], counts: Sequence[int]) -> float:
    """Return G, given how many parts each learner takes."""
    total = sum(one.examples_per_second for one in contributors)
    steps_per_second = 0.0
    for one, count in zip(contributors, counts, strict=True):
        own_steps_per_second = one.examples_per_second / (count * one.part_size)
        steps_per_second += own_steps_per_second * one.examples_per_second / total
    return total / (recipe_batch * steps_per_second)


def scaling_for(growth: float) -> Scaling:
    """Return the scaling of Adam or Muon for a growth G."""
    scaled_growth = min(growth, MAX_SCALED_GROWTH)
    return Scaling(math.sqrt(scaled_growth), scaled_growth)
