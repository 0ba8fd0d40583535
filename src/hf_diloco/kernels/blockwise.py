"""Single-pass kernels over flat vectors, processed in blocks of 128 values.

Encoded vectors are byte arrays, and an empty array stands for a missing operand. A kernel returns False if it meets a
block that cannot be decoded or encoded. Its last argument is the result of :func:`new_scratch`.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numba import carray
from numpy import float32, float64

from hf_diloco.core.codec import BLOCK_VALUES
from hf_diloco.kernels.formats import decode_block, encode_block
from hf_diloco.kernels.jit import Bytes, Doubles, Floats, Indices, aligned, inline, kernel, macro, multiply_add, offset

OPERATIONS = ("set", "add", "lerp")  # `combine` receives an operation as its index
_SET, _ADD, _LERP = range(len(OPERATIONS))
_SUM_LANES = 16  # value i of a sum of squares is added to lane i mod 16, so the lanes can be computed as vectors


def new_scratch() -> Floats:
    """Allocate the zeroed working memory for one call of a kernel."""
    return aligned(4 * BLOCK_VALUES)


@kernel
def encode_difference(
    left: Floats, right: Floats, out: Bytes, wire_format: int, sum_width: int, scratch: Floats
) -> bool:
    """Encode ``left - right`` in ``wire_format`` and write the result to ``out``."""
    is_valid = True
    for block in range(len(left) // BLOCK_VALUES):
        minuend, subtrahend = _block(left, block), _block(right, block)
        for i in range(BLOCK_VALUES):
            scratch[i] = minuend[i] - subtrahend[i]
        is_valid &= encode_block(wire_format, out, block, scratch, _block(scratch, 1), sum_width)
    return is_valid


@kernel
def advance(
    anchor: Floats,
    difference: Bytes,
    own: Bytes,
    value: Floats,
    correction: Floats,
    wire_format: int,
    own_format: int,
    scratch: Floats,
) -> bool:
    """Add ``difference`` to the previous global parameters (``anchor``) and write the result to ``value``.

    If ``correction`` is given, it is set to ``value - anchor`` plus this learner's merged pseudogradient (``own``).
    """
    is_valid = True
    for block in range(len(anchor) // BLOCK_VALUES):
        old, new, change = _block(anchor, block), _block(value, block), _block(correction, block)
        is_valid &= decode_block(wire_format, difference, block, scratch)
        for i in range(BLOCK_VALUES):
            new[i] = old[i] + scratch[i]
        if len(own):
            is_valid &= decode_block(own_format, own, block, scratch)
            for i in range(BLOCK_VALUES):
                change[i] = (new[i] - old[i]) + scratch[i]
        elif len(correction):
            for i in range(BLOCK_VALUES):
                change[i] = new[i] - old[i]
    return is_valid


@kernel
def sum_squares(
    data: Bytes,
    wire_format: int,
    out: Doubles,
    unfinished: Doubles,
    task_blocks: Indices,
    task_rows: Indices,
    row_ends: Indices,
    scratch: Floats,
) -> bool:
    """Write each row's fp64 sum of squares to ``out``. If a task ends mid-row, its partial sum is in ``unfinished``.

    Task t has the blocks from ``task_blocks[t]`` up to ``task_blocks[t + 1]``, and begins in row ``task_rows[t]``.
    """
    is_valid = True
    lanes = _lanes(scratch, 1)
    for task in range(len(task_blocks) - 1):
        row = task_rows[task]
        for block in range(task_blocks[task], task_blocks[task + 1]):
            is_valid &= decode_block(wire_format, data, block, scratch)
            start = 0
            if row_ends[row] > (block + 1) * BLOCK_VALUES:
                _add_squares(lanes, _block(scratch, 0))
                continue
            while start < BLOCK_VALUES:
                end = row_ends[row] - block * BLOCK_VALUES
                _add_squares(lanes, scratch[start : min(end, BLOCK_VALUES)])
                if end <= BLOCK_VALUES:
                    out[row] = _take_sum(lanes)
                    row += 1
                start = end
        unfinished[task] = _take_sum(lanes)
    return is_valid


@kernel
def combine(
    data: Bytes,
    total: Floats,
    wire_format: int,
    operation: int,
    factors: Floats,
    task_blocks: Indices,
    task_rows: Indices,
    row_ends: Indices,
    scratch: Floats,
) -> bool:
    """Update ``total`` from ``data``, scaled by one factor per row. The tasks are those of :func:`sum_squares`."""
    is_valid = True
    row = task_rows[0]
    for block in range(task_blocks[0], task_blocks[-1]):
        is_valid &= decode_block(wire_format, data, block, scratch)
        start = 0
        if operation == _ADD and row_ends[row] > (block + 1) * BLOCK_VALUES:
            sums, factor = _block(total, block), factors[row]
            for i in range(BLOCK_VALUES):
                sums[i] += scratch[i] * factor
            continue
        while start < BLOCK_VALUES:
            end = row_ends[row] - block * BLOCK_VALUES
            values, sums, factor = scratch[start : min(end, BLOCK_VALUES)], _block(total, block)[start:], factors[row]
            if operation == _SET:
                for i in range(len(values)):
                    sums[i] = values[i] * factor
            elif operation == _ADD:
                for i in range(len(values)):
                    sums[i] += values[i] * factor
            else:
                for i in range(len(values)):
                    sums[i] += (values[i] - sums[i]) * factor
            row += end <= BLOCK_VALUES
            start = end
    return is_valid


@kernel
def update_momentum(delta: Floats, buffer: Floats, momentum: float32, scratch: Floats) -> tuple[float, float]:
    """Update the momentum buffer in place. Return the squared norms of ``delta`` and ``delta + momentum * buffer``."""
    own, both = _lanes(scratch, 1), _lanes(scratch, 2)
    for block in range(len(delta) // BLOCK_VALUES):
        step, mean = _block(delta, block), _block(buffer, block)
        for i in range(BLOCK_VALUES):
            mean[i] = updated = mean[i] * momentum + step[i]
            scratch[i] = multiply_add(updated, momentum, step[i])
        _add_squares(own, step[:BLOCK_VALUES])
        _add_squares(both, scratch[:BLOCK_VALUES])
    return _take_sum(own), _take_sum(both)


@kernel
def step_and_publish(
    delta: Floats,
    buffer: Floats,
    value: Floats,
    published: Floats,
    difference: Bytes,
    wire_format: int,
    sum_width: int,
    delta_factor: float32,
    buffer_factor: float32,
    scratch: Floats,
) -> bool:
    """Apply the outer optimizer step to ``value``, and encode ``value - published`` into ``difference``.

    The decoded difference is then added to ``published``, so that it matches the parameters that learners will compute.
    """
    is_valid = True
    for block in range(len(delta) // BLOCK_VALUES):
        step, mean = _block(delta, block), _block(buffer, block)
        exact, known = _block(value, block), _block(published, block)
        for i in range(BLOCK_VALUES):
            moved = multiply_add(step[i], delta_factor, exact[i])
            if len(buffer):
                moved = multiply_add(mean[i], buffer_factor, moved)
            exact[i] = moved
            scratch[i] = moved - known[i]
        is_valid &= encode_block(wire_format, difference, block, scratch, _block(scratch, 1), sum_width)
        is_valid &= decode_block(wire_format, difference, block, scratch)
        for i in range(BLOCK_VALUES):
            known[i] += scratch[i]
    return is_valid


@macro
def _block(vector: Floats, block: int) -> Floats:
    return carray(offset(vector, block * BLOCK_VALUES), 3 * BLOCK_VALUES)


@macro
def _lanes(scratch: Floats, block: int) -> Doubles:
    return scratch[block * BLOCK_VALUES :][: 2 * _SUM_LANES].view(np.float64)


@inline
def _add_squares(lanes: Doubles, values: Floats) -> None:
    """Add the squares of at most one block of values to ``lanes``. In fp64, a square is exact and cannot overflow."""
    if len(values) < BLOCK_VALUES:
        for i in range(len(values)):
            lanes[i % _SUM_LANES] += float64(values[i]) ** 2
        return
    for lane in range(len(lanes)):  # LLVM would unroll a loop of constant length instead of vectorizing it
        total = lanes[lane]
        for part in range(BLOCK_VALUES // _SUM_LANES):
            value = float64(values[part * _SUM_LANES + lane])
            total = multiply_add(value, value, total)
        lanes[lane] = total


@inline
def _take_sum(lanes: Doubles) -> Any:
    """Return the sum of the lanes and reset them. The upper half is added to the lower half until one lane is left."""
    for half in (8, 4, 2, 1):
        for i in range(half):
            lanes[i] += lanes[half + i]
            lanes[half + i] = 0
    total, lanes[0] = lanes[0], 0
    return total
