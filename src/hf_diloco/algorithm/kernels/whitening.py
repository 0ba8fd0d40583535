"""Computes the equation of algorithm/whitening.py with 8-bit products, for several matrices at a time.

    G = Y Yᵀ        W = (g - c) (1 + λ) (G + λ I)⁻¹        Y ← (c I + W) Y

The result differs from that in fp32 by a few percent, and by about a tenth of Y if that has an exactly low rank. The
rounding of an update in int4 changes it more. G is the exact product of rounded rows, so G + λ I is positive definite.
The diagonal of W is applied in fp32, because it would use up the range of the codes. The rows of Y are normalized
before the second product, so that a long row does not round the short ones to zero.

The division into tasks depends only on the shapes, so the result does not depend on the number of threads.
"""

import math
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, zip_longest

import torch
from torch import Tensor

from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.kernels.inverse import Stages, negative_inverse_, ranges
from hf_diloco.algorithm.kernels.pool import Pool
from hf_diloco.algorithm.kernels.products import CHUNK, Codes, Matrix, add_product_
from hf_diloco.algorithm.threads import run_tasks, single_thread
from hf_diloco.algorithm.whitening import MIN_MEAN_SQUARE, RIDGE, divided_matrices
from hf_diloco.core.fragments import Fragment
from hf_diloco.core.memory import new_buffer

_SLAB_VALUES = 1 << 22  # of Y are quantized at a time for G
_ROW_GAP = 16  # It keeps the rows of G from mapping to the same cache sets.
_GRAM_COLUMNS = 1024  # of G in a task
_TILE_VALUES = 1 << 18  # of Y in a task of the second product
# These limit the scratch memory of a group. One matrix may need more, and is then whitened alone.
_SCRATCH_BYTES, _SCRATCH_BYTES_PER_THREAD = 32 << 20, 8 << 20


def whiten_(step: Tensor, fragment: Fragment, damping: Damping, pool: Pool) -> None:
    """Whiten the matrices of a fragment's flat fp32 ``step`` in place. Vectors and scalars are left unchanged."""
    blocks = [
        _Block(block, damping.rate_factor, gain)
        for matrix, num_rows, gain in divided_matrices(step, fragment, damping)
        for block in torch.split(matrix, num_rows)
    ]
    with single_thread():
        for group in _groups(blocks, pool.num_threads):
            for stages in zip_longest(*(block.whiten() for block in group), fillvalue=()):
                run_tasks(lambda task: task(), list(chain(*stages)), pool.map)


def _groups(blocks: Iterable[_Block], num_threads: int) -> Iterator[list[_Block]]:
    """Group up to one block for each thread, so that the short stages of a block leave no thread idle."""
    max_bytes = _SCRATCH_BYTES + num_threads * _SCRATCH_BYTES_PER_THREAD
    group: list[_Block] = []
    num_bytes = 0
    for block in blocks:
        if len(group) == num_threads or (group and num_bytes + block.scratch_bytes > max_bytes):
            yield group
            group, num_bytes = [], 0
        group.append(block)
        num_bytes += block.scratch_bytes
    yield group


