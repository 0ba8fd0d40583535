"""Whitening of merged updates, which lengthens the weak directions of each matrix and shortens the dominant ones.

Each matrix is split along its shorter side into blocks Y. With the factor c that the merge rule passes,

    Y ← c Y + (g - c) (1 + λ) (G + λ I)⁻¹ Y        G is Y Yᵀ divided by the mean of its diagonal, and λ = 0.2

A direction of average strength is multiplied by g. A dominant one is multiplied by c, which gives it about the plain
mean of the learners' updates. λ limits the gain of the weakest directions, which hold the rounding noise.

    g = c^-p        p = (rows of a block / rows of the matrix)^(1/4)

A whole matrix thus makes up for the lower rate. Smaller blocks take shorter steps, because they separate the dominant
directions less well. The result resembles that of orthogonalize.py, but needs no eigendecomposition, which would take
most of the time in large blocks. The cost per parameter is proportional to the rows of a block.

This module computes in fp32. algorithm/kernels/whitening.py has the faster version that new runs use where they can.
"""

import math
from collections.abc import Iterator
from functools import partial

import torch
from torch import Tensor

from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.orthogonalize import split_rows, wide_matrices
from hf_diloco.algorithm.threads import MapTasks, run_tasks, single_thread
from hf_diloco.core.fragments import Fragment

RIDGE = 0.2  # λ
MIN_MEAN_SQUARE = 1e-28
_SHARE_EXPONENT = 0.25
# These sizes determine the rounding, so they must not depend on the number of threads.
_TASK_ROWS = 256
_TASK_COLUMNS = 512


def whiten_(step: Tensor, fragment: Fragment, damping: Damping, map_tasks: MapTasks = map) -> None:
    """Whiten the matrices of a fragment's flat fp32 ``step`` in place. Vectors and scalars are left unchanged.

    ``map_tasks`` works like ``map``, and may use several threads. The result does not depend on their number.
    """
    with single_thread():
        for matrix, num_rows, gain in divided_matrices(step, fragment, damping):
            batches = list(split_rows(matrix, num_rows, max(_TASK_ROWS // num_rows, 1)))
            _whiten_blocks_(batches, damping.rate_factor, gain, map_tasks)


def divided_matrices(step: Tensor, fragment: Fragment, damping: Damping) -> Iterator[tuple[Tensor, int, float]]:
    """Yield a wide view of each matrix, with the number of rows in its blocks and their gain g."""
    for part in fragment.slices:
        for matrix in wide_matrices(step, part):
            num_blocks = math.ceil(len(matrix) / damping.block_rows)
            power = num_blocks**-_SHARE_EXPONENT
            yield matrix, math.ceil(len(matrix) / num_blocks), damping.rate_factor**-power


def _whiten_blocks_(batches: list[Tensor], min_gain: float, gain: float, map_tasks: MapTasks) -> None:
    grams = [blocks.new_zeros(len(blocks), blocks.shape[1], blocks.shape[1]) for blocks in batches]
    bands = [
        (blocks, gram, first_row)
        for blocks, gram in zip(batches, grams, strict=True)
        for first_row in range(0, blocks.shape[1], _TASK_ROWS)
    ]
    run_tasks(_fill_band, bands, map_tasks)
    factors = run_tasks(_factorize, grams, map_tasks)
    tiles = [
        (columns, factor)
        for blocks, factor in zip(batches, factors, strict=True)
        for columns in torch.split(blocks, _TASK_COLUMNS, dim=2)
    ]
    run_tasks(partial(_solve_, min_gain=min_gain, gain=gain), tiles, map_tasks)


def _fill_band(band: tuple[Tensor, Tensor, int]) -> None:
    """Compute some rows of Y Yᵀ up to the diagonal. The Cholesky factorization reads only the lower triangle."""
    blocks, gram, first_row = band
    end = first_row + _TASK_ROWS
    gram[:, first_row:end, :end] = torch.bmm(blocks[:, first_row:end], blocks[:, :end].mT)


def _factorize(gram: Tensor) -> Tensor:
    """Return the Cholesky factors of G + λ I for a batch of Y Yᵀ, which is overwritten."""
    diagonal = gram.diagonal(dim1=1, dim2=2)
    mean_square = diagonal.mean(1)
    gram.div_(mean_square[:, None, None])
    # If a block is zero, or its squares leave the range of fp32, all its directions count as average.
    is_usable = (mean_square > MIN_MEAN_SQUARE) & mean_square.isfinite()
    if not is_usable.all():
        gram[~is_usable] = torch.eye(gram.shape[1], dtype=gram.dtype)
    diagonal.add_(RIDGE)
    factor: Tensor = torch.linalg.cholesky(gram)
    return factor


def _solve_(tile: tuple[Tensor, Tensor], min_gain: float, gain: float) -> None:
    columns, factor = tile
    solved = torch.linalg.solve_triangular(factor, columns, upper=False)
    solved = torch.linalg.solve_triangular(factor.mT, solved, upper=True)
    columns.mul_(min_gain).add_(solved, alpha=(gain - min_gain) * (1 + RIDGE))
