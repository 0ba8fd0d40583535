"""Orthogonalization of merged updates, which equalizes the singular values of each matrix.

An AdamW update is dominated by a few directions. Averaging over learners reduces the noise in the weaker directions,
so they can be amplified. Each matrix is split along its shorter side into blocks Y = U S Vᵀ of at most 32 rows, and

    Y ← U S' Vᵀ = U (S' / S) Uᵀ Y

where U and S come from the eigendecomposition of the small matrix Y Yᵀ. In S', the singular values above the noise
floor are equal and those below it are unchanged, so an update keeps its rank and that noise is not amplified. The
cost per parameter does not depend on the width of the layer. The norm is preserved, unless a lower limit on S' / S
keeps the dominant directions longer.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress

import torch
from torch import Tensor

from hf_diloco.algorithm.matrix_shapes import BLOCK_ROWS, matrix_shape
from hf_diloco.algorithm.threads import single_thread
from hf_diloco.core.fragments import Fragment, FragmentSlice

_BATCH_VALUES = 1 << 18  # processed at a time, or one block if that is larger; bounds the scratch memory
# The noise floor of each encoding, relative to the norm of a row. Most exceed the rounding error of one update, and
# that of int4-even the error of a mean of two.
_NOISE_FLOORS = {"fp32": 0.0, "bf16": 0.003, "int8": 0.015, "int4": 0.25, "int2": 0.4, "int4-even": 0.1}
_MIN_FLOOR = 0.01  # relative to a block's root mean square singular value; covers the fp32 rounding of Y Yᵀ


def orthogonalize_(
    step: Tensor, fragment: Fragment, wire_format: str, min_gain: float = 0.0, skipped: Container[str] = ()
) -> None:
    """Orthogonalize the matrices of a fragment's merged pseudogradient in place.

    Vectors and scalars are left unchanged. Convolution kernels are flattened to one row per output channel,
    and stacked expert weights are processed per expert. The result does not depend on the number of threads.

    Args:
        step: The merged pseudogradient as a flat fp32 vector.
        fragment: The fragment that defines the tensor shapes.
        wire_format: The encoding in which the updates were sent, which determines the noise floor.
        min_gain: No singular value is multiplied by less than this.
        skipped: The names of the matrices to leave unchanged.
    """
    with single_thread():
        for group in _groups(batches(step, fragment, skipped=skipped)):
            equalize_(group, wire_format, min_gain)


def _groups(all_batches: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    """Group consecutive small batches of one block height, because most of their cost is per call."""
    group: list[Tensor] = []
    for blocks in all_batches:
        is_full = sum(one.numel() for one in [*group, blocks]) > _BATCH_VALUES
        if group and (is_full or blocks.shape[1] != group[0].shape[1]):
            yield group
            group = []
        group.append(blocks)
    if group:
        yield group


def batches(
    step: Tensor,
    fragment: Fragment,
    num_values: int = _BATCH_VALUES,
    min_blocks: int = 1,
    skipped: Container[str] = (),
) -> Iterator[Tensor]:
    """Split each matrix into blocks and yield views of shape (blocks, rows, columns), skipping one-row blocks."""
    for part in fragment.slices:
        if part.name in skipped:
            continue
        for wide in wide_matrices(step, part):
            batch_size = max(min_blocks, num_values // (BLOCK_ROWS * wide.shape[1]))
            yield from (blocks for blocks in split_rows(wide, BLOCK_ROWS, batch_size) if blocks.shape[1] > 1)


def split_rows(matrix: Tensor, num_rows: int, batch_size: int) -> Iterator[Tensor]:
    """Yield views of shape (at most ``batch_size``, ``num_rows``, columns), and then one of the remaining rows."""
    num_blocks, num_left = divmod(len(matrix), num_rows)
    if num_blocks:
        yield from torch.split(matrix[: num_blocks * num_rows].view(num_blocks, num_rows, -1), batch_size)
    if num_left:
        yield matrix[None, -num_left:]


def wide_matrices(step: Tensor, part: FragmentSlice) -> tuple[Tensor, ...]:
    """Return views of the matrices in a slice of a flat fragment, transposed if they have more rows than columns."""
    if len(part.shape) < 2:
        return ()
    num_rows, num_columns = matrix_shape(part.shape)
    stack = step[part.offset : part.offset + part.num_parameters].view(-1, num_rows, num_columns)
    return (stack.mT if num_rows > num_columns else stack).unbind()


def equalize_(group: Sequence[Tensor], wire_format: str, min_gain: float = 0.0) -> None:
    """Orthogonalize batches from :func:`batches` in place. All their blocks must have the same number of rows."""
    sources = [blocks.clone() for blocks in group]  # compact, even for the columns of a tall matrix
    grams = torch.cat([torch.bmm(source, source.mT) for source in sources])
    mixings = torch.split(mixing_matrices(grams, wire_format, min_gain), [len(blocks) for blocks in group])
    for blocks, source, mixing in zip(group, sources, mixings, strict=True):
        if blocks.is_contiguous():
            torch.bmm(mixing, source, out=blocks)
        else:  # avoids a transposing copy
            blocks.mT.copy_(torch.bmm(source.mT, mixing.mT))


def _decompose(gram: Tensor) -> tuple[Tensor, Tensor]:
    """Return the eigenvalues and eigenvectors of a batch of symmetric fp32 matrices."""
    with suppress(torch.linalg.LinAlgError):  # type: ignore[attr-defined]
        values, vectors = torch.linalg.eigh(gram)
        if (values.sum() + vectors.sum()).isfinite():
            return values, vectors
    # LAPACK can fail or return NaN if most rows are zero, as those of rare tokens are. The shift keeps its
    # intermediate values from underflowing.
    values, vectors = torch.linalg.eigh(gram.double() + torch.eye(gram.shape[1], dtype=torch.float64))
    return (values - 1).float(), vectors.float()


def mixing_matrices(gram: Tensor, wire_format: str, min_gain: float = 0.0) -> Tensor:
    """Compute U (S' / S) Uᵀ for a batch of Gram matrices Y Yᵀ. Only their lower triangles are read."""
    mean_square = gram.diagonal(dim1=1, dim2=2).mean(1)[:, None, None]
    # A block that is zero, or whose squares leave the range of fp32, is multiplied by the identity.
    is_usable = (mean_square > 1e-28) & mean_square.isfinite()
    gram = torch.where(is_usable, gram / mean_square, torch.eye(gram.shape[1], dtype=gram.dtype))
    squares, directions = _decompose(gram)
    squares.clamp_(min=1e-12)
    # Rounding errors are independent across rows, so a direction's noise comes from the rows that it combines.
    row_squares = gram.diagonal(dim1=1, dim2=2)[:, :, None]
    floors = (_NOISE_FLOORS[wire_format] * (directions.square() * row_squares).sum(1).sqrt_()).clamp_(min=_MIN_FLOOR)
    # A direction's weight ramps up between one and two times the floor, which keeps the map continuous.
    weights = (squares.sqrt() / floors - 1).clamp_(0, 1)
    level = (weights * squares).sum(1, keepdim=True) / weights.sum(1, keepdim=True)
    gains = (squares.lerp(level, weights) / squares).sqrt_().clamp_(min=min_gain)
    return torch.bmm(directions * gains[:, None], directions.mT)
