"""Assigns dataset positions to shards.

Every shard receives one position from each block of ``num_shards`` consecutive positions, so that shards are equal in
size and representative even if the data is sorted. The assignment is rotated by a hash of the block index to avoid bias
on periodic data. The hash is implemented here so that the result does not depend on the NumPy version of a learner.
"""

from collections.abc import Iterator
from itertools import count

import numpy as np
from numpy.typing import NDArray

_NUM_POSITIONS_PER_CHUNK = 1024


def shard_at(position: int, num_shards: int) -> int:
    """Return the shard that ``position`` belongs to."""
    return (position - int(_rotations(np.array([position // num_shards]), num_shards)[0])) % num_shards


def shard_positions(start: int, stop: int, num_shards: int, shard: int) -> NDArray[np.int64]:
    """Return the positions in ``range(start, stop)`` that belong to ``shard``, in ascending order."""
    blocks = np.arange(start // num_shards, -(-stop // num_shards), dtype=np.int64)
    positions = blocks * num_shards + (shard + _rotations(blocks, num_shards)) % num_shards
    return positions[(start <= positions) & (positions < stop)]


def shard_mask(num_shards: int, shard: int) -> Iterator[bool]:
    """Yield an endless boolean mask that is True at the positions that belong to ``shard``."""
    for start in count(0, _NUM_POSITIONS_PER_CHUNK):
        mask = np.zeros(_NUM_POSITIONS_PER_CHUNK, dtype=bool)
        mask[shard_positions(start, start + len(mask), num_shards, shard) - start] = True
        yield from mask.tolist()


def _rotations(blocks: NDArray[np.int64], num_shards: int) -> NDArray[np.int64]:
    """Hash each block number with SplitMix64, modulo ``num_shards``."""
    bits = blocks.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    bits = (bits ^ (bits >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    bits = (bits ^ (bits >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return ((bits ^ (bits >> np.uint64(31))) % np.uint64(num_shards)).astype(np.int64)
