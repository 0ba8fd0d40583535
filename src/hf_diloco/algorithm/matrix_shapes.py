"""Describes the matrices that tensors hold. It does not import PyTorch, so that the protocol can use it."""

import math
from collections.abc import Iterable, Sequence

BLOCK_ROWS = 32  # of orthogonalize.py
_MIN_STACKED_SIDE = 16  # a 3-D tensor with a shorter side is a convolution kernel, not a stack of matrices


def matrix_shape(shape: Sequence[int]) -> tuple[int, int]:
    """Return the shape of the matrix that a tensor holds, or of each one in a stack. A vector counts as a column."""
    if len(shape) == 3 and min(shape[1:]) >= _MIN_STACKED_SIDE:
        return shape[1], shape[2]
    return math.prod(shape[:1]), math.prod(shape[1:])


def typical_width(shapes: Iterable[Sequence[int]]) -> int:
    """Return the shorter side of a model's matrices, as the median over all parameters."""
    widths = sorted((min(matrix_shape(shape)), math.prod(shape)) for shape in shapes)
    num_left = sum(size for _, size in widths) / 2
    for width, size in widths:
        num_left -= size
        if num_left <= 0:
            return width
    return 0
