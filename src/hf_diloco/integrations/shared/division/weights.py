"""Weights the loss of a part of a batch, so that the gradients of the parts add up to that of the whole batch.

Counts of labels stay on their device, so nothing waits for it.
"""

from collections import deque
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from hf_diloco.data.readers.batch import Batch
from hf_diloco.integrations.shared.division.reduction import Reduction
from hf_diloco.learner.uncompiled import uncompiled

_IGNORED_LABEL = -100


class RecentLabels:
    """Completes the labels of a part with those of the parts before it, which stand in for the other learners'."""

    def __init__(self) -> None:
        self._parts: deque[tuple[Any, float]] = deque()

    def whole_count(self, count: Any, share: float) -> Any:
        """Record the labels of a part with the given share of the examples, and return those of the whole."""
        self._parts.appendleft((count, share))
        total, covered, num_used = 0, 0.0, 0
        while num_used < len(self._parts) and covered < 1:
            count, share = self._parts[num_used]
            used_share = min(share, 1 - covered)
            total = total + count * (used_share / share)
            covered += used_share
            num_used += 1
        while len(self._parts) > num_used:
            self._parts.pop()
        return nonzero(total / covered)


class PartWeights:
    """Weights a loss that is the mean of its own batch, whether over examples or over labels.

    Args:
        has_known_loss: Whether the model averages over the ``labels`` of a batch, if the graph does not show that.
    """

    def __init__(self, *, has_known_loss: bool) -> None:
        self._has_known_loss = has_known_loss
        self._recent = RecentLabels()

    @uncompiled
    def weighted(self, loss: Tensor, batch: Batch) -> Tensor:
        """Return the loss of a batch, weighted by its size relative to the mean of the learner's batches."""
        part = batch.part
        if part is None:
            return loss
        count = self._count_labels(loss, batch.inputs)
        share = part.share if count is None else count / self._recent.whole_count(count, part.share)
        return loss * (share / part.mean_share)

    def _count_labels(self, loss: Tensor, inputs: Any) -> Tensor | None:
        reduction = Reduction.of(loss)
        if reduction.is_hidden and self._has_known_loss and isinstance(inputs, Mapping):
            labels = inputs.get("labels")
            return labels.ne(_IGNORED_LABEL).sum().to(loss.device) if isinstance(labels, Tensor) else None
        count = reduction.divisor
        if count is None or count.dim():
            return None
        if reduction.is_sum:  # A part without labels would have a gradient of 0 / 0.
            reduction.division.register_hook(lambda gradients, _: (gradients[0].where(count > 0, 0), *gradients[1:]))
        return count.float()


def nonzero(count: Any) -> Any:
    """Replace a count of 0 with 1. A part of a step may lack labels although no whole step does."""
    return count + (count == 0)
