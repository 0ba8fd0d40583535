"""Maps the positions of a stream that is leased by shard to its shards.

Each component of a mixture has its own range of positions, divided into *slots* of ``SHARD_SIZE``. A slot is one shard
in one epoch. Slots are numbered in reading order, so the finished ones form a single range however many there are.
"""

from __future__ import annotations

import hashlib
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import groupby, pairwise
from typing import NamedTuple

from hf_diloco.core.data_records import KEY_LENGTH, SHARD_SIZE, ShardLease, ShardList, split_keys
from hf_diloco.core.spans import Span, SpanSet, positions_of

COMPONENT_SIZE = SHARD_SIZE << 24  # positions; MAX_COMPONENTS of them fit the integers of a message
_NUM_STRATA = 16


class Era(NamedTuple):
    """A range of slots that cycles through a range of shards, once per epoch. Adding shards starts a new one."""

    first_slot: int
    first_epoch: int
    first_index: int
    num_shards: int


@dataclass
class Component:
    """All shards that one source of a mixture has ever had."""

    keys: str = ""  # concatenated, in order of appearance
    eras: list[Era] = field(default_factory=list)
    listed: dict[str, SpanSet] = field(default_factory=dict)  # by ShardList.digest, the indices of its shards
    readable: dict[str, int] = field(default_factory=dict)  # by key, the offset at which a quarantined shard fails

    @property
    def num_shards(self) -> int:
        return len(self.keys) // KEY_LENGTH

    def add(self, digest: str, keys: str, epoch: int) -> None:
        """Register a list of shards. Unknown shards are read at the end of ``epoch``, and in all later epochs."""
        indices = {key: index for index, key in enumerate(split_keys(self.keys))}
        num_known = len(indices)
        listed = sorted({indices.setdefault(key, len(indices)) for key in split_keys(keys)})
        self.listed[digest] = SpanSet.of((index, index + 1) for index in listed)
        if len(indices) == num_known:
            return
        self.keys = "".join(indices)
        if not self.eras:
            self.eras = [Era(0, 0, 0, len(indices))]
            return
        epoch = max(epoch, self.eras[-1].first_epoch - 1)
        slot, num_added = self.stop_of(epoch), len(indices) - num_known
        self.eras = [era for era in self.eras if era.first_slot < slot]
        self.eras += [Era(slot, epoch, num_known, num_added), Era(slot + num_added, epoch + 1, 0, len(indices))]

    def stop_of(self, epoch: int) -> int:
        """Return the first slot after an epoch."""
        era = [era for era in self.eras if era.first_epoch <= epoch][-1]
        return era.first_slot + (epoch + 1 - era.first_epoch) * era.num_shards

    def locate(self, slot: int, seed: int) -> tuple[int, int]:
        """Return the epoch of a slot and the index of its shard."""
        era = self.eras[bisect_right(self.eras, slot, key=lambda era: era.first_slot) - 1]
        num_epochs, turn = divmod(slot - era.first_slot, era.num_shards)
        epoch = era.first_epoch + num_epochs
        return epoch, _order(self.keys, era.first_index, era.num_shards, f"{seed}/{epoch}")[turn]

    def key(self, index: int) -> str:
        return self.keys[index * KEY_LENGTH : (index + 1) * KEY_LENGTH]


