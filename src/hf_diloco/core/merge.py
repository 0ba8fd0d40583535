"""The merge: what learners' pseudogradients of one fragment become together.

Source: Decoupled DiLoCo (arXiv 2604.21428): token weights and radial-directional averaging (RDA). With
φ(x) = x / ‖x‖ and φ(0) = 0,

    RDA({Δ_m, w_m}) = (Σ w_m ‖Δ_m‖ / Σ w_m) · φ(Σ w_m φ(Δ_m) / Σ w_m)

for each row of a matrix (of an embedding: for each token), and for a vector as a whole. The paper prints the first
factor as a mean of vectors; the mean of the norms is meant. Everything is summed up update by update, in one vector, so
memory does not grow with the number of learners. The order of arrival changes the result by rounding only.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hf_diloco.core.codec import Slabs, slabs
from hf_diloco.core.fragments import Fragment, FragmentLayout
from hf_diloco.core.settings import MERGE_RULES

# One number per row. NumPy rounds them as torch does, with a fraction of the overhead per operation.
_PerRow = NDArray[np.float64]

# Directions whose mean is shorter than this have cancelled: what is left of unit vectors is rounding (fp32: 6e-8 each).
_CANCELLED = 1e-5
_FEW = 256  # values whose squares are summed up in fp32


def pseudogradient(global_value: Tensor, local_value: Tensor) -> Tensor:
    """``global_value - local_value`` in fp32: what the outer optimizer takes for a gradient (Δ of the paper).

    Raises:
        ValueError: the shapes differ.
    """
    if global_value.shape != local_value.shape:
        raise ValueError(
            f"global value of shape {tuple(global_value.shape)}, local value of shape {tuple(local_value.shape)}"
        )
    return global_value.to(torch.float32) - local_value.to(torch.float32)


def token_weight(tokens: int, steps: int) -> float:
    """Weight of an update that ``steps`` inner steps made of ``tokens`` tokens: tokens · (tokens / steps).

    Both more work and more work per step count. 0.0 if ``steps`` is 0: nothing to merge.

    Raises:
        ValueError: one of them is negative.
    """
    if tokens < 0 or steps < 0:
        raise ValueError(f"tokens and steps must not be negative, got tokens={tokens}, steps={steps}")
    return tokens * tokens / steps if steps else 0.0


def weighted_average(tensors: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """Σ w_m Δ_m / Σ w_m of one tensor position.

    Args:
        tensors: One tensor per learner, all of the same shape.
        weights: Their weights; they need not sum to 1.

    Returns:
        A new tensor of that shape; fp32, or fp64 if they are.

    Raises:
        ValueError: as :func:`radial_directional_average`.
    """
    return _merge(tensors, weights, directional=False)


def radial_directional_average(tensors: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """RDA of one tensor position (the equation above): of each row, mean norm times direction of the mean direction.

    Unlike a plain average it does not shrink when learners moved in different directions. Where the directions cancel,
    there is none to keep: φ(0) = 0.

    Args:
        tensors: One tensor per learner, all of the same shape.
        weights: Their weights; they need not sum to 1.

    Returns:
        A new tensor of that shape; fp32, or fp64 if they are. Norms are taken in fp64.

    Raises:
        ValueError: not as many weights as tensors; different shapes; a weight is negative or not finite, or all are
            zero; a tensor holds NaN or infinity.
    """
    return _merge(tensors, weights, directional=True)


class MergeAccumulator:
    """Merges the updates of one fragment as they arrive.

    Holds one fp32 vector of the fragment's length, however many updates are added.

    Args:
        fragment: Whose updates these are.
        merge: The merge rule. "auto" and "orthogonal" accumulate like "rda" and differ in the outer step.
        room: fp32, at least as long as the fragment, to sum up in; default: new memory.

    Raises:
        ValueError: ``merge`` is something else.
    """

    def __init__(self, fragment: Fragment, merge: str, room: Tensor | None = None) -> None:
        if merge not in MERGE_RULES:
            raise ValueError(f"merge must be one of {', '.join(MERGE_RULES)}, got {merge!r}")
        self.num_updates = 0  # with weight; others are not counted
        self.total_weight = 0.0
        self.room = torch.empty(fragment.num_parameters) if room is None else room
        self._fragment = fragment
        self._mean = _Mean(self.room.dtype, directional=merge != "average")
        self._is_per_tensor = merge == "rda-per-tensor"

    def add(
        self, update: Slabs | Tensor, weight: float, norms: Tensor | None = None, *, in_place: bool = False
    ) -> float:
        """Take one learner's update in; with weight 0 it is checked and has no effect. Returns its norm.

        Args:
            update: The pseudogradient of the fragment. Not kept.
            weight: See :func:`token_weight`.
            norms: What :func:`row_norms` says of it, if that is known.
            in_place: Allow the update's slabs to be overwritten, which is faster and gives the same bits.

        Raises:
            ValueError: wrong length, NaN or infinity, or a weight that is negative or not finite. The accumulator is
                then as it was before.
        """
        _check_weight(weight)
        if isinstance(update, Tensor):
            update = partial(slabs, update.reshape(-1).to(self.room.dtype))
        norms = row_norms(self._fragment, update) if norms is None else norms
        if not math.isfinite(norm := float(norms.norm())):
            names = [piece.name for piece in self._fragment.slices for _ in range(_num_rows(piece.shape))]
            bad = names[norms.isfinite().tolist().index(False)]
            raise ValueError(f"update of fragment {self._fragment.index} has NaN or infinity in {bad!r}")
        if weight > 0.0:
            self.num_updates += 1
            self.total_weight += weight
            add = self._mean.add(self._pooled(norms, 1.0), weight, self.total_weight, in_place=in_place)
            for rows, first, values in _parts(self._fragment, update()):
                add(self.room[first : first + values.numel()].view_as(values), values, rows)
        return norm

    def result(self) -> Tensor:
        """The merged pseudogradient, a flat fp32 vector: the one that was summed up in. No update comes after it.

        Raises:
            ValueError: no update with weight has been added.
        """
        _check_total(self.total_weight)
        merged = self.room[: self._fragment.num_parameters]
        if self._mean.is_of_directions:
            norms = row_norms(self._fragment, partial(slabs, merged))
            lengths = self._pooled(norms, self.total_weight / self._mean.first_weight)
            factors = _as_column(self._mean.factors(lengths, self.total_weight), merged.dtype)
            for rows, _, values in _parts(self._fragment, slabs(merged)):
                values.mul_(factors(rows))
        return merged

    def _pooled(self, norms: Tensor, of_embeddings: float) -> _PerRow:
        """Return the norm by which each row is scaled: its own, or under the paper's rule that of its whole slice.

        The paper averages embeddings, which equals RDA if all updates count as parallel unit vectors.
        """
        if self._is_per_tensor or any(piece.averaged for piece in self._fragment.slices):
            norms = norms.clone()
            pieces = self._fragment.slices
            for piece, rows in zip(
                pieces, torch.split(norms, [_num_rows(piece.shape) for piece in pieces]), strict=True
            ):
                if piece.averaged or (self._is_per_tensor and piece.is_embedding):
                    rows.fill_(of_embeddings)
                elif self._is_per_tensor:
                    rows.fill_(math.hypot(*rows.tolist()))
        return norms.numpy()


def row_norms(fragment: Fragment, flat: Slabs) -> Tensor:
    """Euclidean norm of each row of a flat vector's slices, in fp64; NaN or infinite where a value is.

    Raises:
        ValueError: it has not as many values as the fragment.
    """
    num_rows = sum(_num_rows(piece.shape) for piece in fragment.slices)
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
    """Of a flat slab, the same for any number of threads."""
    return float(_squares(values.view(1, -1))[0])


def _squares(values: Tensor) -> _PerRow:
    """Of the rows' norms. Summing up few values in fp32 loses nothing that matters, and is faster than fp64."""
    num_rows, width = values.shape
    if width <= _FEW or width % _FEW == 0:
        norms = torch.linalg.vector_norm(values.view(-1, min(width, _FEW)), dim=1)
        squares: _PerRow = np.square(norms.numpy(force=True), dtype=np.float64)
        if width > _FEW:  # summed by torch, whose order of addition stored runs replay with
            squares = torch.from_numpy(squares.reshape(num_rows, -1)).sum(1).numpy()
        if (
            squares.min() > 1e-25 and squares.max() < 1e35
        ):  # else squares of single values may be out of the range of fp32
            return squares
    wide = values.to(torch.float64)
    if num_rows == 1:
        return torch.dot(wide[0], wide[0])[None].numpy(force=True)
    exact: Tensor = torch.linalg.vector_norm(wide, dim=1)
    return exact.square_().numpy(force=True)


