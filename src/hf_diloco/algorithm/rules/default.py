"""The default merge rule, `rms`.

Θ is a fragment's global value, and M the number of working learners. The merged update D covers k steps, and the share
s of all work in them (weighting.py). It has the mean direction of the learners' updates, and each of its rows keeps the
root mean square of their lengths (merge.py). One learner's update is applied as it is. With several, everything follows
from the *size* σ of the noise in D. The learners trained at c times their rate, and b is the outer momentum.

    ν = min((1 - cos(D, b)) (1 + 8/k), 1)       This falls to 0 as D continues the direction of the earlier steps.
    σ = ν² ‖D‖ / (c ‖Θ‖)
    c' = √(0.02 / σ)                            The learners use this next. It is between 1/2 and 1.
    B = (0.085 √(k/24) / σ)^0.4                 This is the boost, between c^(1/3) and M^0.15. Its ν is 1 at first.
    μ = 0.7 (1 - c/√M) · min(k/24, 1)           This is 0 at the start of a run.
    z² = (1 + μ)² + μ⁴ / (1 - μ²)               The momentum would lengthen pure noise by z.

    D ← equalize(D)
    b ← μb + D
    Θ ← Θ - √s B (D + μb) / z

In a run from scratch, the lower bound of B falls from c^(1/3) on four learners to c on twelve. B is then also
multiplied by L. The schedule is at the share q of its peak, and whitening multiplies a dominant direction by a.

    L = 0.03 √(k/24) q c ‖Θ‖ / ‖D‖              This is between 1 and 1/a.

At a very low rate, the dominant direction is all that matters, and L gives it back its length. A fragment with an
adapter has its own boost, and no momentum.

Little noise means a low learning rate, where progress is limited by the length of the steps. Adam on the combined batch
would gain more from its lower noise than the merge does, so the boost and the momentum lengthen the step.

With much noise, a learner leaves the region in which its gradients also hold for the others. It is *damped*: it lowers
its rate, and the equalization makes up for that in the weak directions of D, whose noise the merge has reduced. A run
from scratch gains from this *whitening* at any size of noise, and always gets it. Whitening harms a quiet fine-tuning.

benchmarks/quality/grid.py chose the constants. To try a variant, edit this file.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.rules.base import Context, OuterStep, Rule

if TYPE_CHECKING:
    from hf_diloco.algorithm.merged_update import MergedUpdate

UNDAMPED_SIZE = 0.02
MIN_RATE_FACTOR = 0.5
WHITENING_POWER = 1.25  # With 1, whitening would only make up for the lower rate.
SCRATCH_FACTOR = 0.6  # A run from scratch is whitened at least as much as this rate factor implies.
LOW_RATE_SIZE = 0.03  # after the usual interval at the peak rate. Adam at 1e-4 changes weights of 0.02 by this much.

USUAL_STEPS = 24  # the default interval
UNBOOSTED_SIZE = 0.085  # after that many steps
# These two were fitted to DPO at a low rate, whose progress changes by twice as much as the boost.
BOOST_EXPONENT = 0.15
ADAPTER_BOOST_EXPONENT = 0.22
LARGE_FLEET = 12  # learners. The power in `_least_boost` is then 1/3 on four learners, and 1 from twelve on.
NUM_AGREEING_INTERVALS = 6  # The first updates agree whatever their noise, and a boost would make them overshoot.

MAX_MOMENTUM = 0.7
NUM_EARLY_INTERVALS = 3  # The direction of the updates turns so quickly at first that these have no momentum.
INNER_MEMORY_STEPS = 8  # The inner optimizer's own momentum gives successive updates a cosine of about 8 / (k + 8).


class DefaultRule(Rule):
    """Lengthens steady progress and the weak directions of an update, and damps its noise."""

    accumulation = "rms"
    description = "average in which each row keeps its typical length (rms)"
    clips_together = True
    lengthens_memory = True
    damps = True
    orthogonalizes = True

    @classmethod
    def rate_factor(cls, size: float) -> float:
        """Return c'. The protocol rounds it to discrete levels, and limits it for few learners."""
        return max(math.sqrt(UNDAMPED_SIZE / max(size, UNDAMPED_SIZE)), MIN_RATE_FACTOR)

    def size(self, update: MergedUpdate, context: Context) -> float:
        """Return the size of the noise in an update, at the rate that the learners really had."""
        size = self.relative_size(update)
        if self.adapters:
            return size
        novelty = (1 - update.cosine_with_momentum()) * (1 + INNER_MEMORY_STEPS / max(context.num_steps, 1))
        return size * min(max(novelty, 1e-3), 1.0) ** 2

    def step(self, update: MergedUpdate, context: Context) -> OuterStep:
        if context.num_learners == 1:
            return self.nesterov_step(update, context, boost=1.0, momentum=0.0)
        rate_factor = context.damping.rate_factor if context.damping else 1.0
        boost = self._boost(update, rate_factor, context) * self._low_rate_boost(update, context)
        self._equalize(update, context, boost)
        return self.nesterov_step(update, context, boost, self._momentum(rate_factor, context))

    def _boost(self, update: MergedUpdate, rate_factor: float, context: Context) -> float:
        """Return B. By default it stays below 2, at which a direction that has converged would oscillate."""
        is_early = context.outer_step < NUM_AGREEING_INTERVALS * context.num_steps
        size = (self.relative_size(update) if is_early else self.size(update, context)) / rate_factor
        if self.adapters:
            # Each of its two factors learns in proportion to the other, so a short step also slows the later ones.
            wanted = math.sqrt(UNDAMPED_SIZE / size)
            limit = math.pow(context.num_learners, ADAPTER_BOOST_EXPONENT)
        else:
            # Like a random walk, the noise grows with the square root of the steps.
            wanted = math.pow(UNBOOSTED_SIZE * math.sqrt(max(context.num_steps, 1) / USUAL_STEPS) / size, 0.4)
            limit = math.pow(context.num_learners, BOOST_EXPONENT)
        boost = min(wanted, limit, 2 - 1 / math.sqrt(context.num_learners))
        least = _least_boost(context)
        return max(1 + self.config.outer_boost * (max(boost, least) - 1), least)

    def _equalize(self, update: MergedUpdate, context: Context, boost: float) -> None:
        """Lengthen the weak directions of each matrix, including the embeddings."""
        if context.damping is None:
            # This is cheap, because its blocks are small. It leaves a dominant direction B^(2/3) of the boost.
            update.orthogonalize(context.upload_encoding, min(boost ** (-1 / 3), 1.0), skipped=self.layout.adapters)
        else:
            # An average direction gains up to w^-1.25, and a dominant one w^1.25.
            update.whiten(Damping(_dominant_gain(context.damping), context.damping.block_rows))
            update.scale_vectors(1 / context.damping.rate_factor)

    def _low_rate_boost(self, update: MergedUpdate, context: Context) -> float:
        """Return L. It judges by the peak rate, so that it does not undo the warm-up or the decay of a usual one."""
        damping = context.damping
        if damping is None or not damping.is_from_scratch:
            return 1.0
        size = self.relative_size(update) / damping.rate_factor
        low_size = LOW_RATE_SIZE * math.sqrt(max(context.num_steps, 1) / USUAL_STEPS) * damping.rate_share
        return min(max(low_size / size, 1.0), 1 / _dominant_gain(damping))

    def _momentum(self, rate_factor: float, context: Context) -> float:
        """Return μ. Frequent merges get less, because the inner optimizer already averages over them."""
        is_early = context.outer_step < NUM_EARLY_INTERVALS * context.num_steps
        if is_early or self.adapters:  # The lag of momentum would slow an adapter, as short steps do.
            return 0.0
        noise_reduction = 1 - rate_factor / math.sqrt(context.num_learners)
        return MAX_MOMENTUM * noise_reduction * min(context.num_steps / USUAL_STEPS, 1.0)

    def normalization(self, momentum: float, length_ratio: float) -> float:
        """Return 1 / z. Independent updates then keep their length, and a lasting direction gains."""
        if self.config.outer_boost == 0:  # With this setting, momentum changes only the direction.
            return length_ratio
        return 1 / math.sqrt((1 + momentum) ** 2 + momentum**4 / (1 - momentum**2))


def _dominant_gain(damping: Damping) -> float:
    """Return the factor a by which whitening shortens a dominant direction."""
    whitening_factor = min(damping.rate_factor, SCRATCH_FACTOR) if damping.is_from_scratch else damping.rate_factor
    return math.pow(whitening_factor, WHITENING_POWER)


def _least_boost(context: Context) -> float:
    """Return the lower bound of B. Only a step that whitening lengthens is shortened."""
    if context.damping is None:
        return 1.0
    power = 1 / 3
    # Shorter steps help a large fleet that trains from scratch, but harm a small fleet and a fine-tuning.
    if context.damping.is_from_scratch:
        power = min(max(context.num_learners / LARGE_FLEET, power), 1.0)
    return math.pow(context.damping.rate_factor, power)
