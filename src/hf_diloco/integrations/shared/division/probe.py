"""Measures whether a loss compares the examples of a batch, so that dividing the batch would change it.

A sum of one term per example has no second derivative between two examples. Two backward passes from the loss to the
outputs of the model's last layers show that. The second one starts from NaN for some of the examples, which reaches the
others even through a term whose weight or margin is 0 at the moment. Neither pass enters the model or leaves a
gradient.

The passes cost a few copies of each tensor on their way. They therefore stop after the last large one, such as the
logits of a language model. Operations on large tensors are judged by their kind and their dimension instead.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, disable_saved_tensors_hooks, get_gradient_edge
from torch.utils.weak import WeakTensorKeyDictionary

from hf_diloco.core.module_hooks import uncopied
from hf_diloco.integrations.shared.division.models import has_known_loss
from hf_diloco.integrations.shared.division.operations import (
    Function,
    OperationWatch,
    is_division,
    is_layer,
    name_of,
    tensors_in,
)
from hf_diloco.integrations.shared.division.reduction import Reductions
from hf_diloco.integrations.shared.overrides import Hooks

MAX_MEASURED_VALUES = 2**20  # A tensor with more is large.
_PRODUCTS = ("matmul", "__matmul__", "mm", "bmm", "addmm", "einsum", "linear", "tensordot", "inner", "cdist")
_ALONG_A_DIMENSION = (
    "sum", "mean", "std", "var", "max", "min", "amax", "amin", "softmax", "log_softmax", "logsumexp", "cumsum", "sort",
)  # fmt: skip


class Finding(Enum):
    """What a measurement has shown."""

    AVERAGES = auto()
    SUMS = auto()
    COMPARES = auto()
    UNKNOWN = auto()


class _Origin(NamedTuple):
    """What a tensor was computed from, since the last layer.

    Attributes:
        edges: The small tensors to which the passes can go back.
        is_judged: Whether it depends on a large tensor, or on a known model's own loss, with no such edge in between.
        findings: What the operations on the way have shown.
    """

    edges: frozenset[GradientEdge] = frozenset()
    is_judged: bool = False
    findings: frozenset[Finding] = frozenset()

    @property
    def has_examples(self) -> bool:
        """Whether the tensor depends on the batch, unlike a parameter."""
        return bool(self.edges) or self.is_judged


class LossProbe:
    """Follows the outputs of a model's layers to the loss, until it is closed. It keeps no output.

    Args:
        model: The trained model.
        compiled: The wrappers of ``torch.compile`` around the model or its parts.
        may_differentiate: False if the hooks of a sharded model, or of DDP, would take a pass for the real one.

    Attributes:
        watch: Follows the computation of each loss.
    """

    def __init__(self, model: nn.Module, compiled: Sequence[nn.Module] = (), *, may_differentiate: bool) -> None:
        self._may_differentiate = may_differentiate
        self._origins = WeakTensorKeyDictionary()
        self._reductions = Reductions()
        self._hooks = Hooks()
        self.watch = OperationWatch(model, compiled, self._call)
        self._hooks.callback(self.watch.close)
        for module in model.modules():
            if is_layer(module) or has_known_loss(module):
                self._hooks.callback(uncopied(module.register_forward_hook(self._after_forward)).remove)

    def close(self) -> None:
        """Remove the hooks. Idempotent."""
        self._hooks.close()
        self._origins.clear()

    def measure(self, loss: Tensor, num_examples: int) -> Finding:
        """Measure the loss of a batch of at least two examples, before its backward pass."""
        self.watch.stop()
        origin, reduction = self._origin_of(loss), self._reductions.of(loss)
        if reduction is not None and reduction.is_sum and float(reduction.divisor or 0) < num_examples:
            return Finding.SUMS
        if Finding.COMPARES in origin.findings:
            return Finding.COMPARES
        if origin.findings or not origin.has_examples:
            return Finding.UNKNOWN
        if not origin.edges:
            return Finding.AVERAGES
        if not self._may_differentiate or loss.numel() > 1:
            return Finding.UNKNOWN
        try:
            return _differentiate(loss, list(origin.edges), num_examples)
        except RuntimeError:  # An operation has no second derivative, or the memory does not suffice.
            return Finding.UNKNOWN

    def _after_forward(self, module: nn.Module, args: Any, output: Any) -> None:
        if torch.compiler.is_compiling() or not self.watch.is_in_forward_pass():
            return
        is_known = has_known_loss(module)
        if is_known:
            output = output.get("loss") if isinstance(output, Mapping) else None
        elif isinstance(output, tuple) and output:
            output = output[0]
        if isinstance(output, Tensor) and not output.is_leaf:
            is_judged = is_known or output.numel() > MAX_MEASURED_VALUES
            self._origins[output] = _Origin(is_judged=True) if is_judged else _measurable(output)

    def _origin_of(self, tensor: Tensor) -> _Origin:
        origin: _Origin | None = self._origins.get(tensor)  # type: ignore[no-untyped-call]
        if origin is not None:
            return origin
        # An unseen tensor comes from compiled code or a custom kernel, whose backward pass may work only once.
        return _Origin(findings=frozenset([] if tensor.is_leaf else [Finding.UNKNOWN]))

    def _call(self, function: Function, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        operands = [one for one in tensors_in([*args, *kwargs.values()]) if one.requires_grad]
        origins = [self._origin_of(one) for one in operands]
        result = function(*args, **kwargs)
        self._reductions.record(function, args, kwargs, result)
        for output in tensors_in(args[0] if name_of(function) == "__setitem__" else result):
            # DDP clones the outputs of a model where no gradient is recorded, and then connects them.
            if origins and (not output.is_leaf or name_of(function) == "clone"):
                self._origins[output] = _derived(output, origins, _mixes(function, args, kwargs, output, origins))
        return result


def _measurable(tensor: Tensor, findings: frozenset[Finding] = frozenset()) -> _Origin:
    return _Origin(frozenset([get_gradient_edge(tensor)]), findings=findings)


def _derived(output: Tensor, origins: list[_Origin], mixes_examples: bool) -> _Origin:
    """Return the origin of an operation's result, given those of its operands."""
    edges = frozenset(edge for origin in origins for edge in origin.edges)
    findings = frozenset(finding for origin in origins for finding in origin.findings)
    is_large = output.numel() > MAX_MEASURED_VALUES and any(origin.has_examples for origin in origins)
    if not (is_large or any(origin.is_judged for origin in origins)):
        return _Origin(edges, findings=findings | {Finding.UNKNOWN} if _has_saved_tensor_hooks() else findings)
    if mixes_examples:
        findings |= {Finding.COMPARES}
    if is_large:
        return _Origin(is_judged=True, findings=findings)
    if output.dim() and not output.is_leaf:
        return _measurable(output, findings)
    return _Origin(edges, is_judged=True, findings=findings)


