"""Matrix products of 8-bit integers, which are three times as fast as those of fp32 with AVX2.

Each row of an operand is divided into *chunks* of 128 values with a common scale, whose codes lie between -63 and 63.
The CPU multiplies 32 pairs of codes at a time, and sums the products of half a chunk in 16 bits. The scale keeps the
norm of each half below √2¹⁵, so that no such sum overflows, by the Cauchy-Schwarz inequality. All sums are thus exact.

The instruction needs an unsigned operand, so the stored codes have 64 added to them. A *correction* for each half
removes that offset from its sums, modulo 2¹⁶.

`torch._int_mm` is no alternative: it is private, and 30 times slower than fp32 on a CPU without VNNI.
"""

from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from hf_diloco.algorithm.kernels.compiler import F32, I8, I16, I32, Array, Builder, Kernel, Value, Variable
from hf_diloco.algorithm.kernels.matrices import copy_tile, copy_transposed
from hf_diloco.algorithm.matrix_shapes import BLOCK_ROWS as SIDE
from hf_diloco.core.memory import new_buffer

Matrix = NDArray[np.float32]  # whose rows or columns are contiguous
CHUNK = 128  # Both sides of an operand are multiples of this.
_MAX_CODE, _OFFSET = 63, 64
_MAX_NORM = 176  # Rounding can add 4 to it, and 180² is below 2¹⁵.
_MIN_SCALE = 1e-18  # The product of two scales is a normal number.

# A *panel* holds one chunk of 8 rows: 32 vectors with 4 codes of each row, then the corrections, and then the scales.
_PANEL_ROWS, _GROUP, _VECTOR_BYTES = 8, 4, 32
_CORRECTIONS_AT = _PANEL_ROWS * CHUNK
_SCALES_AT = _CORRECTIONS_AT + _VECTOR_BYTES
_PANEL_BYTES = _SCALES_AT + _VECTOR_BYTES

_NUM_ROWS, _NUM_PANELS = 4, 2  # Products are computed in submatrices of 4 x 16, which fill eight registers.
_CACHED_CHUNKS = 8  # Two rows of this many panels stay in the first cache, and `CHUNK` rows in the second.
_Place = tuple[int, int]  # a row and a panel of such a submatrix