def _num_rows(shape: Sequence[int]) -> int:
    """A vector or a single value is one row."""
    return shape[0] if len(shape) > 1 else 1


def _parts(fragment: Fragment, flat: Iterable[Tensor]) -> Iterator[tuple[slice, int, Tensor]]:
    """The slabs of a flat vector as rows: which of the fragment's they are, the first value, the rows.

    Where a slab or a slice ends within a row, that is in two parts, each a row with fewer values.
    """
    pieces = iter(fragment.slices)
    begin = end = width = row = within = 0  # within: values of the row that were in the slab before
    for slab in flat:
        first = 0
        size = slab.numel()
        while first < size:
            if begin == end:
                if (piece := next(pieces, None)) is None:
                    return
                end = begin + piece.num_parameters
                width = piece.num_parameters // _num_rows(piece.shape)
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
    """How updates are summed up: their mean; or, for each row, that of their directions, and that of their norms.

    Directions are summed up in units of the first, which so is kept as it is: one update merges to itself.
    """

    def __init__(self, dtype: torch.dtype, *, directional: bool) -> None:
        self._dtype = dtype
        self._is_directional = directional
        self._num_updates = 0
        self._norms = self._units = np.empty(0)  # units: weight / norm of the first update that has a direction
        self.first_weight = 0.0

    @property
    def is_of_directions(self) -> bool:
        return self._is_directional and self._num_updates > 1

    @np.errstate(all="ignore")
    def add(
        self, norms: _PerRow, weight: float, total_weight: float, *, in_place: bool
    ) -> Callable[[Tensor, Tensor, slice], object]:
        """One more update; what is to be done with rows of the sum so far and of the update."""
        self._num_updates += 1
        share = weight / total_weight
        units = np.where(norms == 0, 0.0, np.reciprocal(norms) * weight)
        if self._num_updates == 1:
            self._norms = norms.copy()
            self._units = units
            self.first_weight = weight
            return lambda total, values, rows: total.copy_(values)
        if not self._is_directional:
            return lambda total, values, rows: total.lerp_(values, share)  # exact for equal values
        torch.from_numpy(self._norms).lerp_(torch.from_numpy(norms), share)
        is_first = self._units == 0
        factors = _as_column(np.where(is_first, 1.0, units / self._units), self._dtype)
        self._units = np.where(is_first, units, self._units)
        scale = Tensor.mul_ if in_place else Tensor.mul
        return lambda total, values, rows: total.add_(scale(values, factors(rows)).to(total.dtype))

    @np.errstate(all="ignore")
    def factors(self, lengths: _PerRow, total_weight: float) -> _PerRow:
        """What the rows of the sum, which are so long, are to be multiplied by."""
        has_cancelled = lengths * self._units <= _CANCELLED * total_weight
        return np.where(has_cancelled, 0.0, self._norms / lengths)


