"""Weights the loss of a part of a batch, so that the gradients of the parts add up to that of the whole batch.

A part may lack labels although no whole batch does. Its mean is then 0 instead of NaN, also for the script. Counts of
labels stay on their device, so nothing waits for it.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor, nn

from hf_diloco.data.readers.batch import Batch
from hf_diloco.integrations.shared.division.models import has_known_loss
from hf_diloco.integrations.shared.division.operations import Function, OperationWatch, is_division, name_of, tensors_in
from hf_diloco.integrations.shared.division.reduction import IGNORED_LABEL, Reductions, is_count
from hf_diloco.learner.uncompiled import uncompiled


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
        model: The trained model.
        compiled: The wrappers of ``torch.compile`` around the model or its parts.

    Attributes:
        watch: Follows the computation of each loss, until it is closed.
    """

    def __init__(self, model: nn.Module, compiled: Sequence[nn.Module] = ()) -> None:
        self._has_known_loss = has_known_loss(model)
        self._recent = RecentLabels()
        self._reductions = Reductions()
        self.watch = OperationWatch(model, compiled, self._call)

    @uncompiled
    def weighted(self, loss: Tensor, batch: Batch) -> Tensor:
        """Return the loss of a batch, weighted by its size relative to the mean of the learner's batches."""
        part = batch.part
        if part is None:
            return loss
        count = self._count_labels(loss, batch.inputs)
        share = part.share if count is None else count / self._recent.whole_count(count, part.share)
        return loss * (share / part.mean_share)

    def _count_labels(self, loss: Tensor, inputs: Any) -> Tensor | float | None:
        reduction = self._reductions.of(loss)
        if reduction is not None:
            count = reduction.divisor
            return count.to(loss.device).float() if isinstance(count, Tensor) else count
        labels = inputs.get("labels") if self._has_known_loss and isinstance(inputs, Mapping) else None
        return labels.ne(IGNORED_LABEL).sum().to(loss.device) if isinstance(labels, Tensor) else None

    def _call(self, function: Function, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Call one of the script's functions, and replace a mean over nothing with 0."""
        if is_division(function, args) and is_count(args[1]):
            result = function(args[0], nonzero(args[1]), **kwargs)
        else:
            result = function(*args, **kwargs)
        reduction = self._reductions.record(function, args, kwargs, result)
        if reduction is not None:
            self.watch.keep_latest_layer()
        # These means have a gradient of 0 already. Only the value changes, so that a checkpoint finds the same graph
        # when it is recomputed.
        if _is_mean_of_nothing(function, args, kwargs, result):
            result.detach().zero_()
        elif reduction is not None and isinstance(reduction.divisor, Tensor):
            result.detach().masked_fill_(reduction.divisor == 0, 0)
        return result


def _is_mean_of_nothing(function: Function, args: Sequence[Any], kwargs: dict[str, Any], result: Any) -> bool:
    """Return whether a call has averaged an empty selection, such as ``losses[mask]``."""
    is_mean = name_of(function) == "mean" or kwargs.get("reduction") in ("mean", "batchmean")
    return is_mean and isinstance(result, Tensor) and any(operand.numel() == 0 for operand in tensors_in(args))


def nonzero(count: Any) -> Any:
    """Replace a count of 0 with 1. A part of a step may lack labels although no whole step does."""
    return count + (count == 0)
