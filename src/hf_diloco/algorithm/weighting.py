"""How much an update counts: its weight within a round, and the part of an outer step that the round takes.

The paper weights an update by tokens² / steps and gives every round a whole outer step. A late update, which is merged
in a round of its own, then moves the model as far as all other learners together. By default, an update instead counts
by its share of all the work that was done in the same time, whichever round it falls into:

    w = √(tokens · steps)        s = min(Σ r · steps / (R · n), 1)

Here r is a learner's tokens per second, R the sum over all working learners, and n the mean of the steps by tokens.
"""

import math
from collections.abc import Mapping
from typing import Protocol


class Work(Protocol):
    """The amount of training in an update."""

    @property
    def tokens(self) -> float: ...

    @property
    def steps(self) -> int: ...


def token_weight(tokens: int, steps: int) -> float:
    """Return the paper's weight, tokens² / steps, or 0 if ``steps`` is 0. Negative inputs raise ``ValueError``."""
    if tokens < 0 or steps < 0:
        raise ValueError(f"tokens and steps must not be negative, got tokens={tokens}, steps={steps}")
    return tokens * tokens / steps if steps else 0.0


def update_weight(tokens: int, steps: int, *, is_diverged: bool) -> float:
    """Return an update's weight within its round, such that every token counts alike.

    Adam divides the gradient by its noise, which already favors a batch by the square root of its size. The weight
    supplies the other square root. The update of a diverged learner is a whole model, and counts by its tokens.
    """
    return float(tokens) if is_diverged else steps * math.sqrt(tokens / steps)


def share_of_step(increments: Mapping[int, Work], rates: Mapping[int, float]) -> float:
    """Return the part of an outer step that these updates have earned, given every working learner's token rate.

    Each inner step earns its learner's share of the total rate. The merged update is about as long as their mean
    by tokens, in which a late one would otherwise count twice: by its length and by its weight.
    """
    earned_steps = math.fsum(rates[learner_id] * update.steps for learner_id, update in increments.items())
    num_tokens = sum(update.tokens for update in increments.values())
    mean_steps = sum(update.tokens * update.steps for update in increments.values()) / num_tokens
    return min(earned_steps / (math.fsum(rates.values()) * mean_steps), 1.0)
