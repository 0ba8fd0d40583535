"""Summarizes Adam's second moment, so that a new process can continue with about the step sizes of an old one.

An empty Adam takes full steps along every gradient, however small, which harms models with a large vocabulary. The
summary has the step count, and the means of the bias-corrected second moment v along each axis of each tensor. For a
matrix with the row means r, the column means c and the mean m, a new process starts as Adafactor would estimate it:

    v[i, j] = m · (r[i] / m) · (c[j] / m)

A vector is thus kept whole. The estimate has the same means as v, so summarizing it again loses nothing more. The first
moment starts at zero, which acts as a short warm-up. `gradient_scale` adapts m to the receiver's batch and clipping.
"""

import hashlib
import math
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import NamedTuple

import torch
from torch import Tensor

from hf_diloco.algorithm.gradient_scale import GradientConditions, scale_bounds

# The header has the digest of the layout, the step count and the sender's conditions.
_HEADER = struct.Struct("<8sQdd")
# Runs store summaries. The digest covers this name, so that a summary in another encoding does not fit.
_ENCODING = "axis means 1"
# One byte then spans twelve orders of magnitude, and rounding changes a step by at most 3 % per axis.
_CODES_PER_OCTAVE = 6
_MAX_CODE = 255
# A moment that is this many times too large halves the steps.
_SPOILED_RATIO = 4.0
# One batch says less than a moment does, so a new process refuses only what would make its steps ten times shorter.
_INFLATED_RATIO = 100.0
# Adam remembers about this many steps, so a row whose share is this much too low has had no such gradient in them.
_UNSEEN_RATIO = 1000.0


class UnusableSummaryError(ValueError):
    """A summary cannot be sent or used. The message completes the sentence "The summary ..."."""


class Block(NamedTuple):
    """A view of a rectangular part of a tensor, and the index at which it starts along each axis."""

    values: Tensor
    starts: tuple[int, ...]

    def select(self, vectors: Sequence[Tensor]) -> list[Tensor]:
        """Return the parts that this block spans of one vector for each axis of the whole tensor."""
        spans = zip(vectors, self.starts, self.values.shape, strict=True)
        return [vector[start : start + size] for vector, start, size in spans]

    def sum_into(self, sums: Sequence[Tensor]) -> None:
        """Add the sums of the block's rows, columns and further axes to those of the whole tensor."""
        for axis, target in enumerate(self.select(sums)):
            others = [other for other in range(self.values.dim()) if other != axis]
            target.add_(self.values.sum(others, dtype=target.dtype) if others else self.values)

    def add_estimate_(self, profiles: Sequence[Tensor], mean: float) -> None:
        """Add the outer product of the profiles times ``mean``, without creating a tensor of the block's size."""
        *leading, last = self.select(profiles)
        product = last.new_full((1,), mean)
        for profile in leading:
            product = (product * profile).unsqueeze(-1)
        self.values.addcmul_(product, last)


class SummaryLayout:
    """The tensors that a summary describes, in the order of their names. A scalar counts as a vector.

    Attributes:
        num_values: The sum of the lengths of all axes.
        num_bytes: The size of an encoded summary.
    """

    def __init__(self, shapes: Mapping[str, Sequence[int]]) -> None:
        self.shapes = {name: tuple(shapes[name]) or (1,) for name in sorted(shapes) if math.prod(shapes[name])}
        self.axis_sizes = [size for shape in self.shapes.values() for size in shape]
        self.num_values = sum(self.axis_sizes)
        self.num_bytes = _HEADER.size + torch.float32.itemsize * len(self.shapes) + self.num_values
        self.digest = hashlib.blake2b(repr((_ENCODING, self.shapes)).encode(), digest_size=8).digest()

    def by_tensor(self, values: Tensor) -> dict[str, list[Tensor]]:
        """Split :attr:`num_values` values into a view for each axis of each tensor."""
        axes = iter(torch.split(values, self.axis_sizes))
        return {name: [next(axes) for _ in shape] for name, shape in self.shapes.items()}


