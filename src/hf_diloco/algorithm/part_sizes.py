"""The sizes that a part of a device batch may have, in examples per rank.

They are the script's batch and its repeated halves, each rounded up to an even number: 32, 16, 8, 4 and 2, or 10, 6, 4
and 2. A compiler or a memory allocator thus meets few shapes. Code that pairs the examples, or squeezes a dimension of
size 1, works as it does on a whole batch.

A learner whose share lies between two sizes alternates between those two, so that the combined batch is the recipe's.
"""

import math
from typing import NamedTuple

MIN_PART_SIZE = 2


class SizeRange(NamedTuple):
    """The mean size of a learner's steps, and the one or two sizes that make it up."""

    smallest: int
    mean: float
    largest: int

    @property
    def nearest(self) -> int:
        """The size that is closer to the mean."""
        return self.smallest if self.mean - self.smallest <= self.largest - self.mean else self.largest


def even(size: float) -> int:
    """Round a size up to an even number."""
    return 2 * math.ceil(size / 2)


def part_sizes(device_batch: int) -> list[int]:
    """Return all sizes in ascending order. The last one is the whole batch."""
    sizes = [device_batch]
    while sizes[-1] > MIN_PART_SIZE:
        sizes.append(even(sizes[-1] / 2))
    return sizes[::-1]


def sizes_around(mean: float, device_batch: int) -> SizeRange:
    """Return the sizes for a wanted mean, which is limited to the smallest part and to the whole batch."""
    sizes = part_sizes(device_batch)
    # The mean is a quotient, whose rounding error must not bring in a second size.
    mean = min(max(round(mean, 6), sizes[0]), device_batch)
    return SizeRange(max(size for size in sizes if size <= mean), mean, min(size for size in sizes if size >= mean))


class SizeCounter:
    """Chooses between the two sizes of a range, by carrying the remainder over to the next step.

    The sizes depend only on the sequence of calls, so all ranks and a replay get the same ones.
    """

    def __init__(self) -> None:
        self._remainder = 0.5

    def take(self, sizes: SizeRange) -> int:
        """Return the next size."""
        if sizes.smallest == sizes.largest:
            return sizes.smallest
        frequency = (sizes.mean - sizes.smallest) / (sizes.largest - sizes.smallest)
        is_largest, self._remainder = divmod(round(self._remainder + frequency, 9), 1)
        return sizes.largest if is_largest else sizes.smallest
