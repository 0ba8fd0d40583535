"""The batches that readers yield, and their sizes."""

import math
from typing import Any, NamedTuple

from hf_diloco.core.spans import Spans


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
    """The size of the next batch over all ranks. ``mean_share`` is 1 unless the script's batch is divided."""

    size: int
    mean_share: float
    whole_size: int

    @property
    def is_divided(self) -> bool:
        """Whether the batch is a part of the script's."""
        return self.mean_share < 1

    def part(self, size: int) -> Part | None:
        """Describe the batch, which is smaller than planned at the end of the data."""
        return Part(size / self.whole_size, self.mean_share) if self.is_divided else None


class BatchSizes:
    """Turns a share of the script's batch into whole examples per rank, by carrying the remainder to the next batch.

    Readers load ahead, so a new share applies a few batches later. The sizes depend only on the sequence of calls, so
    all ranks and a replay get the same ones.

    Args:
        whole_size: The script's batch, over all ranks.
        num_ranks: The ranks that each take an equal part of it.
    """

    def __init__(self, whole_size: int, num_ranks: int) -> None:
        self._whole_size = whole_size
        self._num_ranks = num_ranks
        self._mean_size = float(whole_size)
        self._remainder = 0.5

    def follow(self, share: float) -> None:
        """Set the share of the batches that are cut from now on."""
        self._mean_size = min(max(round(share * self._whole_size, 6), self._num_ranks), self._whole_size)

    @property
    def is_divided(self) -> bool:
        """Whether the batches are smaller than the script's."""
        return self._mean_size < self._whole_size

    @property
    def largest(self) -> int:
        """The size of the largest of these batches."""
        return math.ceil(self._mean_size / self._num_ranks) * self._num_ranks if self.is_divided else self._whole_size

    def whole(self) -> Cut:
        """Return the size of a batch that is not divided."""
        return Cut(self._whole_size, 1.0, self._whole_size)

    def take(self) -> Cut:
        """Return the size of the next batch."""
        if not self.is_divided:
            return self.whole()
        count, self._remainder = divmod(round(self._remainder + self._mean_size / self._num_ranks, 9), 1)
        return Cut(int(count) * self._num_ranks, self._mean_size / self._whole_size, self._whole_size)
