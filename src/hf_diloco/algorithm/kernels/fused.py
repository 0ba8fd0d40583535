"""Runs the compiled kernels on fragments, validating their operands and splitting the work across threads.

The split depends only on the fragment, and partial sums are added in a fixed order, so results do not depend on the
number of threads.
"""

import functools
import math
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash
from numpy.typing import NDArray
from torch import Tensor

from hf_diloco.algorithm import codec, orthogonalize
from hf_diloco.algorithm.arithmetic import Arithmetic, Term, exact_denormals
from hf_diloco.algorithm.codec import BLOCK_VALUES, Encoded, Slabs
from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.kernels import blockwise, matrices, whitening
from hf_diloco.algorithm.kernels.compiler import Kernel, has_avx2
from hf_diloco.algorithm.kernels.formats import torch_sum_width
from hf_diloco.algorithm.kernels.pool import Pool
from hf_diloco.algorithm.matrix_shapes import BLOCK_ROWS
from hf_diloco.algorithm.merge import MergeAccumulator, Operation, PerRow, count_rows, fits_fp32
from hf_diloco.algorithm.threads import run_tasks
from hf_diloco.algorithm.whitening import whiten_
from hf_diloco.core.fragments import Fragment
from hf_diloco.core.memory import new_buffer
from hf_diloco.errors import MessageError

# These sizes determine the summation order. Any change to a kernel's rounding raises `ARITHMETIC_VERSION`.
_TASK_VALUES = 1 << 20
_ROW_TASK_BLOCKS = 1024
_MIN_TASK_BLOCKS = 8  # blocks of a matrix per task; a tall matrix is then read in runs of 1 KB


class _Span(NamedTuple):
    """An index range within a flat vector. ``start`` is a multiple of the block size."""

    start: int
    stop: int

    @property
    def num_blocks(self) -> int:
        return math.ceil((self.stop - self.start) / BLOCK_VALUES)


class _Operand:
    """A kernel operand: a NumPy view of a tensor whose length and format have been validated."""

    def __init__(self, tensor: Tensor, num_values: int, wire_format: str | None = None, *, is_written: bool = False):
        if wire_format is not None:
            codec.check_encoded(tensor, wire_format, num_values)
        elif tensor.dtype != torch.float32 or tensor.shape != (num_values,):
            raise ValueError(f"expected {num_values} fp32 values, got shape {tuple(tensor.shape)} of {tensor.dtype}")
        assert tensor.is_contiguous() or not is_written
        self.array = tensor.detach().contiguous().numpy()
        self.block_size = BLOCK_VALUES if wire_format is None else codec.encoded_size(BLOCK_VALUES, wire_format)
        self.is_written = is_written

    @classmethod
    def of(cls, encoded: Encoded, num_values: int) -> _Operand:
        return cls(encoded.data, num_values, encoded.wire_format)


class _Rows(NamedTuple):
    """The rows of a fragment that overlap an index range, plus the next row, which kernels may also access."""

    visited: slice
    num_blocks: int
    ends: NDArray[np.int64]  # relative to the span
    task_rows: NDArray[np.int64]  # the first row of each task, and then the last row

    @staticmethod
    @functools.lru_cache(maxsize=16)
    def of(fragment: Fragment, span: _Span) -> _Rows:
        ends = _row_ends(fragment)
        blocks = np.append(np.arange(0, span.num_blocks, _ROW_TASK_BLOCKS), span.num_blocks)
        rows = ends.searchsorted(span.start + blocks * BLOCK_VALUES, side="right").astype(np.int64)
        visited = slice(rows[0], rows[-1] + 1)
        return _Rows(visited, span.num_blocks, ends[visited] - span.start, rows - rows[0])

    def run(self, pool: Pool, kernel: Kernel, *arguments: Any) -> None:
        """Run a kernel on the thread pool, passing ``arguments`` followed by the fields of ``blockwise.RowTasks``."""
        arguments += (self.num_blocks, np.zeros(1, np.int64), _ROW_TASK_BLOCKS, self.task_rows, self.ends)
        for is_valid in pool.map(lambda _: kernel(*arguments), range(min(pool.num_threads, len(self.task_rows) - 1))):
            _check(is_valid)