def _mixes(
    function: Function, args: Sequence[Any], kwargs: dict[str, Any], output: Tensor, origins: list[_Origin]
) -> bool:
    """Return whether an operation is of a kind with which losses relate one example to another."""
    name = name_of(function)
    if name in _ALONG_A_DIMENSION and output.dim():
        given = kwargs.get("dim", args[1] if len(args) > 1 else ())
        dimensions = given if isinstance(given, list | tuple) else [given]
        return any(isinstance(dimension, int) and dimension == 0 for dimension in dimensions)
    if sum(origin.has_examples for origin in origins) < 2:
        return False
    is_ratio_of_totals = is_division(function, args) and not output.dim()
    is_pairwise = output.numel() > sum(one.numel() for one in tensors_in([*args, *kwargs.values()]))
    return name in _PRODUCTS or is_ratio_of_totals or is_pairwise


def _has_saved_tensor_hooks() -> bool:
    """Return whether activations are being offloaded or checkpointed. Such hooks may work only once per tensor."""
    try:
        with disable_saved_tensors_hooks("hooks are in use"):
            return False
    except RuntimeError:
        return True


def _differentiate(loss: Tensor, edges: list[GradientEdge], num_examples: int) -> Finding:
    gradients = torch.autograd.grad(loss, edges, create_graph=True)
    # An output that the examples share, such as an embedding of positions, has no rows of theirs.
    has_rows = [one.dim() > 0 and len(one) % num_examples == 0 for one in gradients]
    if not any(has_rows):
        # Without a second derivative, it does not matter to whom the rows belong, as in a selection of tokens.
        return Finding.UNKNOWN if any(one.requires_grad for one in gradients) else Finding.AVERAGES
    edges = [edge for edge, is_kept in zip(edges, has_rows, strict=True) if is_kept]
    varying = [one for one, is_kept in zip(gradients, has_rows, strict=True) if is_kept and one.requires_grad]
    if not varying:
        return Finding.AVERAGES
    # The rows of one example are adjacent if its tokens were flattened, and apart if batches were concatenated.
    for are_adjacent in (True, False):
        starts = [torch.zeros_like(one) for one in varying]
        for start in starts:
            start[_is_marked(start, num_examples, are_adjacent)] = math.nan
        seconds = torch.autograd.grad(varying, edges, starts, retain_graph=True, allow_unused=True)
        if not _reaches_others(seconds, num_examples, are_adjacent):
            return Finding.AVERAGES
    return Finding.COMPARES


def _reaches_others(derivatives: Iterable[Tensor | None], num_examples: int, are_adjacent: bool) -> bool:
    known = (one for one in derivatives if one is not None)
    return any(bool(one[~_is_marked(one, num_examples, are_adjacent)].isnan().any()) for one in known)


def _is_marked(output: Tensor, num_examples: int, are_adjacent: bool) -> Tensor:
    rows = torch.arange(len(output), device=output.device)
    examples = rows // (len(output) // num_examples) if are_adjacent else rows % num_examples
    # A split into halves or into even and odd rows could coincide with the other layout.
    return examples % 3 == 0
