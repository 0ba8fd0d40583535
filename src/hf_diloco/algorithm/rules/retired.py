"""The default rules of earlier releases. Their stored runs replay only with this code, so it must not change."""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from hf_diloco.algorithm.rules.base import Context, OuterStep, Rule
from hf_diloco.core.settings import SyncerConfig

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray
    from torch import Tensor

    from hf_diloco.algorithm.merged_update import MergedUpdate

# The names of task heads in Transformers, PEFT, timm and torchvision.
_TASK_HEAD = re.compile(r"(^|\.)(classifier|classification_head|score|qa_outputs)\.|^(timm_model\.)?(head|fc)\.")
# These belong to `balanced`.
_SMALL_SIZE = 0.01  # ‖Δ‖ / ‖Θ‖
_LARGE_SIZE = 0.03
_PERSISTENT_COSINE = 0.25  # between Δ and the outer momentum
_MAX_ADAPTER_RANK = 1 / 8  # of the width; the median layer of a whole model has about 1 / 4
_NUM_SAMPLES = 8192  # estimates the cosine of a dense update to about 0.01, without a pass over the fragment


class RmsRevision3(Rule):
    """The rule of release 0.12. It boosts small updates, and takes another kind of step for large ones."""

    accumulation = "rms"
    description = "average in which each row keeps its typical length (rms)"
    clips_together = True
    keeps_gradient_norm = True
    damps = True
    first_rate_factor = 2**-0.75
    num_early_intervals = 6  # An undamped step has no momentum in these.

    @classmethod
    def rate_factor(cls, size: float) -> float:
        return max(math.sqrt(0.02 / max(size, 0.02)), 0.5)

    @classmethod
    def orthogonalizes(cls, config: SyncerConfig, parameter_names: Iterable[str]) -> bool:
        return True

    def size(self, update: MergedUpdate, context: Context) -> float:
        return self.relative_size(update)

    def step(self, update: MergedUpdate, context: Context) -> OuterStep:
        if context.num_learners == 1:
            return self.nesterov_step(update, context, boost=1.0, momentum=0.0)
        momentum_share = min(context.num_steps / 24, 1.0)
        if context.damping is not None:
            update.turn_toward_momentum(math.sqrt(1 - context.damping.rate_factor) * momentum_share)
            update.whiten(context.damping)
            return OuterStep(self.config.outer_lr * context.scale)
        noise_reduction = 1 - context.num_learners**-0.5
        wanted_boost = max(math.sqrt(0.02 / self.size(update, context)), 1)
        boost = 1 + self.config.outer_boost * min(wanted_boost - 1, context.num_learners**0.22 - 1, noise_reduction)
        update.orthogonalize(context.upload_encoding, min_gain=math.sqrt(boost) / boost, skipped=self.layout.adapters)
        is_early = context.outer_step < self.num_early_intervals * context.num_steps
        momentum = 0.0 if is_early or self.adapters else noise_reduction * momentum_share
        return self.nesterov_step(update, context, boost, momentum)


class RmsRevision2(RmsRevision3):
    """The rule of release 0.11, which never damps."""

    damps = False


class RmsRevision1(RmsRevision2):
    """The rule of releases 0.7 to 0.10, whose momentum begins at once."""

    num_early_intervals = 0


class Orthogonal(Rule):
    """Orthogonalizes all matrices except embeddings, which also shortens their dominant directions."""

    accumulation = "rda"

    @classmethod
    def orthogonalizes(cls, config: SyncerConfig, parameter_names: Iterable[str]) -> bool:
        return True

    def step(self, update: MergedUpdate, context: Context) -> OuterStep:
        if context.num_learners > 1 and self.orthogonalizes(self.config, self.layout.shapes):
            update.orthogonalize(context.upload_encoding)
        boost = 1 + self.config.outer_boost * self._boost_share(context.num_learners)
        return self.nesterov_step(update, context, boost, momentum=1 - context.num_learners**-0.5)

    def _boost_share(self, num_learners: int) -> float:
        return 1 - math.pow(num_learners, -0.5)


