"""Single-pass kernels over flat vectors, processed in blocks of 128 values.

Encoded vectors are passed as byte arrays. The row-wise kernels run for every update and finish quickly, so dispatching
their tasks from Python would make threads wait for the GIL. Instead, each thread calls the kernel once, and the kernel
selects its next task by incrementing a shared counter.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from hf_diloco.algorithm.codec import BLOCK_VALUES
from hf_diloco.algorithm.kernels.compiler import F32, F64, I32, I64, Array, Builder, Kernel, Value, Variable
from hf_diloco.algorithm.kernels.formats import decode_block, encode_block

_LANES = 8  # vector width of the loops over partial blocks
_SUM_LANES = 16  # vector width of sums of squares; enough to hide the latency of additions


@Kernel
def encode_difference(k: Builder, num_blocks: Value, left: Array, right: Array, out: Array, wire_format: str) -> None:
    """Encode ``left - right`` in ``wire_format`` and write the result to ``out``."""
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
    """Add ``difference`` to the previous global parameters (``anchor``) and write the result to ``value``.

    If ``correction`` is given, it is set to ``value - anchor`` plus this learner's merged pseudogradient (``own``).
    """
    for block in k.range(0, num_blocks):
        old = _load(anchor, block)
        new = old + decode_block(k, wire_format, difference, block)
        _store(value, block, new)
        if correction is not None:
            change = new - old
            if own is not None and own_format is not None:
                change += decode_block(k, own_format, own, block)
            _store(correction, block, change)


class RowTasks(NamedTuple):
    """Describes how a row-wise kernel is split into tasks. ``row_ends`` includes a dummy row for the final padding."""

    num_blocks: Value
    counter: Array
    task_blocks: Value
    first_rows: Array  # of each task
    row_ends: Array

    def claim(self, k: Builder, row: Variable) -> Iterator[tuple[Value, Iterator[Value]]]:
        """Claim tasks until none remain, yielding each task's index and blocks. Resets ``row`` for each task."""
        task = Variable(self.counter.increment())
        with k.repeat_while(lambda: task.value * self.task_blocks < self.num_blocks):
            row.value = self.first_rows.load(task.value)
            first = task.value * self.task_blocks
            yield task.value, k.range(first, (first + self.task_blocks).at_most(self.num_blocks))
            task.value = self.counter.increment()

    def parts(self, k: Builder, block: Value, row: Variable) -> Iterator[tuple[Value, Value, Value]]:
        """Split a block at row boundaries, yielding ``(start, stop, ends_row)`` for each part and advancing ``row``."""
        start = Variable(k.constant(0))
        with k.repeat_while(lambda: start.value < BLOCK_VALUES):
            end = self.row_ends.load(row.value) - block * BLOCK_VALUES
            ends_row = end <= BLOCK_VALUES
            yield start.value, end.at_most(BLOCK_VALUES), ends_row
            start.value = end
            row.value += ends_row.to(end.dtype)


@Kernel
def sum_squares(k: Builder, data: Array, wire_format: str, out: Array, unfinished: Array, *row_tasks: Any) -> None:
    """Write each row's fp64 sum of squares to ``out``. If a task ends mid-row, its partial sum is in ``unfinished``."""
    tasks = RowTasks(*row_tasks)
    zero = k.constant(0, F64, _SUM_LANES)
    total = Variable(zero)
    row = Variable(k.constant(0))
    scratch = k.scratch(BLOCK_VALUES + _SUM_LANES)

    def finish_row_if(condition: Value) -> None:
        with k.when(condition):
            out.store(row.value, total.value.sum())
            total.value = zero

    for task, blocks in tasks.claim(k, row):
        for block in blocks:
            values = decode_block(k, wire_format, data, block)
            num_left = tasks.row_ends.load(row.value) - (block + 1) * BLOCK_VALUES
            with k.either(num_left >= 0) as (within_row, across_rows):
                with within_row:
                    total.value = _add_squares(total.value, values)
                    finish_row_if(num_left.equals(0))
                    row.value += num_left.equals(0).to(I64)
                with across_rows:
                    scratch.store(0, values)
                    for start, stop, ends_row in tasks.parts(k, block, row):
                        for at in k.range(start, stop, _SUM_LANES):
                            is_inside = k.constant([*range(_SUM_LANES)], I32) < (stop - at).to(I32)
                            total.value = _add_squares(total.value, scratch.load(at, _SUM_LANES).where(is_inside, 0))
                        finish_row_if(ends_row)
        unfinished.store(task, total.value.sum())
        total.value = zero


@Kernel
def combine(
    k: Builder, data: Array, total: Array, wire_format: str, operation: str, factors: Array, *row_tasks: Any
) -> None:
    """Update ``total`` from ``data``, scaled by one factor per row. ``operation`` is "set", "add" or "lerp"."""
    tasks = RowTasks(*row_tasks)
    row = Variable(k.constant(0))
    scratch = k.scratch(BLOCK_VALUES + _LANES)

    def apply(block: Value, factor: Value) -> None:
        values = decode_block(k, wire_format, data, block)
        if operation == "set":
            _store(total, block, values * factor)
        else:
            old = _load(total, block)
            _store(total, block, old + (values - old if operation == "lerp" else values) * factor)

    for _, blocks in tasks.claim(k, row):
        for block in blocks:
            num_left = tasks.row_ends.load(row.value) - (block + 1) * BLOCK_VALUES
            with k.either(num_left >= 0) as (within_row, across_rows):
                with within_row:
                    apply(block, factors.load(row.value))
                    row.value += num_left.equals(0).to(I64)
                with across_rows:
                    for start, stop, _ in tasks.parts(k, block, row):
                        for at in k.range(start, stop, _LANES):  # the next row overwrites the surplus
                            scratch.store(at, factors.load(row.value).broadcast(_LANES))
                    apply(block, scratch.load(0, BLOCK_VALUES))


@Kernel
def update_momentum(k: Builder, num_blocks: Value, delta: Array, buffer: Array, momentum: Value, out: Array) -> None:
    """Update the momentum buffer in place, and write two squared norms to ``out`` in fp64.

    These are the squared norms of ``delta`` and of the Nesterov step, ``delta + momentum * buffer``.
    """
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
    """Apply the outer optimizer step to ``value``, and encode ``value - published`` into ``difference``.

    The decoded difference is then added to ``published``, so that it matches the parameters that learners will compute.
    """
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
    """Add the squares of ``values`` to ``total`` in fp64, where they cannot overflow or underflow."""
    assert values.dtype == F32
    for at in range(0, values.width, _SUM_LANES):
        wide = values[at : at + _SUM_LANES].to(F64)
        total = wide.multiply_add(wide, total)
    return total
