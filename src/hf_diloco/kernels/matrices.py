"""Kernels for the two matrix multiplications that are used to orthogonalize an update.

Both kernels take the flat memory of a row-major matrix, its row stride, its layout and the number of tiles per block. A
block is 32 rows of a wide matrix or 32 columns of a tall matrix, and is processed in square tiles. Each tile is first
copied to contiguous memory, because with typical strides its rows would map to the same cache sets.
"""

from __future__ import annotations

from hf_diloco.core.orthogonalize import BLOCK_ROWS as SIDE
from hf_diloco.kernels.jit import Floats, aligned, inline, kernel, macro, multiply_add, offset, prefetch

_TILE_VALUES = SIDE * SIDE
_DEPTH = 4  # terms per pass over the columns; the factors of four rows then stay in vector registers


def new_scratch() -> Floats:
    """Allocate the working memory for one call of a kernel."""
    return aligned(2 * _TILE_VALUES)


@kernel
def add_gram(matrix: Floats, stride: int, is_wide: bool, num_tiles: int, out: Floats, scratch: Floats) -> None:
    """Add the lower triangle of each block's Gram matrix to ``out``, the flat memory of (blocks, 32, 32) values."""
    tile, product = scratch, scratch[_TILE_VALUES:]
    num_blocks = len(out) // _TILE_VALUES
    for index in range(num_blocks * num_tiles):
        block, source = _tile(matrix, stride, is_wide, num_blocks, num_tiles, index)
        for r in range(SIDE):
            prefetch(offset(source, r * stride + 64))
            prefetch(offset(source, r * stride + 80))
        if is_wide:
            _copy_transposed(source, stride, tile)
        else:
            _copy(source, stride, tile, SIDE)
        _multiply(tile, 1, SIDE, tile, product, 0, SIDE // 2, SIDE // 2)
        _multiply(tile, 1, SIDE, tile, product, SIDE // 2, SIDE, SIDE)
        gram = out[block * _TILE_VALUES :]
        for i in range(_TILE_VALUES):
            gram[i] += product[i]


@kernel
def mix(matrix: Floats, stride: int, is_wide: bool, num_tiles: int, mixing: Floats, scratch: Floats) -> None:
    """Multiply each block in place by its symmetric matrix in ``mixing``, which is laid out like the Gram matrices."""
    tile, product = scratch, scratch[_TILE_VALUES:]
    num_blocks = len(mixing) // _TILE_VALUES
    for index in range(num_blocks * num_tiles):
        block, source = _tile(matrix, stride, is_wide, num_blocks, num_tiles, index)
        for r in range(SIDE):
            prefetch(offset(source, r * stride + 64))
            prefetch(offset(source, r * stride + 80))
        _copy(source, stride, tile, SIDE)
        weights = mixing[block * _TILE_VALUES :]
        _multiply(weights if is_wide else tile, SIDE, 1, tile if is_wide else weights, product, 0, SIDE, SIDE)
        _copy(product, SIDE, source, stride)


@macro
def _tile(
    matrix: Floats, stride: int, is_wide: bool, num_blocks: int, num_tiles: int, index: int
) -> tuple[int, Floats]:
    """Return the block of a tile and the memory from its first value on. Tiles are numbered in memory order."""
    down, across = divmod(index, num_tiles if is_wide else num_blocks)
    return down if is_wide else across, matrix[(down * stride + across) * SIDE :]


@inline
def _copy(source: Floats, source_stride: int, target: Floats, target_stride: int) -> None:
    for row in range(SIDE):
        old, new = source[row * source_stride :][:SIDE], target[row * target_stride :]
        for column in range(len(old)):
            new[column] = old[column]


@inline
def _copy_transposed(source: Floats, stride: int, tile: Floats) -> None:
    for row in range(SIDE):
        line = source[row * stride :]
        for column in range(SIDE):
            tile[column * SIDE + row] = line[column]


@inline
def _multiply(
    left: Floats, row_stride: int, column_stride: int, right: Floats, out: Floats, start: int, stop: int, width: int
) -> None:
    """Write the first ``width`` columns of some rows of the product of two tiles. Each sum adds its terms in order."""
    for i in range(start * SIDE, stop * SIDE):
        out[i] = 0
    for row in range(start, stop, 4):
        sums = out[row * SIDE :]
        for first in range(0, SIDE, _DEPTH):
            at = row * row_stride + first * column_stride
            a = _factors(left, at, column_stride)
            b = _factors(left, at + row_stride, column_stride)
            c = _factors(left, at + 2 * row_stride, column_stride)
            d = _factors(left, at + 3 * row_stride, column_stride)
            lines = right[first * SIDE :]
            for column in range(width):
                terms = _factors(lines, column, SIDE)
                sums[column] = _add_products(sums[column], terms, a)
                sums[SIDE + column] = _add_products(sums[SIDE + column], terms, b)
                sums[2 * SIDE + column] = _add_products(sums[2 * SIDE + column], terms, c)
                sums[3 * SIDE + column] = _add_products(sums[3 * SIDE + column], terms, d)


@inline
def _factors(tile: Floats, at: int, stride: int) -> tuple[float, ...]:
    return tile[at], tile[at + stride], tile[at + 2 * stride], tile[at + 3 * stride]


@inline
def _add_products(total: float, left: tuple[float, ...], right: tuple[float, ...]) -> float:
    for i in range(_DEPTH):
        total = multiply_add(left[i], right[i], total)
    return total