@functools.lru_cache(maxsize=16)
def _row_ends(fragment: Fragment) -> NDArray[np.int64]:
    """Return the offset at which each tensor row ends in the flattened fragment.

    A dummy row is appended, so that the zero padding at the end of the last block also belongs to a row.
    """
    counts = [count_rows(piece.shape) for piece in fragment.slices]
    widths = [piece.num_parameters // count for piece, count in zip(fragment.slices, counts, strict=True)]
    return np.cumsum(np.repeat([*widths, 2 * BLOCK_VALUES], [*counts, 1]), dtype=np.int64)


class FusedArithmetic(Arithmetic):
    """An ``Arithmetic`` implementation that runs compiled, multi-threaded kernels on CPU tensors.

    The methods used by learners match the PyTorch implementation bitwise. The syncer's methods may round differently.

    Args:
        pool: The threads that run the kernels.
        may_quantize: Whether whitening uses 8-bit products if the CPU has AVX2. The :attr:`name` tells if it does.
    """

    name = "fused-1"

    def __init__(self, pool: Pool, *, may_quantize: bool = True) -> None:
        self._pool = pool
        self._whitens_in_8_bits = may_quantize and has_avx2()
        if not self._whitens_in_8_bits:
            self.name += "-fp32"

    @exact_denormals()
    def encode_difference(self, left: Tensor, right: Tensor, wire_format: str) -> Tensor:
        if wire_format == "int2" and torch_sum_width() is None:  # the kernel would round differently
            return super().encode_difference(left, right, wire_format)
        size = len(left)
        data = new_buffer(codec.encoded_size(size, wire_format), torch.uint8)
        operands = _Operand(left, size), _Operand(right, size), _Operand(data, size, wire_format, is_written=True)

        def run(span: _Span, *arrays: Any) -> None:
            if not blockwise.encode_difference(span.num_blocks, *arrays, wire_format):
                raise ValueError(codec.NOT_FINITE)

        self._run(run, size, operands)
        return data

    @exact_denormals()
    def advance(
        self, anchor: Tensor, difference: Encoded, own: Encoded | None, value: Tensor, correction: Tensor | None
    ) -> str:
        size = len(anchor)
        own = None if correction is None else own
        operands = (
            _Operand(anchor, size),
            _Operand.of(difference, size),
            _Operand.of(own, size) if own else None,
            _Operand(value, size, is_written=True),
            None if correction is None else _Operand(correction, size, is_written=True),
        )

        def run(span: _Span, *arrays: Any) -> _Span:
            _check(blockwise.advance(span.num_blocks, *arrays, difference.wire_format, own and own.wire_format))
            return span

        return _digest(value, self._map(run, size, operands))

    def row_norms(self, fragment: Fragment, update: Slabs) -> Tensor:
        size = fragment.num_parameters
        encoded = _as_encoded(update, size)
        squares = np.zeros(len(_row_ends(fragment)))

        def run(span: _Span, data: Any) -> None:
            rows = _Rows.of(fragment, span)
            finished = np.zeros(len(rows.ends))
            unfinished = np.zeros(len(rows.task_rows) - 1)
            rows.run(self._pool, blockwise.sum_squares, data, encoded.wire_format, finished, unfinished)
            squares[rows.visited] += finished + np.bincount(rows.task_rows[1:], unfinished)

        self._run(run, size, [_Operand.of(encoded, size)], span_values=size)
        return torch.from_numpy(np.sqrt(squares[:-1]))

    def new_accumulator(self, fragment: Fragment, merge: str, buffer: Tensor | None) -> MergeAccumulator:
        return _FusedAccumulator(self, fragment, merge, buffer)

    def combine(self, fragment: Fragment, total: Tensor, update: Slabs, operation: Operation, factors: PerRow) -> None:
        """Accumulate ``update`` into ``total`` in place, weighting each row by its entry in ``factors``."""
        size = fragment.num_parameters
        encoded = _as_encoded(update, size)
        padded = np.zeros(len(_row_ends(fragment)), dtype=np.float32)
        padded[:-1] = factors

        def run(span: _Span, *arrays: Any) -> None:
            rows = _Rows.of(fragment, span)
            rows.run(self._pool, blockwise.combine, *arrays, encoded.wire_format, operation, padded[rows.visited])

        self._run(run, size, [_Operand.of(encoded, size), _Operand(total, size, is_written=True)], span_values=size)

    def orthogonalize_(
        self,
        step: Tensor,
        fragment: Fragment,
        wire_format: str,
        min_gain: float = 0.0,
        skipped: Container[str] = (),
    ) -> None:
        assert step.is_contiguous()
        assert step.dtype == torch.float32
        batches = [*orthogonalize.batches(step, fragment, _TASK_VALUES, _MIN_TASK_BLOCKS, skipped)]
        run_tasks(functools.partial(_equalize_, wire_format=wire_format, min_gain=min_gain), batches, self._pool.map)

    def whiten_(self, step: Tensor, fragment: Fragment, damping: Damping) -> None:
        if self._whitens_in_8_bits:
            whitening.whiten_(step, fragment, damping, self._pool)
        else:
            whiten_(step, fragment, damping, self._pool.map)

    def add_to_momentum_(self, delta: Tensor, buffer: Tensor, momentum: float) -> tuple[float, float]:
        def run(span: _Span, *arrays: Any) -> PerRow:
            squares = np.zeros(2)
            blockwise.update_momentum(span.num_blocks, *arrays, float(momentum), squares)
            return squares

        size = len(delta)
        operands = _Operand(delta, size), _Operand(buffer, size, is_written=True)
        own_squares, both_squares = np.sum([*self._map(run, size, operands)], axis=0)
        return own_squares, both_squares

    @exact_denormals()
    def descend_and_publish(
        self, value: Tensor, terms: Sequence[Term], published: Tensor, wire_format: str
    ) -> tuple[Tensor, str]:
        if len(terms) not in (1, 2):  # the kernel subtracts an update and optionally a momentum
            return super().descend_and_publish(value, terms, published, wire_format)
        size = len(value)
        vectors: list[_Operand | None] = [_Operand(term.vector, size) for term in terms]
        factors = [-float(term.factor) for term in terms]
        if len(terms) == 1:
            vectors.append(None)
            factors.append(0.0)

        def run(span: _Span, *arrays: Any) -> _Span:
            if not blockwise.step_and_publish(span.num_blocks, *arrays, wire_format, *factors):
                raise ValueError(codec.NOT_FINITE)
            return span

        difference = new_buffer(codec.encoded_size(size, wire_format), torch.uint8)
        written = [_Operand(tensor, size, is_written=True) for tensor in (value, published)]
        operands = [*vectors, *written, _Operand(difference, size, wire_format, is_written=True)]
        return difference, _digest(published, self._map(run, size, operands))

    def _run(
        self, run: Callable[..., None], num_values: int, operands: Sequence[_Operand | None], span_values: int = 0
    ) -> None:
        for _ in self._map(run, num_values, operands, span_values):
            pass

    def _map[Result](
        self, run: Callable[..., Result], num_values: int, operands: Sequence[_Operand | None], span_values: int = 0
    ) -> Iterator[Result]:
        """Split the operands into ranges and call ``run`` on them in parallel. A partial last block is zero-padded."""
        num_whole = num_values - num_values % BLOCK_VALUES
        step = span_values or _TASK_VALUES
        spans = [_Span(start, min(start + step, num_whole)) for start in range(0, num_whole, step)]

        def part(operand: _Operand, span: _Span) -> NDArray[Any]:
            start = span.start // BLOCK_VALUES * operand.block_size
            return operand.array[start : start + span.num_blocks * operand.block_size]

        yield from self._pool.map(lambda span: run(span, *(one and part(one, span) for one in operands)), spans)
        if num_whole < num_values:
            span = _Span(num_whole, num_values)
            padded = [one and _padded(part(one, span), one.block_size) for one in operands]
            result = run(span, *padded)
            for operand, block in zip(operands, padded, strict=True):
                if operand is not None and operand.is_written:
                    part(operand, span)[:] = block[: len(part(operand, span))]  # type: ignore[index]
            yield result


class _FusedAccumulator(MergeAccumulator):
    def __init__(self, arithmetic: FusedArithmetic, fragment: Fragment, merge: str, buffer: Tensor | None) -> None:
        super().__init__(fragment, merge, buffer)
        self._arithmetic = arithmetic

    def _row_norms(self, update: Slabs) -> Tensor:
        return self._arithmetic.row_norms(self._fragment, update)

    def _combine(self, update: Slabs, operation: Operation, factors: PerRow, *, in_place: bool) -> None:
        if fits_fp32(factors).all():
            self._arithmetic.combine(self._fragment, self._sum, update, operation, factors)
        else:
            super()._combine(update, operation, factors, in_place=in_place)

    def _sum_norms(self) -> Tensor:
        return self._row_norms(Encoded.of_fp32(self._sum))

    def _scale_sum(self, factors: PerRow) -> None:
        if fits_fp32(factors).all():
            self._arithmetic.combine(self._fragment, self._sum, Encoded.of_fp32(self._sum), "set", factors)
        else:
            super()._scale_sum(factors)


def _equalize_(blocks: Tensor, wire_format: str, min_gain: float) -> None:
    """Orthogonalize a batch of matrices in place, using PyTorch for any part that does not fill a 32 x 32 tile."""
    num_blocks, height, length = blocks.shape
    if height != BLOCK_ROWS:
        orthogonalize.equalize_([blocks], wire_format, min_gain)
        return
    layout, stride = ("wide", blocks.stride(1)) if blocks.stride(2) == 1 else ("tall", blocks.stride(2))
    arguments = blocks.numpy(), stride, layout, num_blocks, length // BLOCK_ROWS
    rest = blocks[:, :, length - length % BLOCK_ROWS :].contiguous()
    gram = torch.bmm(rest, rest.mT)
    matrices.add_gram(*arguments, gram.numpy())
    mixing = orthogonalize.mixing_matrices(gram, wire_format, min_gain).contiguous()
    matrices.mix(*arguments, mixing.numpy())
    if rest.numel():
        blocks[:, :, -rest.shape[2] :] = torch.bmm(mixing, rest)


def _as_encoded(update: Slabs, num_values: int) -> Encoded:
    if isinstance(update, Encoded):
        return update
    values = new_buffer(num_values)
    start = 0
    for slab in update():
        if (start := start + len(slab)) <= num_values:
            values[start - len(slab) : start] = slab
    if start != num_values:
        raise ValueError(f"the update must be {num_values} values, got {start}")
    return Encoded.of_fp32(values)


def _padded(array: NDArray[Any], size: int) -> NDArray[Any]:
    padded = np.zeros(size, dtype=array.dtype)
    padded[: len(array)] = array
    return padded


def _digest(vector: Tensor, finished: Iterator[_Span]) -> str:
    """Compute a vector's checksum, hashing each range as soon as it is written, while it is still in the CPU cache."""
    hashed = xxhash.xxh3_128()
    values = vector.numpy()
    for span in finished:
        hashed.update(values[span.start : span.stop].data)
    return hashed.hexdigest()


def _check(is_valid: bool) -> None:
    if not is_valid:
        raise MessageError("a block's scale is negative, NaN, or too large")
