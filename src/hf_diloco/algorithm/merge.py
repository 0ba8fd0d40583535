"""Merges the learners' pseudogradients of one fragment, by radial-directional averaging (RDA).

From Decoupled DiLoCo (arXiv 2604.21428), with φ(x) = x / ‖x‖ and φ(0) = 0:

    RDA({Δ_m, w_m}) = (Σ w_m ‖Δ_m‖ / Σ w_m) · φ(Σ w_m φ(Δ_m) / Σ w_m)

The paper writes the first factor as a mean of vectors, but the mean of the norms is intended. The `rda` rule applies
this to each row of a matrix, and to a vector as a whole. A row that only one of M learners has changed, such as a rare
token's, then gets 1 / M of its update, whereas Adam on the combined batch would give it about 1 / √M.

The default rule, `rms`, therefore takes the two factors over the whole fragment, with u_m = φ(Δ_m), and divides the
length among the rows i by their root mean square:

    D_i = (Σ w_m ‖Δ_m‖ / Σ w_m) · √(Σ w_m ‖u_mi‖² / Σ w_m ‖u_m‖²) · φ(Σ w_m u_mi)

Updates are accumulated in one vector, so memory use does not grow with the number of learners. The order of the updates
affects only rounding.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hf_diloco.algorithm.codec import Slabs, slabs
from hf_diloco.core.fragments import Fragment
from hf_diloco.core.settings import MERGE_RULES

# One number per row. NumPy rounds them as torch does, with a fraction of the overhead per operation.
PerRow = NDArray[np.float64]
# How an update v changes the sum s, with a factor f per row: s = f v, s += f v or s += f (v - s).
Operation = Literal["set", "add", "lerp"]

# A mean direction with a smaller norm is only the rounding error of unit vectors that cancel (6e-8 each in fp32).
_CANCELLED = 1e-5
_CHUNK = 256  # values per fp32 sum of squares


class MergeAccumulator:
    """Merges the updates of one fragment as they arrive, in one fp32 vector.

    Args:
        fragment: The fragment that the updates belong to.
        merge: The merge rule.
        buffer: An fp32 buffer for the sum, at least as long as the fragment. By default, one is allocated.

    Raises:
        ValueError: The merge rule is unknown.
    """

    def __init__(self, fragment: Fragment, merge: str, buffer: Tensor | None = None) -> None:
        if merge not in MERGE_RULES:
            raise ValueError(f"merge must be one of {', '.join(MERGE_RULES)}, got {merge!r}")
        self.num_updates = 0  # with a positive weight
        self.total_weight = 0.0
        self.buffer = torch.empty(fragment.num_parameters) if buffer is None else buffer
        self._fragment = fragment
        self._sum = self.buffer[: fragment.num_parameters]
        self._mean = _RootMeanSquare() if merge == "rms" else _Mean(directional=merge != "average")
        self._is_per_tensor = merge == "rda-per-tensor"

    def add(
        self, update: Slabs | Tensor, weight: float, norms: Tensor | None = None, *, in_place: bool = False
    ) -> float:
        """Add one learner's update and return its norm. An update with weight 0 is validated but not added.

        Args:
            update: The fragment's pseudogradient. No reference to it is kept.
            weight: See :mod:`~hf_diloco.algorithm.weighting`.
            norms: The update's :func:`row_norms`, if already known.
            in_place: Whether ``update`` may be overwritten, which is faster and gives an identical result.

        Raises:
            ValueError: The length is wrong, the weight is negative, or an input is not finite. The sum is unchanged.
        """
        _check_weight(weight)
        if isinstance(update, Tensor):
            update = partial(slabs, update.reshape(-1).to(self.buffer.dtype))
        norms = self._row_norms(update) if norms is None else norms
        if not math.isfinite(norm := float(norms.norm())):
            names = [piece.name for piece in self._fragment.slices for _ in range(count_rows(piece.shape))]
            bad = names[norms.isfinite().tolist().index(False)]
            raise ValueError(f"update of fragment {self._fragment.index} has NaN or infinity in {bad!r}")
        if weight > 0.0:
            self.num_updates += 1
            self.total_weight += weight
            self._accumulate(update, weight, norms, in_place=in_place)
        return norm

    def _accumulate(self, update: Slabs, weight: float, norms: Tensor, *, in_place: bool) -> None:
        operation, factors = self._mean.add(self._pooled(norms, 1.0), weight, self.total_weight)
        self._combine(update, operation, factors, in_place=in_place)

    def result(self) -> Tensor:
        """Finish the merge in place and return the flat pseudogradient. No more updates can be added afterwards.

        Raises:
            ValueError: No update had a positive weight.
        """
        if self.total_weight <= 0.0:
            raise ValueError("nothing to merge: the weights sum to zero")
        if self._mean.is_of_directions:
            lengths = self._pooled(self._sum_norms(), self.total_weight / self._mean.first_weight)
            self._scale_sum(self._mean.factors(lengths, self.total_weight))
        return self._sum

    # Only the next four methods access the values. The fused kernels override them.

    def _row_norms(self, update: Slabs) -> Tensor:
        return row_norms(self._fragment, update)

    def _combine(self, update: Slabs, operation: Operation, factors: PerRow, *, in_place: bool) -> None:
        """Accumulate an update into the running sum using the given operation and per-row factors."""
        # The factors are all 1 for "set" and all equal for "lerp".
        column = _as_column(factors, self._sum.dtype)
        scale = Tensor.mul_ if in_place else Tensor.mul
        for rows, first, values in _parts(self._fragment, update()):
            total = self._sum[first : first + values.numel()].view_as(values)
            if operation == "set":
                total.copy_(values)
            elif operation == "lerp":
                total.lerp_(values, float(factors[0]))  # exact for equal values
            else:
                total.add_(scale(values, column(rows)).to(total.dtype))

    def _sum_norms(self) -> Tensor:
        return row_norms(self._fragment, partial(slabs, self._sum))

    def _scale_sum(self, factors: PerRow) -> None:
        column = _as_column(factors, self._sum.dtype)
        for rows, _, values in _parts(self._fragment, slabs(self._sum)):
            values.mul_(column(rows))

    def _pooled(self, norms: Tensor, of_embeddings: float) -> PerRow:
        """Return the norm used to scale each row. With "rda-per-tensor", all rows of a slice use the slice's norm.

        The paper averages the embeddings, so they get a constant norm, with which RDA reduces to an average.
        """
        if self._is_per_tensor:
            norms = norms.clone()
            pieces = self._fragment.slices
            for piece, rows in zip(
                pieces, torch.split(norms, [count_rows(piece.shape) for piece in pieces]), strict=True
            ):
                if piece.is_embedding:
                    rows.fill_(of_embeddings)
                else:
                    rows.fill_(math.hypot(*rows.tolist()))
        return norms.numpy()


def row_norms(fragment: Fragment, flat: Slabs) -> Tensor:
    """Return the L2 norm of each row in fp64, propagating NaN and inf. Raises ``ValueError`` if the size is wrong."""
    num_rows = sum(count_rows(piece.shape) for piece in fragment.slices)
    num_values = 0
    squares = np.zeros(num_rows)
    for rows, _, values in _parts(fragment, flat()):
        squares[rows] += _squares(values)
        num_values += values.numel()
    if num_values != fragment.num_parameters:
        raise ValueError(
            f"update of fragment {fragment.index} must be {fragment.num_parameters} values, got {num_values}"
        )
    return torch.from_numpy(squares).sqrt_()


def squared_norm(values: Tensor) -> float:
    """Return the squared norm of a flat tensor. The result does not depend on the number of threads."""
    return float(_squares(values.view(1, -1))[0])


def _squares(values: Tensor) -> PerRow:
    """Return the squared norm of each row, summing short chunks in fp32 because that is faster than fp64."""
    num_rows, width = values.shape
    if width <= _CHUNK or width % _CHUNK == 0:
        norms = torch.linalg.vector_norm(values.view(-1, min(width, _CHUNK)), dim=1)
        squares: PerRow = np.square(norms.numpy(force=True), dtype=np.float64)
        if width > _CHUNK:  # sum in torch, because replaying stored runs depends on its order of addition
            squares = torch.from_numpy(squares.reshape(num_rows, -1)).sum(1).numpy()
        if squares.min() > 1e-25 and squares.max() < 1e35:  # otherwise squares may leave the range of fp32
            return squares
    wide = values.to(torch.float64)
    if num_rows == 1:
        return torch.dot(wide[0], wide[0])[None].numpy(force=True)
    exact: Tensor = torch.linalg.vector_norm(wide, dim=1)
    return exact.square_().numpy(force=True)


def count_rows(shape: Sequence[int]) -> int:
    """Return the number of rows for RDA. A vector or a scalar is one row."""
    return shape[0] if len(shape) > 1 else 1


def _parts(fragment: Fragment, flat: Iterable[Tensor]) -> Iterator[tuple[slice, int, Tensor]]:
    """Reshape the chunks of a flat fragment into matrices, and yield the row range, offset and values of each.

    A row that crosses a chunk boundary is yielded in two parts.
    """
    pieces = iter(fragment.slices)
    begin = end = width = row = within = 0  # within: values of the row in earlier slabs
    for slab in flat:
        first = 0
        size = slab.numel()
        while first < size:
            if begin == end:
                if (piece := next(pieces, None)) is None:
                    return
                end = begin + piece.num_parameters
                width = piece.num_parameters // count_rows(piece.shape)
            num_values = min(end - begin, size - first)
            num_whole = 0 if within else num_values // width
            num_values = num_whole * width or min(width - within, num_values)
            num_rows = num_whole or 1
            yield slice(row, row + num_rows), begin, slab[first : first + num_values].view(num_rows, -1)
            within = 0 if num_whole else (within + num_values) % width
            row += num_rows if not within else 0
            first = first + num_values
            begin = begin + num_values


class _Mean:
    """Tracks the per-row scale factors of a running average or RDA.

    Later updates are scaled relative to the first, so that merging a single update returns it exactly.
    """

    def __init__(self, *, directional: bool) -> None:
        self._is_directional = directional
        self._num_updates = 0
        self._norms = self._units = np.empty(0)  # units: weight / norm of the first update that has a direction
        self.first_weight = 0.0

    @property
    def is_of_directions(self) -> bool:
        return self._is_directional and self._num_updates > 1

    @np.errstate(all="ignore")
    def add(self, norms: PerRow, weight: float, total_weight: float) -> tuple[Operation, PerRow]:
        """Register an update, and return the operation and per-row factors for adding it to the running sum."""
        self._num_updates += 1
        share = weight / total_weight
        units = np.where(norms == 0, 0.0, np.reciprocal(norms) * weight)
        if self._num_updates == 1:
            self._norms = norms.copy()
            self._units = units
            self.first_weight = weight
            return "set", np.ones_like(norms)
        if not self._is_directional:
            return "lerp", np.full_like(norms, share)
        torch.from_numpy(self._norms).lerp_(torch.from_numpy(norms), share)
        is_first = self._units == 0
        factors = np.where(is_first, 1.0, units / self._units)
        self._units = np.where(is_first, units, self._units)
        return "add", factors

    @np.errstate(all="ignore")
    def factors(self, lengths: PerRow, total_weight: float) -> PerRow:
        """Return the final scale factor for each row of the sum, given the row norms ``lengths``."""
        has_cancelled = lengths * self._units <= _CANCELLED * total_weight
        return np.where(has_cancelled, 0.0, self._norms / lengths)


class _RootMeanSquare(_Mean):
    """Tracks the factors of the `rms` rule, which is RDA of whole updates except for the length of each row."""

    def __init__(self) -> None:
        super().__init__(directional=True)
        self._squares: PerRow = np.zeros(1)  # Σ w ‖u_i‖²

    def add(self, norms: PerRow, weight: float, total_weight: float) -> tuple[Operation, PerRow]:
        squares = np.square(norms)
        whole = squares.sum(keepdims=True)
        self._squares = self._squares + squares * (weight / whole[0] if whole[0] else 0.0)
        operation, factor = super().add(np.sqrt(whole), weight, total_weight)
        return operation, np.full_like(norms, factor[0])

    @np.errstate(all="ignore")
    def factors(self, lengths: PerRow, total_weight: float) -> PerRow:
        shares = np.sqrt(self._squares / self._squares.sum())
        return super().factors(np.where(shares > 0, lengths / shares, 0.0), total_weight)


def _check_weight(weight: float) -> None:
    if not (math.isfinite(weight) and weight >= 0.0):
        raise ValueError(f"a weight must be finite and not negative, got {weight}")


def fits_fp32(factors: PerRow) -> NDArray[np.bool_]:
    """Return a mask of the factors that are safely within the range of fp32."""
    fits: NDArray[np.bool_] = (factors == 0) | ((factors > 1e-30) & (factors < 1e30))
    return fits


def _as_column(factors: PerRow, dtype: torch.dtype) -> Callable[[slice], Tensor]:
    """Return a function that maps a row range to its scale factors, in fp64 if they are out of range for fp32."""
    exact = torch.from_numpy(factors[:, None])
    rounded = exact.to(dtype)
    fits = fits_fp32(factors)
    return rounded.__getitem__ if fits.all() else lambda rows: (rounded if fits[rows].all() else exact)[rows]
