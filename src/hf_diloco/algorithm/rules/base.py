"""The interface of a merge rule: what it declares, what it is told about a merge, and the step that it returns."""

from __future__ import annotations

import math
import statistics
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, NamedTuple

from hf_diloco.algorithm.damping import Damping
from hf_diloco.core.settings import SyncerConfig

if TYPE_CHECKING:
    from hf_diloco.algorithm.merged_update import MergedUpdate
    from hf_diloco.core.fragments import Fragment, FragmentLayout, Shape


@dataclass(frozen=True)
class Context:
    """The facts about one merge. They all come from the event tape in a replay.

    Attributes:
        num_learners: The number of working learners, whether or not they are in this round.
        scale: The part of an outer step that the round takes (see weighting.py).
        num_steps: The steps since the fragment's previous merge.
        outer_step: The step of the version that the merge creates.
        upload_encoding: The encoding whose rounding noise the updates contain.
        damping: Present if the merge is whitened. It has the factor of the learners' rate.
    """

    num_learners: int = 1
    scale: float = 1.0
    num_steps: float = math.inf
    outer_step: float = math.inf
    upload_encoding: str = "fp32"
    damping: Damping | None = None


class OuterStep(NamedTuple):
    """The step Θ ← Θ - lr (Δ + momentum · b), where Δ and the momentum buffer b are as the rule has left them."""

    lr: float
    momentum: float = 0.0


class Rule(ABC):
    """Turns the merged updates of one fragment into outer steps.

    A rule has no state that changes. The momentum buffer belongs to the update, and is saved in checkpoints.
    The class attributes and class methods declare what the rule needs of the rest of the run.
    """

    accumulation: ClassVar[str]  # how merge.py combines the updates of a round
    description: ClassVar[str | None] = None  # for the model card, if the name does not suffice
    clips_together: ClassVar[bool] = False  # Learners clip their gradients as for the combined batch (clipping.py).
    lengthens_memory: ClassVar[bool] = False  # Learners raise Adam's second beta (batch_scaling.py).
    damps: ClassVar[bool] = False  # Learners lower their rate by `rate_factor`.
    orthogonalizes: ClassVar[bool] = False  # A merge of several learners takes the time of an orthogonalization.

    def __init__(self, fragment: Fragment, layout: FragmentLayout, config: SyncerConfig) -> None:
        self.fragment = fragment
        self.layout = layout
        self.config = config
        self.adapters = [part for part in fragment.slices if part.name in layout.adapters]

    @classmethod
    def step_scale(cls, share: float) -> float:
        """Return the factor of the outer step for a round with the given share of the work.

        RDA keeps the length of one update. Parts that are mostly independent add up to it by their squares.
        """
        return math.sqrt(share)

    @classmethod
    def rate_factor(cls, size: float) -> float:
        """Return the factor for the learners' rate, if their updates have this :meth:`size` at the script's rate."""
        return 1.0

    def size(self, update: MergedUpdate, context: Context) -> float | None:
        """Return the size of an update relative to the weights, or None if the rule does not follow it."""
        return None

    def relative_size(self, update: MergedUpdate) -> float:
        """Return ‖Δ‖ / ‖Θ‖ over the fragment's adapters, or else over its matrices."""
        if not self.adapters:
            return update.relative_norm()
        # An update changes the adapted layer less than it changes the factors.
        rank = statistics.median_low(_relative_rank(self.layout.shapes[part.name]) for part in self.adapters)
        return math.sqrt(rank) * update.relative_norm(self.adapters)

    @abstractmethod
    def step(self, update: MergedUpdate, context: Context) -> OuterStep:
        """Pass ``update`` through the rule's stages, and return the step to take along it."""

    def nesterov_step(self, update: MergedUpdate, context: Context, boost: float, momentum: float) -> OuterStep:
        """Return a step with Nesterov momentum, whose length is multiplied by ``boost``.

        The rule's own ``momentum`` comes with its :meth:`normalization`, and one learner gets none. An explicit
        `outer_momentum` replaces both, and lengthens the step as in SGD.
        """
        lr = self.config.outer_lr * boost * context.scale
        explicit_momentum = self.config.outer_momentum
        if explicit_momentum:
            update.add_to_momentum(explicit_momentum)
            return OuterStep(lr, explicit_momentum)
        if explicit_momentum == 0 or context.num_learners == 1:
            update.drop_momentum()
            return OuterStep(lr)
        length_ratio = update.add_to_momentum(momentum)
        return OuterStep(lr * self.normalization(momentum, length_ratio), momentum)

    def normalization(self, momentum: float, length_ratio: float) -> float:
        """Return the factor for Δ + μ b, given ‖Δ‖ / ‖Δ + μ b‖. By default, momentum changes only the direction."""
        return length_ratio


def _relative_rank(shape: Shape) -> float:
    shorter, longer = sorted((1, 1, *shape))[-2:]
    return shorter / longer