class Auto(Orthogonal):
    """The rule of releases up to 0.5. A classifier gets the whole boost, and no orthogonalization without one."""

    notice = "merge rule of release 0.5 (--merge auto updates it)"

    @classmethod
    def orthogonalizes(cls, config: SyncerConfig, parameter_names: Iterable[str]) -> bool:
        return config.outer_boost > 0 or not is_classifier(parameter_names)

    def _boost_share(self, num_learners: int) -> float:
        return float(num_learners > 1) if is_classifier(self.layout.shapes) else super()._boost_share(num_learners)


def is_classifier(parameter_names: Iterable[str]) -> bool:
    """Return whether a model with these trainable parameters has a classification head."""
    return any(map(_TASK_HEAD.search, parameter_names))


class Balanced(Orthogonal):
    """The rule of release 0.6.

    It interpolates between three cases, by the size of the merged update and its cosine with the outer momentum:

        Update               Boost and momentum   Dominant directions
        small                full                 keep their length
        large, persistent    less                 keep their persistent part
        large, fluctuating   full                 are shortened

    A model whose matrices are mostly thin counts as an adapter, which is not orthogonalized and gets less momentum.
    """

    clips_together = True

    def step(self, update: MergedUpdate, context: Context) -> OuterStep:
        if context.num_learners == 1:
            return super().step(update, context)
        rank = relative_rank(self.layout.shapes.values())
        balance = measure_balance(update.delta, update.value, update.momentum, rank)
        noise_reduction = 1 - context.num_learners**-0.5
        boost = 1 + self.config.outer_boost * noise_reduction * balance.boost_factor
        if rank == 1:
            update.orthogonalize(context.upload_encoding, min_gain=balance.kept_length / boost)
        return self.nesterov_step(update, context, boost, noise_reduction * balance.momentum_factor)


class Balance(NamedTuple):
    """The coefficients of a step of `balanced`. The two factors are between 0 and 1."""

    boost_factor: float
    momentum_factor: float
    kept_length: float  # the multiple of its length that every direction has at least, after the boost


def relative_rank(shapes: Iterable[Sequence[int]]) -> float:
    """Return rank / width if most trainable matrices are as thin as the factors of an adapter, and 1 otherwise."""
    sides = [sorted(shape)[-2:] for shape in shapes if len(shape) > 1 and min(shape) > 0]
    typical = statistics.median_high([shorter / longer for shorter, longer in sides] or [1.0])
    return typical if typical <= _MAX_ADAPTER_RANK else 1.0


def measure_balance(delta: Tensor, value: Tensor, momentum: Tensor | None, rank: float = 1.0) -> Balance:
    """Return the coefficients for a merged update, given the global value, any momentum and the `relative_rank`."""
    update = _sample(delta)
    size = math.sqrt(rank) * _norm(update) / _norm(_sample(value))
    largeness = _ramp(size, _SMALL_SIZE, _LARGE_SIZE)
    cosine = 0.0
    if momentum is not None:
        previous = _sample(momentum)
        cosine = float((update * previous).sum()) / (_norm(update) * _norm(previous))
    damping = largeness * _ramp(cosine, 0.0, _PERSISTENT_COSINE)
    return Balance(
        boost_factor=1 - damping,
        momentum_factor=1 - damping / 2 if rank == 1 else (1 - damping) / 2,
        kept_length=1 - largeness * (1 - max(cosine, 0.0)),
    )


def _sample(tensor: Tensor) -> NDArray[np.float64]:
    stride = (tensor.numel() // _NUM_SAMPLES) | 1  # an even one would keep hitting the same few columns of a matrix
    return tensor.view(-1)[::stride].double().numpy(force=True)


def _norm(values: NDArray[np.float64]) -> float:
    """Return a norm that is never zero. It avoids BLAS, whose rounding depends on the number of threads."""
    return max(math.sqrt((values * values).sum()), 1e-100)


def _ramp(value: float, start: float, end: float) -> float:
    return min(max((value - start) / (end - start), 0.0), 1.0)
