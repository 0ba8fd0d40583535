"""Follows how a script reduces its loss to one number. Nothing here waits for the device."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from hf_diloco.integrations.shared.division.operations import Function, is_division, name_of, tensors_in

IGNORED_LABEL = -100
_SUMS = ("sum", "nansum")
_CLASSIFICATION_LOSSES = ("cross_entropy", "nll_loss")


class Reduction(NamedTuple):
    """How the first term of a loss was reduced.

    Attributes:
        is_sum: Whether the values were added instead of averaged.
        divisor: What a sum was then divided by, or the labels of a mean, each counted with the weight of its class.
    """

    is_sum: bool = False
    divisor: Tensor | float | None = None


class Reductions:
    """Remembers the reduction behind each scalar that is computed from a model's outputs."""

    def __init__(self) -> None:
        self._by_scalar = WeakTensorKeyDictionary()

    def of(self, value: Tensor) -> Reduction | None:
        """Return the reduction of a loss, or None if it comes from compiled code or from a custom kernel."""
        return self._by_scalar.get(value)  # type: ignore[no-any-return, no-untyped-call]

    def record(self, function: Function, args: Sequence[Any], kwargs: dict[str, Any], result: Any) -> Reduction | None:
        """Record a call, and return its reduction if it has made a scalar from a larger tensor."""
        if not isinstance(result, Tensor) or result.dim():
            return None
        operands = list(tensors_in([*args, *kwargs.values()]))
        if any(operand.dim() for operand in operands):
            if not result.requires_grad:
                return None
            is_sum = name_of(function) in _SUMS or kwargs.get("reduction") == "sum"
            reduction = Reduction(is_sum, None if is_sum else count_labels(function, args, kwargs))
            self._by_scalar[result] = reduction
            return reduction
        # Signs, factors and further terms do not change what the first term is averaged over.
        first = next((known for known in map(self.of, operands) if known is not None), None)
        if first is not None and first.is_sum and first.divisor is None and is_division(function, args):
            first = Reduction(is_sum=True, divisor=args[1]) if is_count(args[1]) else Reduction()
        if first is not None:
            self._by_scalar[result] = first
        return None


def is_count(value: Any) -> bool:
    """Return whether a value is a single number without a gradient, as a count of labels is."""
    if isinstance(value, Tensor):
        return not (value.dim() or value.requires_grad)
    return isinstance(value, int | float)


def count_labels(function: Function, args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor | None:
    """Return the labels that a classification loss averages over, or None for any other call."""
    if name_of(function) not in _CLASSIFICATION_LOSSES or len(args) != 2 or args[1].is_floating_point():
        return None
    labels: Tensor = args[1]
    is_counted: Tensor = labels != kwargs.get("ignore_index", IGNORED_LABEL)
    weights: Tensor | None = kwargs.get("weight")
    if weights is None:
        return is_counted.sum()
    return (weights.detach()[labels.long() * is_counted] * is_counted).sum()