class _Block:
    """A wide view Y of a matrix or of some of its rows, with the gains c and g."""

    def __init__(self, values: Tensor, min_gain: float, gain: float) -> None:
        self._values = values
        self._min_gain = min_gain
        self._gain = gain
        self._side = _round_up(len(values))  # of G, which is padded with zeros
        self._slab_columns = min(_round_up(_SLAB_VALUES // self._side), _round_up(values.shape[1]))

    @property
    def scratch_bytes(self) -> int:
        """The size of G, and of the codes of W or of a slab of Y."""
        return self._side * (4 * self._side + max(self._side, self._slab_columns))

    def whiten(self) -> Stages:
        """Yield the stages that whiten the block. Their scratch memory exists only meanwhile."""
        num_rows = len(self._values)
        bands = ranges(0, self._side, CHUNK)
        gram = new_buffer(self._side * (self._side + _ROW_GAP)).view(self._side, -1)[:, : self._side]
        yield from self._fill_gram(gram, bands)
        mean_square = float(gram.diagonal()[:num_rows].mean())
        # If a block is zero, or its squares leave the range of fp32, all its directions count as average.
        if not MIN_MEAN_SQUARE < mean_square < math.inf:
            self._values.mul_(self._gain)
            return
        lengths = (gram.diagonal() / mean_square).sqrt_()  # of the rows, relative to a typical one
        yield [partial(_regularize_, gram, band, mean_square) for band in bands]
        yield from negative_inverse_(gram)
        factor = -(self._gain - self._min_gain) * (1 + RIDGE)  # This turns the negative inverse into W.
        own_gains = gram.diagonal() * factor + self._min_gain
        gram.diagonal().zero_()
        weights = Codes.empty(self._side, self._side)
        yield [partial(_fill_symmetric, weights, gram.numpy(), (lengths * factor).numpy(), band) for band in bands]
        normalizers = torch.where(lengths > 0, 1 / lengths, 0)
        tiles = torch.split(self._values, _round_up(_TILE_VALUES // self._side), dim=1)
        yield [partial(_mix_, tile, own_gains, weights, normalizers) for tile in tiles]

    def _fill_gram(self, gram: Tensor, bands: list[slice]) -> Stages:
        """Compute Y Yᵀ up to the diagonal. A large Y is quantized in slabs, which bounds the scratch memory."""
        codes, gram_array = Codes.empty(self._side, self._slab_columns), gram.numpy()
        yield [gram[band, : band.stop + CHUNK].zero_ for band in bands]
        for slab in torch.split(self._values, self._slab_columns, dim=1):
            used = codes.columns(slice(0, _round_up(slab.shape[1])))
            yield [partial(_fill_padded, used.rows(band), slab[band]) for band in bands]
            yield [
                partial(add_product_, gram_array[band, others], used.rows(band), used.rows(others))
                for band in reversed(bands)
                for others in ranges(0, band.stop, _GRAM_COLUMNS)
            ]


def _regularize_(gram: Tensor, band: slice, mean_square: float) -> None:
    """Turn some rows of Y Yᵀ into those of G + λ I."""
    gram[band, : band.stop].div_(mean_square)
    gram.diagonal()[band].add_(RIDGE)


def _fill_symmetric(codes: Codes, lower: Matrix, column_factors: Matrix, band: slice) -> None:
    """Quantize some rows of a symmetric matrix, given its lower tiles."""
    left, right = slice(0, band.stop), slice(band.stop, len(lower))
    codes.rows(band).columns(left).fill(lower[band, left], column_factors[left])
    if right.start < right.stop:
        codes.rows(band).columns(right).fill(lower[right, band].T, column_factors[right])


def _fill_padded(codes: Codes, matrix: Tensor) -> None:
    codes.fill(_padded(matrix).numpy())


def _mix_(tile: Tensor, own_gains: Tensor, weights: Codes, normalizers: Tensor) -> None:
    """Multiply some columns of Y by c I + W, given its diagonal and the rest."""
    padded = _padded(tile)
    codes = Codes.empty(*padded.T.shape)
    codes.fill(padded.T.numpy(), normalizers.numpy())
    add_product_(padded.mul_(own_gains[:, None]).numpy(), weights, codes)
    if padded is not tile:
        tile.copy_(padded[: len(tile), : tile.shape[1]])


def _padded(matrix: Tensor) -> Tensor:
    """Return the matrix itself if the kernels take its shape, or else a copy with zeros added."""
    num_rows, num_columns = (_round_up(side) - side for side in matrix.shape)
    return torch.nn.functional.pad(matrix, (0, num_columns, 0, num_rows)) if num_rows or num_columns else matrix


def _round_up(length: int) -> int:
    return math.ceil(length / CHUNK) * CHUNK
