"""Reads from the autograd graph how a loss was reduced to one number. Nothing here waits for the device."""

from typing import Any, NamedTuple

from torch import Tensor
from torch.autograd.function import BackwardCFunction

# These are the values of `at::Reduction`.
_MEAN, _SUM = 1, 2
_SCALAR_OPERATIONS = ("AddBackward", "MulBackward", "DivBackward", "ToCopyBackward")


def is_ddp_output(node: Any) -> bool:
    """Return whether DDP has added a node, which passes each output of the model through."""
    return bool(node.name() == "_DDPSinkBackward")


class Reduction(NamedTuple):
    """The operation that has reduced the first term of a loss.

    Attributes:
        node: That operation, or None if the loss has no graph.
        division: The division that directly follows it, if there is one.
    """

    node: Any
    division: Any = None

    @classmethod
    def of(cls, loss: Tensor) -> Reduction:
        """Follow a loss back through its factors and added terms."""
        node: Any = loss.grad_fn
        index, division = loss.output_nr, None
        while node is not None and (is_ddp_output(node) or node.name().startswith(_SCALAR_OPERATIONS)):
            if is_ddp_output(node):
                node, index = node.next_functions[index] if index < len(node.next_functions) else (None, 0)
            else:
                division = node if node.name() == "DivBackward0" else None
                node, index = next(operand for operand in node.next_functions if operand[0] is not None)
        return cls(node, division)

    @property
    def is_hidden(self) -> bool:
        """Whether the loss comes from compiled code or from a custom kernel."""
        return isinstance(self.node, BackwardCFunction)

    @property
    def is_sum(self) -> bool:
        """Whether the operation adds its terms instead of averaging them."""
        if self.node is None:
            return False
        return self.node.name().startswith("SumBackward") or getattr(self.node, "_saved_reduction", None) == _SUM

    @property
    def divisor(self) -> Tensor | None:
        """The labels, or the sum of their class weights, that the loss is averaged over, if the graph has them."""
        if self.is_sum and self.division is not None:
            return self.division._saved_other.detach()  # type: ignore[no-any-return]
        if self.node is not None and self.node.name().startswith("NllLoss") and self.node._saved_reduction == _MEAN:
            return self.node._saved_total_weight.detach()  # type: ignore[no-any-return]
        return None
