"""The batches that readers yield, and their sizes."""

import math
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from hf_diloco.algorithm.part_sizes import SizeCounter, even, sizes_around
from hf_diloco.core.spans import Spans
from hf_diloco.data.sources.source import Source


class Part(NamedTuple):
    """The examples of a divided batch, and those of the learner's average one, as shares of the script's batch."""

    share: float
    mean_share: float


class Batch(NamedTuple):
    """The model inputs for one rank, and the dataset positions of the whole batch across ranks."""

    inputs: Any
    epoch: int
    spans: Spans
    num_padded: int
    part: Part | None = None


class Cut(NamedTuple):
    """The size of the next batch over all ranks.

    Attributes:
        size: The examples to load, if that many are left.
        mean_share: The learner's average batch as a share of the script's. It is 1 unless that batch is divided.
        whole_size: The script's batch.
        has_even_rest: Whether a shorter batch is padded to an even size, because parts have shifted what is left.
    """

    size: int
    mean_share: float
    whole_size: int
    has_even_rest: bool = False

    @property
    def is_divided(self) -> bool:
        """Whether the batch is a part of the script's."""
        return self.mean_share < 1

    def rank_size(self, num_examples: int, num_ranks: int) -> int:
        """Return the examples of each rank, including padding, if the batch has only ``num_examples``."""
        size = math.ceil(num_examples / num_ranks)
        return min(even(size), self.size // num_ranks) if self.has_even_rest else size

    def own_part[T](self, source: Source, batch: list[T], filler: Iterator[T]) -> tuple[list[T], int]:
        """Pad a global batch if needed, and return this rank's slice along with the number of padding examples."""
        rank, num_ranks = source.rank, source.num_ranks
        is_filled = not self.is_divided and (num_ranks > 1 or source.drop_last)
        size = self.rank_size(self.size if is_filled else len(batch), num_ranks)
        num_padded = size * num_ranks - len(batch)
        return [*batch, *islice(filler, num_padded)][rank * size : (rank + 1) * size], num_padded

    def part(self, size: int) -> Part | None:
        """Describe the batch, which is smaller than planned at the end of the data."""
        return Part(size / self.whole_size, self.mean_share) if self.is_divided else None


class BatchSizes:
    """Turns a share of the script's batch into the sizes of :mod:`hf_diloco.algorithm.part_sizes`.

    Readers load ahead, so a new share applies a few batches later. The sizes depend only on the sequence of calls, so
    all ranks and a replay get the same ones.

    Args:
        whole_size: The script's batch, over all ranks.
        num_ranks: The ranks that each take an equal part of it.

    Attributes:
        has_divided: Whether the batches are smaller than the script's, or have been.
        shares: The sizes of all parts so far, as in :class:`Part`.
    """

    def __init__(self, whole_size: int, num_ranks: int) -> None:
        self.has_divided = False
        self.shares: set[float] = set()
        self._whole_size = whole_size
        self._num_ranks = num_ranks
        self._device_batch = whole_size // num_ranks
        self._range = sizes_around(self._device_batch, self._device_batch)
        self._counter = SizeCounter()

    def follow(self, share: float) -> None:
        """Set the share of the batches that are cut from now on."""
        self._range = sizes_around(share * self._device_batch, self._device_batch)
        self.has_divided |= self.is_divided

    @property
    def is_divided(self) -> bool:
        """Whether the batches are smaller than the script's."""
        return self._range.mean < self._device_batch

    @property
    def largest(self) -> int:
        """The size of the largest of these batches."""
        return self._range.largest * self._num_ranks if self.is_divided else self._whole_size

    def whole(self) -> Cut:
        """Return the size of a batch that is not divided."""
        return Cut(self._whole_size, 1.0, self._whole_size, self.has_divided)

    def take(self) -> Cut:
        """Return the size of the next batch."""
        if not self.is_divided:
            return self.whole()
        size = self._counter.take(self._range) * self._num_ranks
        self.shares.add(size / self._whole_size)
        return Cut(size, self._range.mean / self._device_batch, self._whole_size, has_even_rest=True)
