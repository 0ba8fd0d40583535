"""Kernels that pass once over flat vectors, in blocks of 128 values.

Each takes the number of blocks, then the vectors, then further arguments. An encoded vector is an array of
bytes. Rows are given by their ends, relative to the first block. The last end lies beyond all blocks.
"""

from __future__ import annotations

from collections.abc import Iterator

from hf_diloco.core.codec import BLOCK_VALUES
from hf_diloco.kernels.compiler import F32, F64, I32, Array, Builder, Kernel, Value, Variable
from hf_diloco.kernels.formats import decode_block, encode_block

_LANES = 8  # of the loops over a part of a block
_SUM_LANES = 16  # of sums of squares; enough to hide the latency of additions


@Kernel
def encode_difference(k: Builder, num_blocks: Value, left: Array, right: Array, out: Array, wire_format: str) -> None:
    """Encode ``left - right``."""
    for block in k.range(0, num_blocks):
        encode_block(k, wire_format, out, block, _load(left, block) - _load(right, block))


@Kernel
def advance(
    k: Builder,
    num_blocks: Value,
    anchor: Array,
    difference: Array,
    own: Array | None,
    value: Array,
    correction: Array | None,
    wire_format: str,
    own_format: str | None,
) -> None:
    """Write ``value = anchor + difference`` and ``correction = value - anchor + own``."""
    for block in k.range(0, num_blocks):
        old = _load(anchor, block)
        new = old + decode_block(k, wire_format, difference, block)
        _store(value, block, new)
        if correction is not None:
            change = new - old
            if own is not None and own_format is not None:
                change += decode_block(k, own_format, own, block)
            _store(correction, block, change)


@Kernel
def sum_squares(k: Builder, num_blocks: Value, data: Array, wire_format: str, row_ends: Array, out: Array) -> None:
    """Write each row's sum of squares, in fp64."""
    zero = k.constant(0, F64, _SUM_LANES)
    total = Variable(zero)
    row = Variable(k.constant(0))
    scratch = k.scratch(BLOCK_VALUES + _SUM_LANES)
    for block in k.range(0, num_blocks):
        values = decode_block(k, wire_format, data, block)
        end = (block + 1) * BLOCK_VALUES
        with k.either(row_ends.load(row.value) >= end) as (within_row, across_rows):
            with within_row:
                total.value = _add_squares(total.value, values)
                with k.when(row_ends.load(row.value).equals(end)):
                    out.store(row.value, total.value.sum())
                    total.value = zero
                    row.value += 1
            with across_rows:
                scratch.store(0, values)
                for start, stop, ends_row in _row_parts(k, block, row_ends, row):
                    for at in k.range(start, stop, _SUM_LANES):
                        is_inside = k.constant([*range(_SUM_LANES)], I32) < (stop - at).to(I32)
                        total.value = _add_squares(total.value, scratch.load(at, _SUM_LANES).where(is_inside, 0))
                    with k.when(ends_row):
                        out.store(row.value, total.value.sum())
                        total.value = zero
    out.store(row.value, total.value.sum())


@Kernel
def combine(
    k: Builder,
    num_blocks: Value,
    data: Array,
    total: Array,
    wire_format: str,
    row_ends: Array,
    factors: Array,
    operation: str,
) -> None:
    """Combine values with ``total``, using one factor per row. ``operation`` is "set", "add" or "lerp"."""
    row = Variable(k.constant(0))
    scratch = k.scratch(BLOCK_VALUES + _LANES)

    def apply(block: Value, factor: Value) -> None:
        values = decode_block(k, wire_format, data, block)
        if operation == "set":
            _store(total, block, values * factor)
        else:
            old = _load(total, block)
            _store(total, block, old + (values - old if operation == "lerp" else values) * factor)

    for block in k.range(0, num_blocks):
        end = (block + 1) * BLOCK_VALUES
        with k.either(row_ends.load(row.value) >= end) as (within_row, across_rows):
            with within_row:
                apply(block, factors.load(row.value))
                row.value += row_ends.load(row.value).equals(end).to(row.value.dtype)
            with across_rows:
                for start, stop, _ in _row_parts(k, block, row_ends, row):
                    for at in k.range(start, stop, _LANES):  # the next row overwrites the surplus
                        scratch.store(at, factors.load(row.value).broadcast(_LANES))
                apply(block, scratch.load(0, BLOCK_VALUES))


@Kernel
def update_momentum(k: Builder, num_blocks: Value, delta: Array, buffer: Array, momentum: Value, out: Array) -> None:
    """Set ``b = μ b + Δ``, and write the sums of squares of ``Δ`` and of ``Δ + μ b``, in fp64."""
    own, both = (Variable(k.constant(0, F64, _SUM_LANES)) for _ in range(2))
    for at in k.range(0, num_blocks * BLOCK_VALUES, _SUM_LANES):
        step = delta.load(at, _SUM_LANES)
        mean = buffer.load(at, _SUM_LANES) * momentum + step
        buffer.store(at, mean)
        own.value = _add_squares(own.value, step)
        both.value = _add_squares(both.value, mean.multiply_add(momentum, step))
    out.store(0, own.value.sum())
    out.store(1, both.value.sum())


@Kernel
def step_and_publish(
    k: Builder,
    num_blocks: Value,
    delta: Array,
    buffer: Array | None,
    value: Array,
    published: Array,
    difference: Array,
    wire_format: str,
    delta_factor: Value,
    buffer_factor: Value,
) -> None:
    """Add multiples of ``delta`` and ``buffer`` to the value. Encode its difference and publish the decoded one."""
    for block in k.range(0, num_blocks):
        moved = _load(delta, block).multiply_add(delta_factor, _load(value, block))
        if buffer is not None:
            moved = _load(buffer, block).multiply_add(buffer_factor, moved)
        _store(value, block, moved)
        encode_block(k, wire_format, difference, block, moved - _load(published, block))
        _store(published, block, _load(published, block) + decode_block(k, wire_format, difference, block))


def _load(vector: Array, block: Value) -> Value:
    return vector.load(block * BLOCK_VALUES, BLOCK_VALUES)


def _store(vector: Array, block: Value, values: Value) -> None:
    vector.store(block * BLOCK_VALUES, values)


def _add_squares(total: Value, values: Value) -> Value:
    """Square in fp64, in which no finite fp32 value overflows or vanishes."""
    assert values.dtype == F32
    for at in range(0, values.width, _SUM_LANES):
        wide = values[at : at + _SUM_LANES].to(F64)
        total = wide.multiply_add(wide, total)
    return total


def _row_parts(k: Builder, block: Value, row_ends: Array, row: Variable) -> Iterator[tuple[Value, Value, Value]]:
    """Loop over the rows in a block: where each starts and stops in it, and whether it ends there. Advances ``row``."""
    start = Variable(k.constant(0))
    with k.repeat_while(lambda: start.value < BLOCK_VALUES):
        end = row_ends.load(row.value) - block * BLOCK_VALUES
        ends_row = end <= BLOCK_VALUES
        yield start.value, end.at_most(BLOCK_VALUES), ends_row
        start.value = end
        row.value += ends_row.to(end.dtype)
