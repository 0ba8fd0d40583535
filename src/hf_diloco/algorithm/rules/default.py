"""The default merge rule, `rms`.

Θ is a fragment's global value, M the number of working learners, and φ(x) = x / ‖x‖. The merged update Δ has the mean
direction of the learners' updates, and each of its rows keeps the root mean square of their lengths (merge.py).
One learner's update is applied as it is. With several, the outer step depends on the size of the update:

    size = ‖Δ‖ / ‖Θ‖

Small updates come from a low learning rate, where progress is limited by the length of the steps. Adam on the combined
batch would gain more from its lower noise than the merge does, so the step is *boosted*.

Large updates are mostly noise. Each learner has only a part of the batch, and it leaves the region in which its
gradients also hold for the others. They are *damped*: the learners lower their rate, and the outer step makes up for it
in the weak directions of Δ, whose noise the merge has reduced.

To try a variant, edit this file. Stored runs replay only with the code that they were trained with, so a released
change needs a new revision (core/revisions.py), and moves the previous rule to retired.py.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable
from typing import TYPE_CHECKING

from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.rules.base import Context, OuterStep, Rule
from hf_diloco.core.settings import SyncerConfig

if TYPE_CHECKING:
    from hf_diloco.algorithm.merged_update import MergedUpdate
    from hf_diloco.core.fragments import FragmentSlice, Shape

UNBOOSTED_SIZE = 0.02  # Smaller updates are boosted, and larger ones may be damped.
MIN_RATE_FACTOR = 0.5
# Damping begins only when the factor would be this low, at a size of 0.057. A run whose updates stay smaller, as in
# most fine-tuning, is limited by the length of its steps, and would lose from a lower rate. The factor then moves in
# discrete levels (protocol/syncer/damping_control.py), and returns to 1 at a size of 0.022.
FIRST_RATE_FACTOR = 2**-0.75
BOOST_EXPONENT = 0.22  # fitted to DPO of an adapter at a low rate, whose margin is very sensitive to it
# The inner optimizer already averages over 10 to 20 steps, so merges that are closer together get less momentum.
FULL_MOMENTUM_STEPS = 24


class DefaultRule(Rule):
    """Boosts small updates, damps large ones, and lengthens the weak directions of both."""

    accumulation = "rms"
    description = "average in which each row keeps its typical length (rms)"
    clips_together = True
    keeps_gradient_norm = True
    damps = True
    first_rate_factor = FIRST_RATE_FACTOR

    # The direction of the updates turns quickly at first, so an undamped step has no momentum for this many intervals.
    # That matters on slow links, which allow no frequent early merges.
    num_early_intervals = 6

    @classmethod
    def rate_factor(cls, size: float) -> float:
        """Return c = √(0.02 / size), between 1/2 and 1. The protocol also keeps it above 1 / √M."""
        return max(math.sqrt(UNBOOSTED_SIZE / max(size, UNBOOSTED_SIZE)), MIN_RATE_FACTOR)

    @classmethod
    def orthogonalizes(cls, config: SyncerConfig, parameter_names: Iterable[str]) -> bool:
        return True

    def step(self, update: MergedUpdate, context: Context) -> OuterStep:
        if context.num_learners == 1:
            return self.nesterov_step(update, context, boost=1.0, momentum=0.0)
        if context.damping is not None:
            return self._damped_step(update, context, context.damping)
        return self._boosted_step(update, context)

    def _boosted_step(self, update: MergedUpdate, context: Context) -> OuterStep:
        """Take the step for updates that were trained at the script's own rate.

        B = √(0.02 / size), between 1 and min(M^0.22, 2 - 1 / √M)
        Δ ← orthogonalize(Δ)                 This includes embeddings.
        b ← μ b + Δ                          μ = (1 - 1 / √M) · min(steps / 24, 1)
        Θ ← Θ - B ‖Δ‖ φ(Δ + μ b)
        """
        noise_reduction = 1 - context.num_learners**-0.5
        wanted_boost = max(math.sqrt(UNBOOSTED_SIZE / self.size(update)), 1)
        excess = min(wanted_boost - 1, context.num_learners**BOOST_EXPONENT - 1, noise_reduction)
        boost = 1 + self.config.outer_boost * excess

        # Weak directions get the whole boost, and dominant ones √B. Each of an adapter's two factors learns in
        # proportion to the other, so a missing boost or a lag would compound. It gets the whole boost and no momentum.
        update.orthogonalize(context.upload_encoding, min_gain=math.sqrt(boost) / boost, skipped=self.layout.adapters)

        momentum = noise_reduction * min(context.num_steps / FULL_MOMENTUM_STEPS, 1.0)
        is_early = context.outer_step < self.num_early_intervals * context.num_steps
        if is_early or self._adapters():
            momentum = 0.0
        return self.nesterov_step(update, context, boost, momentum)

    def _damped_step(self, update: MergedUpdate, context: Context, damping: Damping) -> OuterStep:
        """Take the step for updates that were trained at c times the script's rate.

        b ← Δ + μ ‖Δ‖ φ(b)                   μ = √(1 - c) · min(steps / 24, 1)
        Δ ← ‖Δ‖ φ(Δ + μ b)
        Θ ← Θ - whiten(Δ)                    An average direction gains 1 / c, and a dominant one c.
        """
        # The momentum comes first, because the rounding errors of successive updates cancel in their sum, and whitening
        # would amplify them. It is normalized, so that the large updates at the start do not outweigh the later ones.
        momentum = math.sqrt(1 - damping.rate_factor) * min(context.num_steps / FULL_MOMENTUM_STEPS, 1.0)
        update.turn_toward_momentum(momentum)
        update.whiten(damping)
        return OuterStep(self.config.outer_lr * context.scale)

    def size(self, update: MergedUpdate) -> float:
        """Return ‖Δ‖ / ‖Θ‖ over the fragment's adapters, or else over its matrices."""
        if adapters := self._adapters():
            # An update changes the adapted layer less than it changes the factors.
            rank = statistics.median_low(_relative_rank(self.layout.shapes[part.name]) for part in adapters)
            return math.sqrt(rank) * update.relative_norm(adapters)
        # The weights of normalization layers are so large that they would outweigh the matrices.
        matrices = [part for part in self.fragment.slices if len(part.shape) > 1 and part.num_parameters]
        return update.relative_norm(matrices or self.fragment.slices)

    def _adapters(self) -> list[FragmentSlice]:
        return [part for part in self.fragment.slices if part.name in self.layout.adapters]


def _relative_rank(shape: Shape) -> float:
    shorter, longer = sorted((1, 1, *shape))[-2:]
    return shorter / longer
