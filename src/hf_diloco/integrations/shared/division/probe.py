"""Measures whether a loss compares the examples of a batch, so that dividing the batch would change it.

A sum of one term per example has no second derivative between two examples. Two backward passes from the loss to the
outputs of the model's last layers show that. The second one starts from NaN for some of the examples, which reaches the
others even through a term whose weight or margin is 0 at the moment. Neither pass enters the model or leaves a
gradient. They cost a few copies of those outputs, so the logits of a language model are taken on trust.
"""

import math
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import GradientEdge, get_gradient_edge

from hf_diloco.core.module_hooks import uncopied
from hf_diloco.integrations.shared.division.models import has_known_loss
from hf_diloco.integrations.shared.division.reduction import Reduction, is_ddp_output
from hf_diloco.integrations.shared.overrides import Hooks


class Finding(Enum):
    """What a measurement has shown."""

    KNOWN = auto()  # The loss is a known model's own, or is computed from the logits of a language model.
    AVERAGES = auto()
    SUMS = auto()
    COMPARES = auto()
    UNKNOWN = auto()


class LossProbe:
    """Notes where the outputs of a model's layers enter the autograd graph, until it is closed. It keeps no output.

    Args:
        model: The trained model.
        may_differentiate: False if the model is sharded, because its hooks would take a pass for the real one.
    """

    def __init__(self, model: nn.Module, *, may_differentiate: bool) -> None:
        self._may_differentiate = may_differentiate
        # The values say whether the output is taken on trust.
        self._outputs: dict[tuple[Any, int], bool] = {}
        self._hooks = Hooks()
        heads = [getattr(module, "lm_head", None) for module in model.modules()]
        self._heads = {head for head in heads if isinstance(head, nn.Module)}
        for module in model.modules():
            if module in self._heads or _is_layer(module) or has_known_loss(module):
                self._hooks.callback(uncopied(module.register_forward_hook(self._after_forward)).remove)

    def close(self) -> None:
        """Remove the hooks. Idempotent."""
        self._hooks.close()
        self._outputs.clear()

    def _after_forward(self, module: nn.Module, args: Any, output: Any) -> None:
        if torch.compiler.is_compiling():
            return
        is_trusted = module in self._heads
        if has_known_loss(module):
            output, is_trusted = output.get("loss") if isinstance(output, Mapping) else None, True
        elif isinstance(output, tuple) and output:
            output = output[0]
        if isinstance(output, Tensor) and output.grad_fn is not None:
            self._outputs[output.grad_fn, output.output_nr] = is_trusted

    def measure(self, loss: Tensor, num_examples: int) -> Finding:
        """Measure the loss of a batch of at least two examples, before its backward pass."""
        last_outputs = self._last_outputs(loss)
        if not last_outputs:
            return Finding.UNKNOWN
        reduction = Reduction.of(loss)
        if reduction.is_sum and (reduction.divisor is None or float(reduction.divisor.max()) < num_examples):
            return Finding.SUMS
        edges = [GradientEdge(*output) for output in last_outputs if not self._outputs[output]]
        if not edges:
            return Finding.KNOWN
        if not self._may_differentiate or loss.numel() > 1:
            return Finding.UNKNOWN
        try:
            return _differentiate(loss, edges, num_examples)
        except RuntimeError:  # An operation has no second derivative, or the memory does not suffice.
            return Finding.UNKNOWN

    def _last_outputs(self, loss: Tensor) -> list[tuple[Any, int]]:
        """Return the noted outputs that the loss is computed from, or none if custom code lies in between."""
        found = []
        pending: list[tuple[Any, int]] = [get_gradient_edge(loss)[:2]] if loss.requires_grad else []
        seen = set(pending)
        while pending:
            node, index = edge = pending.pop()
            if edge in self._outputs:
                found.append(edge)
                continue
            operands = node.next_functions
            if is_ddp_output(node):
                operands = operands[index : index + 1]
                # With a static graph, DDP would take this pass for the first real one.
                self._may_differentiate &= not node.ddp_weakref().static_graph
            elif isinstance(node, BackwardCFunction):
                return []
            pending += (operand for operand in operands if operand[0] is not None and operand not in seen)
            seen.update(operands)
        return found


def _is_layer(module: nn.Module) -> bool:
    """Return whether a module has parameters and no modules of its own. Others may already compare examples."""
    return next(module.children(), None) is None and next(module.parameters(), None) is not None


def _differentiate(loss: Tensor, edges: list[GradientEdge], num_examples: int) -> Finding:
    gradients = torch.autograd.grad(loss, edges, create_graph=True)
    # An output that the examples share, such as an embedding of positions, has no rows of theirs.
    has_rows = [one.dim() > 0 and len(one) % num_examples == 0 for one in gradients]
    if not any(has_rows):
        return Finding.UNKNOWN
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