@dataclass
class Catalog:
    """The shards of a stream, and which of them each learner has."""

    family: str
    seed: int
    components: list[Component]
    samples: dict[str, str] = field(default_factory=dict)  # content digests by key
    newest: str = ""  # digest of the list of the learner that joined last

    def matches(self, shards: ShardList) -> bool:
        """Return whether a learner's list of shards is a version of this stream."""
        if shards.family != self.family or len(shards.keys) != len(self.components):
            return False
        if any(self.samples.get(key, digest) != digest for key, digest in shards.samples):
            return False
        return self.knows(shards.digest) or any(
            not set(split_keys(keys)).isdisjoint(split_keys(component.keys))
            for keys, component in zip(shards.keys, self.components, strict=True)
        )

    def knows(self, digest: str) -> bool:
        return digest in self.components[0].listed

    def changes(self, shards: ShardList) -> tuple[int, int]:
        """Return how many shards a list adds to and removes from the newest one."""
        num_added = num_removed = 0
        for keys, component in zip(shards.keys, self.components, strict=True):
            before = set(map(component.key, positions_of(component.listed[self.newest])))
            after = set(split_keys(keys))
            num_added += len(after - before)
            num_removed += len(before - after)
        return num_added, num_removed

    def register(self, shards: ShardList, in_use: Iterable[str]) -> None:
        """Register the shards of a learner that joins, and forget the lists whose digests are not ``in_use``."""
        if not self.knows(shards.digest):
            for component, keys, epoch in zip(self.components, shards.keys, shards.epochs, strict=True):
                component.add(shards.digest, keys, epoch)
        self.newest = shards.digest
        self.samples = dict(shards.samples) | self.samples
        kept = {*in_use, self.newest}
        for component in self.components:
            component.listed = {digest: listed for digest, listed in component.listed.items() if digest in kept}

    def current_epochs(self, taken: SpanSet) -> tuple[int, ...]:
        """Return, for each component, the latest epoch of which a position is in ``taken``."""
        epochs = []
        for number, component in enumerate(self.components):
            spans = taken.common([span_of(number)])
            slot = (spans[-1][1] - 1) % COMPONENT_SIZE // SHARD_SIZE if spans else 0
            epochs.append(component.locate(slot, self.seed)[0] if component.eras else 0)
        return tuple(epochs)

    def shards_in(self, spans: Iterable[Span]) -> Iterator[tuple[int, ShardLease]]:
        """Split ascending ranges of positions by shard, and yield the index and a lease of each shard."""
        for base, pieces in groupby(_split(spans), key=lambda span: span[0] - span[0] % SHARD_SIZE):
            number, position = divmod(base, COMPONENT_SIZE)
            component = self.components[number]
            epoch, index = component.locate(position // SHARD_SIZE, self.seed)
            offsets = tuple((start - base, stop - base) for start, stop in pieces)
            yield index, ShardLease(number, component.key(index), epoch, offsets, base)


def span_of(component: int) -> Span:
    """Return the positions of all epochs of a component."""
    return component * COMPONENT_SIZE, (component + 1) * COMPONENT_SIZE


def digest_of(keys: Iterable[str]) -> str:
    """Return the identifier of a list of shards."""
    return hashlib.blake2b("/".join(keys).encode(), digest_size=8).hexdigest()


def _split(spans: Iterable[Span]) -> Iterator[Span]:
    for start, stop in spans:
        for base in range(start - start % SHARD_SIZE, stop, SHARD_SIZE):
            yield max(start, base), min(stop, base + SHARD_SIZE)


@lru_cache(256)
def _order(keys: str, first_index: int, num_shards: int, salt: str) -> array[int]:
    """Shuffle a range of shards by a hash, which is the same in every Python version.

    Files are often listed by source. So the list is cut into parts, and every stretch of the order draws on all of them
    evenly. A plain shuffle would let the mixture that is being read drift by chance.
    """

    def draws(index: int) -> tuple[float, float]:
        digest = hashlib.blake2b(f"{salt}/{keys[index * KEY_LENGTH : (index + 1) * KEY_LENGTH]}".encode()).digest()
        return int.from_bytes(digest[:6], "big") / 2**48, int.from_bytes(digest[6:12], "big") / 2**48

    places = []  # each shard's place in the order, between 0 and 1
    for start, stop in pairwise(first_index + num_shards * part // _NUM_STRATA for part in range(_NUM_STRATA + 1)):
        shuffled = sorted((*draws(index), index) for index in range(start, stop))
        places += [((rank + jitter) / (stop - start), index) for rank, (_, jitter, index) in enumerate(shuffled)]
    return array("I", (index for _, index in sorted(places)))
