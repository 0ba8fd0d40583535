"""Inverts a positive definite matrix in place, in tasks that can run on many threads.

The matrix is divided into square tiles, and *swept* by each tile Aₖₖ = L Lᵀ on its diagonal in turn:

    Vᵢ = Aᵢₖ L⁻ᵀ        Aᵢⱼ ← Aᵢⱼ - Vᵢ Vⱼᵀ        Aᵢₖ ← Vᵢ L⁻¹        Aₖₖ ← -L⁻ᵀ L⁻¹        for i, j ≠ k

The last sweep leaves -A⁻¹. This takes as many operations as LAPACK's inverse from a Cholesky factor, but nearly all of
them are in large products, and only the tiles on and below the diagonal are used.

The part that is not yet swept must stay positive definite, so it is computed in fp32. The rest has 8-bit products,
which change the inverse about as much as quantizing it afterwards does.
"""

from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch import Tensor

from hf_diloco.algorithm.kernels.products import CHUNK, Codes, add_product_

_TASK_ROWS = 2 * CHUNK
# A computation yields one stage at a time. The tasks of a stage are independent, and end before the next stage begins.
Stages = Iterator[list[Callable[[], object]]]


def ranges(start: int, stop: int, length: int) -> list[slice]:
    """Divide a range into consecutive ones of a given length, of which the last may be shorter."""
    return [slice(first, min(first + length, stop)) for first in range(start, stop, length)]


def negative_inverse_(matrix: Tensor) -> Stages:
    """Replace the lower tiles of a symmetric fp32 matrix with those of -A⁻¹. Its side is a multiple of ``CHUNK``."""
    side = len(matrix)
    inverse_factor = matrix.new_empty(CHUNK, CHUNK)  # L⁻¹
    vectors = matrix.new_empty(side, CHUNK)  # V
    codes = Codes.empty(side, CHUNK)
    # PyTorch releases Python's lock whenever it creates or frees a view, which makes the threads wait for each other.
    # The tasks therefore get their views ready-made, or take them from these arrays.
    matrix_array, vector_array, transposed_factor = matrix.numpy(), vectors.numpy(), inverse_factor.T

    def factorize(start: int) -> None:
        tile = matrix[start : start + CHUNK, start : start + CHUNK]
        identity = torch.eye(CHUNK, dtype=tile.dtype)
        inverse_factor.copy_(torch.linalg.solve_triangular(torch.linalg.cholesky(tile), identity, upper=False))
        tile.addmm_(transposed_factor, inverse_factor, beta=0, alpha=-1)

    def divide(band: slice, tiles: Tensor, own: Tensor) -> None:
        own.addmm_(tiles, transposed_factor, beta=0)
        tiles.addmm_(own, inverse_factor, beta=0)
        codes.rows(band).fill(vector_array[band])

    def subtract_swept(band: slice, pivot: slice) -> None:
        swept = slice(0, min(band.stop, pivot.start))
        add_product_(matrix_array[band, swept], codes.rows(band), codes.rows(swept), factor=-1)

    def subtract(band: slice, pivot: slice, rest: Tensor, own: Tensor, others: Tensor) -> None:
        rest.addmm_(own, others, alpha=-1)
        subtract_swept(band, pivot)
        if band.start == pivot.stop:  # Factorizing the next tile here keeps the other threads from waiting for it.
            factorize(band.start)

    yield [partial(factorize, 0)]
    for pivot in ranges(0, side, CHUNK):
        above = [(band, matrix[pivot, band].T) for band in ranges(0, pivot.start, 2 * _TASK_ROWS)]
        below = [(band, matrix[band, pivot]) for band in ranges(pivot.stop, side, 2 * _TASK_ROWS)]
        yield [partial(divide, band, tiles, vectors[band]) for band, tiles in above + below]
        tasks: list[Callable[[], object]] = []
        for band in ranges(0, pivot.start, _TASK_ROWS):
            tasks.append(partial(subtract_swept, band, pivot))
        for band in ranges(pivot.stop, side, _TASK_ROWS):
            rest = slice(pivot.stop, band.stop)
            tasks.append(partial(subtract, band, pivot, matrix[band, rest], vectors[band], vectors[rest].T))
        yield tasks[::-1]  # The longest ones come first.
