"""Kernels for the two matrix multiplications that are used to orthogonalize an update.

Both kernels take a row-major matrix, its row stride, its layout, the number of blocks and the number of tiles per
block. A block is 32 rows of a "wide" matrix or 32 columns of a "tall" matrix, and is processed in square tiles. Each
tile is first copied to a contiguous buffer, because with typical strides its rows would map to the same cache sets.
"""

from collections.abc import Iterator

from hf_diloco.algorithm.kernels.compiler import F32, Array, Builder, Kernel, Value, Variable
from hf_diloco.algorithm.matrix_shapes import BLOCK_ROWS as SIDE

_LANES = 8
# A product is computed in submatrices of this size, which fill eight AVX2 registers.
_NUM_ROWS = 4
_NUM_COLUMNS = 16
_UNROLLED = 4
_LINE_VALUES = 16


@Kernel
def add_gram(
    k: Builder, matrix: Array, stride: Value, layout: str, num_blocks: Value, num_tiles: Value, out: Array
) -> None:
    """Add the lower triangle of each block's Gram matrix to ``out``, of shape (blocks, 32, 32)."""
    tile = k.scratch(SIDE * SIDE)
    for block, source, upcoming in _tiles(k, matrix, stride, layout, num_blocks, num_tiles):
        (copy_transposed if layout == "wide" else copy_tile)(k, source, stride, tile)
        gram = out.at(block * (SIDE * SIDE))
        for row in k.range(0, SIDE, _NUM_ROWS):
            _prefetch(upcoming.at(row * stride), stride)
            for column in k.range(0, row + _NUM_ROWS, _NUM_COLUMNS):
                for offset, sums in enumerate(_multiply(k, tile.at(row), 1, SIDE, tile.at(column))):
                    at = (row + offset) * SIDE + column
                    gram.store(at, gram.load(at, _NUM_COLUMNS) + sums)


@Kernel
def mix(
    k: Builder, matrix: Array, stride: Value, layout: str, num_blocks: Value, num_tiles: Value, mixing: Array
) -> None:
    """Multiply each block in place by the corresponding symmetric matrix in ``mixing``, of shape (blocks, 32, 32)."""
    tile = k.scratch(SIDE * SIDE)
    for block, source, upcoming in _tiles(k, matrix, stride, layout, num_blocks, num_tiles):
        copy_tile(k, source, stride, tile)
        weights = mixing.at(block * (SIDE * SIDE))
        left, right = (weights, tile) if layout == "wide" else (tile, weights)
        for row in k.range(0, SIDE, _NUM_ROWS):
            _prefetch(upcoming.at(row * stride), stride)
            for column in k.range(0, SIDE, _NUM_COLUMNS):
                for offset, sums in enumerate(_multiply(k, left.at(row * SIDE), SIDE, 1, right.at(column))):
                    source.store((row + offset) * stride + column, sums)


def _tiles(
    k: Builder, matrix: Array, stride: Value, layout: str, num_blocks: Value, num_tiles: Value
) -> Iterator[tuple[Value, Array, Array]]:
    """Iterate over tiles in memory order, yielding the block index and pointers to the current and next tile."""
    num_across = num_tiles if layout == "wide" else num_blocks

    def start(index: Value) -> Array:
        return matrix.at((index // num_across * stride + index % num_across) * SIDE)

    for index in k.range(0, num_blocks * num_tiles):
        yield index // num_across if layout == "wide" else index % num_across, start(index), start(index + 1)


def _prefetch(rows: Array, stride: Value) -> None:
    for row in range(_NUM_ROWS):
        for column in (0, _LINE_VALUES, SIDE - 1):
            rows.prefetch(stride * row + column)


def copy_tile(k: Builder, source: Array, stride: Value, tile: Array) -> None:
    """Copy 32 x 32 values, whose rows are ``stride`` apart, to contiguous memory."""
    for row in k.range(0, SIDE):
        tile.store(row * SIDE, source.load(row * stride, SIDE))


def copy_transposed(k: Builder, source: Array, stride: Value, tile: Array) -> None:
    """Copy the transpose of a tile, like :func:`copy_tile`."""
    for row in k.range(0, SIDE, _LANES):
        for column in k.range(0, SIDE, _LANES):
            lines = [source.load((row + offset) * stride + column, _LANES) for offset in range(_LANES)]
            for size in (1, 2, 4):  # swap the off-diagonal squares of this size
                low = [_LANES + lane - size if lane & size else lane for lane in range(_LANES)]
                high = [lane + size for lane in low]
                lines = [
                    lines[at & ~size].shuffle(lines[at | size], high if at & size else low) for at in range(_LANES)
                ]
            for offset, line in enumerate(lines):
                tile.store((column + offset) * SIDE + row, line)


def _multiply(k: Builder, left: Array, row_stride: int, column_stride: int, right: Array) -> list[Value]:
    """Compute the top-left 4 x 16 submatrix of the product of two tiles. ``right`` is row-major."""
    sums = [Variable(k.constant(0, F32, _NUM_COLUMNS)) for _ in range(_NUM_ROWS)]
    for first in k.range(0, SIDE, _UNROLLED):
        for inner in (first + offset for offset in range(_UNROLLED)):
            line = right.load(inner * SIDE, _NUM_COLUMNS)
            for row, total in enumerate(sums):
                total.value = line.multiply_add(left.load(inner * column_stride + row * row_stride), total.value)
    return [total.value for total in sums]