@dataclass(frozen=True)
class OptimizerSummary:
    """What a new process needs of Adam's state.

    Attributes:
        layout: The tensors.
        num_steps: Adam's step count.
        conditions: The batch and the clipping that shaped the moment.
        means: The mean of each tensor's bias-corrected second moment, which is 0 if it has had no gradient.
        codes: For each index along each axis, how far its mean is below the largest of that axis, on a log scale.
    """

    layout: SummaryLayout
    num_steps: int
    conditions: GradientConditions
    means: Tensor
    codes: Tensor

    @classmethod
    def of_sums(
        cls, layout: SummaryLayout, sums: Tensor, num_steps: int, conditions: GradientConditions
    ) -> OptimizerSummary:
        """Summarize the sums of the bias-corrected second moment along each axis."""
        means = [axes[0].sum() / math.prod(layout.shapes[name]) for name, axes in layout.by_tensor(sums).items()]
        shares = torch.cat([axis / axis.max() for axis in torch.split(sums, layout.axis_sizes)])
        codes = (shares.log2() * -_CODES_PER_OCTAVE).nan_to_num().round().clamp(0, _MAX_CODE)
        return cls(layout, num_steps, conditions, torch.stack(means), codes.to(torch.uint8))

    def encode(self) -> Tensor:
        """Return ``layout.num_bytes`` bytes. Raises ``UnusableSummaryError`` if no receiver would accept them."""
        self._check()
        header = bytearray(_HEADER.pack(self.layout.digest, self.num_steps, *self.conditions))
        return torch.cat([torch.frombuffer(header, dtype=torch.uint8), self.means.view(torch.uint8), self.codes])

    @classmethod
    def decode(cls, layout: SummaryLayout, payload: Tensor) -> OptimizerSummary:
        """Invert :meth:`encode`. Raises ``UnusableSummaryError`` if the bytes are invalid or have another layout."""
        has_size = payload.dtype == torch.uint8 and payload.shape == (layout.num_bytes,)
        header = payload[: _HEADER.size].numpy().tobytes() if has_size else b""
        if not header.startswith(layout.digest):
            raise UnusableSummaryError("describes other parameters")
        _, num_steps, *conditions = _HEADER.unpack(header)
        means = payload[_HEADER.size : -layout.num_values].clone().view(torch.float32)
        summary = cls(layout, num_steps, GradientConditions(*conditions), means, payload[-layout.num_values :])
        summary._check()
        return summary

    def _check(self) -> None:
        if not (self.means.isfinite().all() and self.means.min() >= 0 and self.conditions.is_valid):
            raise UnusableSummaryError("has values that are negative or not finite")
        if not (self.num_steps and self.means.any()):
            raise UnusableSummaryError("is empty")

    def profiles(self) -> Tensor:
        """Return the means along each axis over the mean of their tensor, which rounding therefore never changes."""
        shares = (self.codes.float() / -_CODES_PER_OCTAVE).exp2()
        return torch.cat([axis / axis.mean() for axis in torch.split(shares, self.layout.axis_sizes)])

    def scale_for(self, own: OptimizerSummary) -> float:
        """Return the factor for this moment in a process whose first step has led to ``own``. See `gradient_scale`."""
        measured = own._ratio_to(self)
        if not 0 < measured < math.inf:
            return 1.0
        lowest, highest = scale_bounds(self.conditions, own.conditions)
        return min(max(measured, lowest), highest)

    def is_inflated_for(self, own: OptimizerSummary) -> bool:
        """Return whether this moment is far above a new process's gradients, as after one huge unclipped gradient."""
        lowest, _ = scale_bounds(self.conditions, own.conditions)
        return not own.means.any() or _INFLATED_RATIO * own._ratio_to(self) < lowest

    def is_foreign_to(self, own: OptimizerSummary) -> bool:
        """Return whether a new process has most of a matrix's gradient in rows or columns that this moment lacks.

        That happens to the embeddings of another language, which would get steps of up to 30 times the usual size.
        """
        profiles = own.profiles()
        unseen = self.layout.by_tensor(profiles * (profiles > _UNSEEN_RATIO * self.profiles()))
        with_gradients = compress(unseen.values(), ((own.means > 0) & (self.means > 0)).tolist())
        return any(axis.mean() > 0.5 for axes in with_gradients if len(axes) > 1 for axis in axes)

    def is_spoiled(self, usual: OptimizerSummary) -> bool:
        """Return whether this moment is not finite, or exceeds ``usual`` by far more than the conditions explain."""
        _, highest = scale_bounds(usual.conditions, self.conditions)
        return not self.means.isfinite().all() or self._ratio_to(usual) > _SPOILED_RATIO * highest

    def _ratio_to(self, other: OptimizerSummary) -> float:
        """Compare the sums over the tensors that have had gradients on both sides. Without any, the result is NaN."""
        sizes = self.means.new_tensor([math.prod(shape) for shape in self.layout.shapes.values()])
        weights = sizes * (self.means != 0) * (other.means != 0)
        return float(weights.dot(self.means) / weights.dot(other.means))
