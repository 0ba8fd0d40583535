"""The rules that pass the merged update straight to SGD with Nesterov momentum.

DiLoCo (arXiv 2311.08105) and Decoupled DiLoCo (arXiv 2604.21428) use this outer optimizer:

    b ← μ b + Δ          Θ ← Θ - lr (Δ + μ b)

This momentum also lengthens the step, by up to 1 + μ / (1 - μ), so lr and μ must be tuned together for each number of
learners and length of run. Unless `outer_momentum` is given, the momentum changes only the direction of the step, and
grows with the number of working learners M:

    μ = 1 - 1 / √M       Θ ← Θ - lr ‖Δ‖ φ(Δ + μ b)       φ(x) = x / ‖x‖

`outer_boost` multiplies lr by 1 + outer_boost · (1 - 1 / √M).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hf_diloco.algorithm.rules.base import Context, OuterStep, Rule

if TYPE_CHECKING:
    from hf_diloco.algorithm.merged_update import MergedUpdate


class Nesterov(Rule):
    """The outer step that the rules of this module share."""

    def step(self, update: MergedUpdate, context: Context) -> OuterStep:
        noise_reduction = 1 - context.num_learners**-0.5
        boost = 1 + self.config.outer_boost * noise_reduction
        return self.nesterov_step(update, context, boost, momentum=noise_reduction)


class Rda(Nesterov):
    """Takes the radial-directional average of each row."""

    accumulation = "rda"
    description = "radial-directional average"


class RdaPerTensor(Nesterov):
    """Takes the radial-directional average of each tensor, and the plain average of embeddings, as in the paper."""

    accumulation = "rda-per-tensor"


class Average(Nesterov):
    """Takes the plain average. The result of a user's merge function (custom.py) is treated like one."""

    accumulation = "average"

    @classmethod
    def step_scale(cls, share: float) -> float:
        return share
