"""Bounds how much the squared gradients of two learners differ because of their batches and their clipping.

With the batch b and the limit L of the norm, the receiver's squares are those of the sender times

    1                          if the gradient is mostly signal,
    b_sender / b_receiver      if it is mostly noise, and
    (L_receiver / L_sender)²   if it is clipped.

Neither learner knows the mixture, so the receiver compares its first gradient with the sender's second moment, and
limits the ratio to the range of these three. Between equal learners, one unusual gradient therefore changes nothing.
Between others, the moment only moves toward a measured value, so errors do not compound over many replacements.
"""

import math
from typing import NamedTuple

from hf_diloco.algorithm.clipping import RETURN_STEPS


class GradientConditions(NamedTuple):
    """The examples in a learner's step, and the norm to which it clips a typical gradient."""

    batch_size: float = 1.0
    max_norm: float = math.inf

    @property
    def is_valid(self) -> bool:
        return 0 < self.batch_size < math.inf and self.max_norm > 0

    def followed_by(self, latest: GradientConditions, weight: float) -> GradientConditions:
        """Return the conditions of a second moment in which a step with the ``latest`` ones has this ``weight``."""
        batch_size = 1 / ((1 - weight) / self.batch_size + weight / latest.batch_size)
        if math.inf in (self.max_norm, latest.max_norm):
            return GradientConditions(batch_size, latest.max_norm)

        # When the number of learners changes, `clipping` moves to the new limit at this pace.
        return GradientConditions(batch_size, self.max_norm * (latest.max_norm / self.max_norm) ** (1 / RETURN_STEPS))


def scale_bounds(sender: GradientConditions, receiver: GradientConditions) -> tuple[float, float]:
    """Return the lowest and the highest ratio of the receiver's squared gradients to the sender's."""
    ratios = [1.0, sender.batch_size / receiver.batch_size]
    if sender.max_norm != receiver.max_norm:
        limit_ratio = receiver.max_norm / sender.max_norm
        ratios.append(limit_ratio * limit_ratio)
    return min(ratios), max(ratios)