def _merge(tensors: Sequence[Tensor], weights: Sequence[float], *, directional: bool) -> Tensor:
    if len(tensors) != len(weights):
        raise ValueError(f"{len(tensors)} tensors, but {len(weights)} weights")
    _check_total(sum(weights))
    shape = tensors[0].shape
    (fragment,) = FragmentLayout.build({"tensor": shape}, 1).fragments
    room = torch.empty(shape.numel(), dtype=torch.promote_types(tensors[0].dtype, torch.float32))
    accumulator = MergeAccumulator(fragment, "rda" if directional else "average", room)
    for tensor, weight in zip(tensors, weights, strict=True):
        if tensor.shape != shape:
            raise ValueError(f"tensors of shape {tuple(shape)} and {tuple(tensor.shape)} cannot be merged")
        accumulator.add(partial(slabs, tensor.detach().reshape(-1).to(room.dtype)), weight)
    return accumulator.result().reshape(shape)


def _check_weight(weight: float) -> None:
    if not (math.isfinite(weight) and weight >= 0.0):
        raise ValueError(f"a weight must be finite and not negative, got {weight}")


def _check_total(total_weight: float) -> None:
    if total_weight <= 0.0:
        raise ValueError("nothing to merge: the weights sum to zero")


def _as_column(factors: _PerRow, dtype: torch.dtype) -> Callable[[slice], Tensor]:
    """Return a lookup of rows' factors in ``dtype``, or in fp64 where fp32 may not hold them (extreme norms)."""
    exact = torch.from_numpy(factors[:, None])
    rounded = exact.to(dtype)
    fits = (factors == 0) | ((factors > 1e-30) & (factors < 1e30))
    return rounded.__getitem__ if fits.all() else lambda rows: (rounded if fits[rows].all() else exact)[rows]