class Codes(NamedTuple):
    """A quantized matrix, whose ``panels`` have the shape (rows / 8, columns / 128, bytes)."""

    panels: NDArray[np.uint8]

    @classmethod
    def empty(cls, num_rows: int, num_columns: int) -> Codes:
        shape = num_rows // _PANEL_ROWS, num_columns // CHUNK, _PANEL_BYTES
        return cls(new_buffer(int(np.prod(shape)), torch.uint8).view(shape).numpy())

    @property
    def shape(self) -> tuple[int, int]:
        return self.panels.shape[0] * _PANEL_ROWS, self.panels.shape[1] * CHUNK

    def rows(self, rows: slice) -> Codes:
        """Return a view of some rows."""
        return Codes(self.panels[rows.start // _PANEL_ROWS : rows.stop // _PANEL_ROWS])

    def columns(self, columns: slice) -> Codes:
        """Return a view of some columns."""
        return Codes(self.panels[:, columns.start // CHUNK : columns.stop // CHUNK])

    def fill(self, matrix: Matrix, column_factors: Matrix | None = None) -> None:
        """Quantize a matrix of the same shape, after multiplying its columns by ``column_factors``."""
        assert matrix.shape == self.shape
        assert column_factors is None or (column_factors.shape, column_factors.strides) == (matrix.shape[1:], (4,))
        layout, stride = ("rows", _row_stride(matrix)) if matrix.strides[1] == 4 else ("columns", _row_stride(matrix.T))
        _quantize(matrix, stride, layout, *self.shape, column_factors, self.panels, self.panels.strides[0])


def add_product_(out: Matrix, left: Codes, right: Codes, factor: float = 1.0) -> None:
    """Add ``factor * left @ right.T`` to a matrix."""
    if out.strides[1] != 4:
        out, left, right = out.T, right, left
    num_rows, depth = left.shape
    assert right.shape[1] == depth
    assert out.shape == (num_rows, right.shape[0])
    assert num_rows % CHUNK == out.shape[1] % CHUNK == 0
    operands = left.panels, left.panels.strides[0], right.panels, right.panels.strides[0]
    _add_product(out, _row_stride(out), *out.shape, depth // CHUNK, *operands, float(factor))


def _row_stride(matrix: Matrix) -> int:
    assert matrix.dtype == np.float32
    assert matrix.strides[1] == matrix.itemsize
    return int(matrix.strides[0] // matrix.itemsize)


@Kernel
def _quantize(
    k: Builder,
    matrix: Array,
    stride: Value,
    layout: str,
    num_rows: Value,
    num_columns: Value,
    factors: Array | None,
    panels: Array,
    panel_stride: Value,
) -> None:
    """Quantize one chunk of 32 rows at a time, in the order of the memory."""
    columns = k.scratch(CHUNK * SIDE)
    num_bands, num_chunks = num_rows // SIDE, num_columns // CHUNK
    for index in k.range(0, num_bands * num_chunks):
        if layout == "rows":
            row, chunk = index // num_chunks * SIDE, index % num_chunks
        else:
            row, chunk = index % num_bands * SIDE, index // num_bands
        for column in k.range(0, CHUNK, SIDE):
            at, tile = chunk * CHUNK + column, columns.at(column * SIDE)
            if layout == "rows":
                copy_transposed(k, matrix.at(row * stride + at), stride, tile)
            else:
                copy_tile(k, matrix.at(at * stride + row), stride, tile)
        if factors is not None:
            for column in k.range(0, CHUNK):
                columns.store(column * SIDE, columns.load(column * SIDE, SIDE) * factors.load(chunk * CHUNK + column))
        for offset in k.range(0, SIDE, _PANEL_ROWS):
            panel = panels.at((row + offset) // _PANEL_ROWS * panel_stride + chunk * _PANEL_BYTES)
            _fill_panel(k, columns.at(offset), panel)


def _fill_panel(k: Builder, columns: Array, panel: Array) -> None:
    """Quantize 128 columns of 8 values. The first two codes of each group belong to the first half of the chunk."""
    largest = [Variable(k.constant(0, F32, _PANEL_ROWS)) for _ in range(_GROUP)]
    squares = [Variable(k.constant(0, F32, _PANEL_ROWS)) for _ in range(_GROUP)]
    for first in k.range(0, CHUNK, _GROUP):
        for place in range(_GROUP):
            column = columns.load((first + place) * SIDE, _PANEL_ROWS)
            largest[place].value = largest[place].value.at_least(column.abs())
            squares[place].value = column.multiply_add(column, squares[place].value)
    norm = (squares[0].value + squares[1].value).at_least(squares[2].value + squares[3].value).sqrt()
    scale = (norm / _MAX_NORM).at_least(_MIN_SCALE)
    for magnitude in largest:
        scale = scale.at_least(magnitude.value / _MAX_CODE)
    inverse = k.constant(1, F32) / scale
    sums = Variable(k.constant(0, I16, 2 * _PANEL_ROWS))
    for first in k.range(0, CHUNK, _GROUP):
        group = k.constant(0, I32)
        for place in range(_GROUP):
            column = columns.load((first + place) * SIDE, _PANEL_ROWS)
            group |= ((column * inverse).round().to(I32) + _OFFSET) << (8 * place)
        panel.store(first * _PANEL_ROWS, group.view(I8))
        sums.value += group.view(I8).pair_products(1)
    # The offsets in these sums add 64 · 64 · 64 to the correction, which is a multiple of 2¹⁶.
    panel.store(_CORRECTIONS_AT, (sums.value * -_OFFSET).view(I8))
    panel.store(_SCALES_AT, scale.view(I8))


@Kernel
def _add_product(
    k: Builder,
    out: Array,
    out_stride: Value,
    num_rows: Value,
    num_columns: Value,
    num_chunks: Value,
    left: Array,
    left_stride: Value,
    right: Array,
    right_stride: Value,
    factor: Value,
) -> None:
    for first_chunk in k.range(0, num_chunks, _CACHED_CHUNKS):
        chunks = first_chunk, (first_chunk + _CACHED_CHUNKS).at_most(num_chunks)
        for band in k.range(0, num_rows, CHUNK):
            for column in k.range(0, num_columns, _NUM_PANELS * _PANEL_ROWS):
                columns = [right.at((column // _PANEL_ROWS + index) * right_stride) for index in range(_NUM_PANELS)]
                for row in k.range(band, band + CHUNK, _NUM_ROWS):
                    rows = left.at(row // _PANEL_ROWS * left_stride + row % _PANEL_ROWS * _GROUP)
                    corner = out.at(row * out_stride + column)
                    for offset in range(_NUM_ROWS):
                        corner.prefetch(out_stride * offset)
                    for (offset, panel), total in _multiply(k, rows, columns, chunks).items():
                        at = out_stride * offset + panel * _PANEL_ROWS
                        corner.store(at, total.value.multiply_add(factor, corner.load(at, _PANEL_ROWS)))


def _multiply(k: Builder, rows: Array, columns: list[Array], chunks: tuple[Value, Value]) -> dict[_Place, Variable]:
    """Compute the products of 4 rows of one panel with the rows of 2 other panels, over a range of chunks."""
    places = [(row, panel) for row in range(_NUM_ROWS) for panel in range(_NUM_PANELS)]
    totals = {place: Variable(k.constant(0, F32, _PANEL_ROWS)) for place in places}

    def operands(at: Value, dtype: object) -> dict[_Place, tuple[Value, Value]]:
        """Load four bytes for each row and each column."""
        of_rows = [rows.at(at + row * _GROUP, F32).load().broadcast(_PANEL_ROWS) for row in range(_NUM_ROWS)]
        of_columns = [panel.at(at, F32).load(0, _PANEL_ROWS) for panel in columns]
        return {(row, panel): (of_rows[row].view(dtype), of_columns[panel].view(dtype)) for row, panel in places}

    for chunk in k.range(*chunks):
        start = chunk * _PANEL_BYTES
        sums = {place: Variable(one + other) for place, (one, other) in operands(start + _CORRECTIONS_AT, I16).items()}
        for offset in k.range(0, _CORRECTIONS_AT, _VECTOR_BYTES):
            for place, (one, other) in operands(start + offset, I8).items():
                sums[place].value += one.pair_products(other)
        for place, (one, other) in operands(start + _SCALES_AT, F32).items():
            exact = sums[place].value.pair_products(1).to(F32)
            totals[place].value = exact.multiply_add(one * other, totals[place].value)
    return totals
