"""Maps dataset positions to the batches of a custom sampler, so that its data can be distributed among learners."""

import hashlib
from collections.abc import Callable, Sequence, Sized
from dataclasses import dataclass
from itertools import accumulate, chain, islice
from typing import Any

from hf_diloco.data.sources.fingerprint import PrivateRandomness
from hf_diloco.data.sources.samplers import copy_for_epoch

NUM_COMPARED = 64  # number of leading items that learners compare to check that their orders match
_NUM_CONSECUTIVE_ENDS = 16


@dataclass(frozen=True, kw_only=True)
class SamplerOrder:
    """Reproduces the order of a custom batch sampler for a given seed and epoch.

    Each rank computes the indices of a whole epoch at once, and keeps them in memory.

    Attributes:
        sampler: The batch sampler, which is copied before each iteration. With packing, its items are index lists.
        num_batches: The length of the sampler.
        batch_size: The number of items per batch, or None if it varies. In that case, batches are assigned as a whole.
        is_per_rank: Whether each rank has its own sampler. If so, positions are assigned to ranks round-robin.
        seed_offset: The difference between the seed of this rank and the seed of rank 0.
        counts_passes: Whether the order depends on the sampler's earlier passes, which are then repeated first.
    """

    sampler: Any
    num_batches: int
    batch_size: int | None = None
    is_per_rank: bool = False
    seed_offset: int = 0
    counts_passes: bool = False

    def batches(self, seed: int, epoch: int, limit: int | None = None) -> list[Any]:
        """Return the batches of an epoch, or the first ``limit`` of them."""
        seed = (seed + self.seed_offset) % 2**48
        sampler = self.sampler
        for earlier in range(epoch if self.counts_passes else 0):
            with PrivateRandomness(seed + earlier):
                sampler = copy_for_epoch(sampler, seed, earlier)
                read_batches(sampler, self.num_batches + 1)  # one more, so that code after its last yield runs
        with PrivateRandomness(seed + epoch):
            return read_batches(copy_for_epoch(sampler, seed, epoch), min(limit or self.num_batches, self.num_batches))

    def lookup(self, seed: int, epoch: int) -> Callable[[Sequence[int]], Any]:
        """Return a function that maps offsets in an epoch to a batch of indices, wrapping around at the end."""
        batches, size = self.batches(seed, epoch), self.batch_size
        if size is None or uniform_size(batches) is None:  # batches of varying size must stay intact
            return lambda offsets: batches[offsets[0] // (size or 1) % len(batches)]
        items = list(chain.from_iterable(batches))
        return lambda offsets: [items[offset % len(items)] for offset in offsets]


def read_batches(sampler: Any, limit: int) -> list[Any]:
    """Read up to ``limit`` batches as new lists, since a sampler may yield arrays or reuse the same list."""
    return [_plain(batch) for batch in islice(sampler, limit)]


def uniform_size(batches: Sequence[Any]) -> int | None:
    """Return the common size of the batches, or None if their sizes vary. The last batch may be shorter."""
    sizes = [len(batch) if isinstance(batch, Sized) else 0 for batch in batches]
    return sizes[0] if 0 < sizes[-1] <= sizes[0] and set(sizes[:-1]) <= {sizes[0]} else None


def first_items(batches: Sequence[Any]) -> tuple[str, ...]:
    """Flatten the batches and return the first few items, so that samplers can be compared at any batch size."""
    items = chain.from_iterable(batch if isinstance(batch, list) else [batch] for batch in batches)
    return tuple(map(repr, islice(items, NUM_COMPARED)))


def batch_ends(batches: Sequence[Any]) -> tuple[int, ...]:
    """Return the number of items up to each of the first batches, and then up to ever fewer of the later ones."""
    totals = list(accumulate(len(batch) if isinstance(batch, Sized) else 1 for batch in batches))
    ends, index = [], 0
    while index < len(totals):
        ends.append(totals[index])
        index += 1 + index // _NUM_CONSECUTIVE_ENDS
    return tuple(ends)


def order_digest(starts: Sequence[Sequence[str]]) -> str:
    """Hash the first sampled items of all ranks. They are interleaved so the hash is independent of world size."""
    items = list(islice(chain.from_iterable(zip(*starts, strict=False)), NUM_COMPARED))
    return hashlib.blake2b(repr(items).encode(), digest_size=4).hexdigest()


def _plain(value: Any) -> Any:
    if hasattr(value, "tolist"):
        return value.tolist()
    return [item if type(item) is int else _plain(item) for item in value] if isinstance(value, list | range) else value
