"""Maps positions to the batches of a script's own sampler, so that any reproducible order can be leased."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence, Sized
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

from hf_diloco.data.fingerprint import seeded
from hf_diloco.data.samplers import copy_for_epoch

NUM_COMPARED = 64  # leading items that learners compare to identify an order


@dataclass(frozen=True, kw_only=True)
class SamplerOrder:
    """The order of a batch sampler. A position is one item of a batch: an index or, with packing, a list of indices.

    Attributes:
        sampler: The batch sampler. Only copies of it are read.
        num_batches: Its length.
        batch_size: Its items per batch. None if that varies, in which case a position is a whole batch.
        is_per_rank: Whether each rank has its own sampler. The ranks then take turns by position.
        seed_offset: The difference between this rank's seed and that of rank 0.
    """

    sampler: Any
    num_batches: int
    batch_size: int | None = None
    is_per_rank: bool = False
    seed_offset: int = 0

    def batches(self, seed: int, epoch: int, limit: int | None = None) -> list[Any]:
        """Return the batches of an epoch, or the first ``limit`` of them."""
        seed = (seed + self.seed_offset) % 2**48
        with seeded(seed + epoch):
            return read_batches(
                copy_for_epoch(self.sampler, seed, epoch), min(limit or self.num_batches, self.num_batches)
            )

    def lookup(self, seed: int, epoch: int) -> Callable[[Sequence[int]], Any]:
        """Return a function that maps one rank's offsets in an epoch to its batch. A short epoch wraps around."""
        batches, size = self.batches(seed, epoch), self.batch_size
        if size is None or uniform_size(batches) is None:  # batches of varying size must stay intact
            return lambda offsets: batches[offsets[0] // (size or 1) % len(batches)]
        items = list(chain.from_iterable(batches))
        return lambda offsets: [items[offset % len(items)] for offset in offsets]


def read_batches(sampler: Any, limit: int) -> list[Any]:
    """Return up to ``limit`` batches as plain values. A sampler may yield arrays, or reuse one list."""
    return [_plain(batch) for batch in islice(sampler, limit)]


def uniform_size(batches: Sequence[Any]) -> int | None:
    """Return the size that all batches have, apart from a shorter last one, or None if there is no such size."""
    sizes = [len(batch) if isinstance(batch, Sized) else 0 for batch in batches]
    return sizes[0] if 0 < sizes[-1] <= sizes[0] and set(sizes[:-1]) <= {sizes[0]} else None


def first_items(batches: Sequence[Any]) -> tuple[str, ...]:
    """Return the start of an order in a form that does not depend on its batch size."""
    items = chain.from_iterable(batch if isinstance(batch, list) else [batch] for batch in batches)
    return tuple(map(repr, islice(items, NUM_COMPARED)))


def order_digest(starts: Sequence[Sequence[str]]) -> str:
    """Hash the ranks' first items, interleaved so that round-robin samplers match for any number of ranks."""
    items = list(islice(chain.from_iterable(zip(*starts, strict=False)), NUM_COMPARED))
    return hashlib.blake2b(repr(items).encode(), digest_size=4).hexdigest()


def _plain(value: Any) -> Any:
    if hasattr(value, "tolist"):
        return value.tolist()
    return [item if type(item) is int else _plain(item) for item in value] if isinstance(value, list | range) else value
