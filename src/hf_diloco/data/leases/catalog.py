"""Maps the positions of a stream that is leased by file to its files.

Each component of a mixture has its own range of positions, divided into *slots* of ``FILE_SIZE``. A slot is one file
in one epoch. Slots are numbered in reading order, so the finished ones form a single range however many there are.
"""

import hashlib
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import groupby, pairwise
from typing import NamedTuple

from hf_diloco.core.spans import Span, Spans, SpanSet
from hf_diloco.protocol.data_records import (
    COMPONENT_SIZE,
    FILE_SIZE,
    KEY_LENGTH,
    MAX_COMPONENTS,
    FileList,
    FileOrder,
    Lease,
    base_of,
    rest_of_file,
    split_keys,
)

_NUM_STRATA = 16
_NUM_COUNTED_EPOCHS = 32


class Era(NamedTuple):
    """A range of slots that cycles through a range of files, once per epoch. Adding files starts a new one."""

    first_slot: int
    first_epoch: int
    first_index: int
    num_shards: int


@dataclass
class Component:
    """All files that one source of a mixture has ever had."""

    keys: str = ""  # concatenated, in order of appearance
    eras: list[Era] = field(default_factory=list)
    listed: dict[str, SpanSet] = field(default_factory=dict)  # by FileList.digest, the indices of its files
    readable: dict[str, int] = field(default_factory=dict)  # by key, the offset at which a quarantined file fails
    samples: dict[str, str] = field(default_factory=dict)  # content digests by key
    name: str = ""
    num_trained: int = 0
    num_by_epoch: dict[int, int] = field(default_factory=dict)  # trained examples of the latest epochs
    orders: tuple[FileOrder, ...] = ()  # of the learner that joined last; empty if the run has stored none

    @property
    def num_shards(self) -> int:
        return len(self.keys) // KEY_LENGTH

    def add(self, digest: str, keys: str, epoch: int) -> None:
        """Register a list of files. Unknown files are read at the end of ``epoch``, and in all later epochs."""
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

    def count_trained(self, epoch: int, count: int) -> None:
        """Record that ``count`` more examples of an epoch have been trained on."""
        self.num_trained += count
        self.num_by_epoch[epoch] = self.num_by_epoch.get(epoch, 0) + count
        if len(self.num_by_epoch) > _NUM_COUNTED_EPOCHS:
            del self.num_by_epoch[min(self.num_by_epoch)]

    def stop_of(self, epoch: int) -> int:
        """Return the first slot after an epoch."""
        era = [era for era in self.eras if era.first_epoch <= epoch][-1]
        return era.first_slot + (epoch + 1 - era.first_epoch) * era.num_shards

    def locate(self, slot: int, seed: int) -> tuple[int, int]:
        """Return the epoch of a slot and the index of its file."""
        era = self.eras[bisect_right(self.eras, slot, key=lambda era: era.first_slot) - 1]
        num_epochs, turn = divmod(slot - era.first_slot, era.num_shards)
        epoch = era.first_epoch + num_epochs
        return epoch, _order(self.keys, era.first_index, era.num_shards, f"{seed}/{epoch}")[turn]

    def is_valid(self) -> bool:
        """Return whether every slot maps to a file. A component from a bookmark may be damaged."""
        starts = [era[:2] for era in self.eras]
        in_range = all(0 <= era.first_index < era.first_index + era.num_shards <= self.num_shards for era in self.eras)
        return in_range and starts[:1] == [(0, 0)] and starts == sorted(starts)

    def key(self, index: int) -> str:
        return self.keys[index * KEY_LENGTH : (index + 1) * KEY_LENGTH]


@dataclass
class Catalog:
    """The files of a stream, and which of them each learner has."""

    family: str
    seed: int
    components: list[Component]
    newest: str = ""  # digest of the list of the learner that joined last
    version: int = 0  # see FileList.version

    def is_valid(self) -> bool:
        return 0 < len(self.components) <= MAX_COMPONENTS and all(one.is_valid() for one in self.components)

    def knows(self, digest: str) -> bool:
        return any(digest in component.listed for component in self.components)

    def register(self, files: FileList, in_use: Iterable[str]) -> None:
        """Register the files of a learner that joins.

        Args:
            files: Its list of files, as completed by the syncer.
            in_use: The digests of the lists of all learners. Other lists are no longer needed.
        """
        is_new = not self.knows(files.digest)
        self.components += (Component() for _ in range(len(self.components), max(files.component_numbers) + 1))
        for source, number in enumerate(files.component_numbers):
            component = self.components[number]
            if is_new:
                component.add(files.digest, files.keys[source], files.epochs[source])
            component.samples = files.samples_of(source) | component.samples
            component.orders = tuple(one for one in files.orders if one.source == source) or component.orders
        for number, name in zip(files.component_numbers, files.names, strict=False):
            self.components[number].name = name
        self.newest = files.digest
        kept = {*in_use, self.newest}
        for component in self.components:
            component.listed = {digest: listed for digest, listed in component.listed.items() if digest in kept}

    def current_epochs(self, taken: SpanSet) -> tuple[int, ...]:
        """Return, for each component, the latest epoch of which a position is in ``taken``."""
        epochs = []
        for number, component in enumerate(self.components):
            spans = taken.common([span_of(number)])
            slot = (spans[-1][1] - 1) % COMPONENT_SIZE // FILE_SIZE if spans else 0
            epochs.append(component.locate(slot, self.seed)[0] if component.eras else 0)
        return tuple(epochs)

    def files_in(self, spans: Iterable[Span]) -> Iterator[tuple[int, Lease]]:
        """Split ascending ranges of positions by file, and yield the index and a lease of each file."""
        for base, pieces in groupby(split_by_file(spans), key=lambda span: base_of(span[0])):
            yield self._locate(base)[2], self.lease_of(tuple(pieces))

    def lease_of(self, spans: Spans) -> Lease:
        """Return a lease of positions that all belong to one file. It names the component rather than the source."""
        base = base_of(spans[0][0])
        component, epoch, index = self._locate(base)
        return Lease(base // COMPONENT_SIZE, component.key(index), epoch, (), base).within(spans)

    def is_listed(self, base: int, digest: str) -> bool:
        """Return whether a file is in the list with the given digest."""
        component, _, index = self._locate(base)
        return index in component.listed.get(digest, ())

    def quarantined(self, base: int) -> Spans:
        """Return the positions of a file from the offset at which it is known to fail."""
        component, _, index = self._locate(base)
        offset = component.readable.get(component.key(index))
        return () if offset is None else (rest_of_file(base + offset),)

    def epoch_of(self, position: int) -> int:
        return self._locate(position)[1]

    def epoch_stop(self, position: int) -> int:
        """Return the first position after the epoch that contains ``position``."""
        component, epoch, _ = self._locate(position)
        return position - position % COMPONENT_SIZE + component.stop_of(epoch) * FILE_SIZE

    def first_epoch(self) -> Spans:
        """Return the positions of the first epoch. A mixture has none, because each source counts its own."""
        return ((0, self.epoch_stop(0)),) if len(self.components) == 1 else ()

    def _locate(self, position: int) -> tuple[Component, int, int]:
        """Return the component and the epoch of a position, and the index of its file."""
        component = self.components[position // COMPONENT_SIZE]
        return component, *component.locate(position % COMPONENT_SIZE // FILE_SIZE, self.seed)


def span_of(component: int) -> Span:
    """Return the positions of all epochs of a component."""
    return component * COMPONENT_SIZE, (component + 1) * COMPONENT_SIZE


def digest_of(keys: Iterable[str]) -> str:
    """Return the identifier of a list of files."""
    return hashlib.blake2b("/".join(keys).encode(), digest_size=8).hexdigest()


def split_by_file(spans: Iterable[Span]) -> Iterator[Span]:
    """Cut ranges of positions at the boundaries between files."""
    for start, stop in spans:
        for base in range(start - start % FILE_SIZE, stop, FILE_SIZE):
            yield max(start, base), min(stop, base + FILE_SIZE)


@lru_cache(256)
def _order(keys: str, first_index: int, num_shards: int, salt: str) -> array[int]:
    """Shuffle a range of files by a hash, which is the same in every Python version.

    Files are often listed by source. So the list is cut into parts, and every stretch of the order draws on all of them
    evenly. A plain shuffle would let the mixture that is being read drift by chance.
    """

    def draws(index: int) -> tuple[float, float]:
        digest = hashlib.blake2b(f"{salt}/{keys[index * KEY_LENGTH : (index + 1) * KEY_LENGTH]}".encode()).digest()
        return int.from_bytes(digest[:6], "big") / 2**48, int.from_bytes(digest[6:12], "big") / 2**48

    places = []  # each file's place in the order, between 0 and 1
    for start, stop in pairwise(first_index + num_shards * part // _NUM_STRATA for part in range(_NUM_STRATA + 1)):
        shuffled = sorted((*draws(index), index) for index in range(start, stop))
        places += [((rank + jitter) / (stop - start), index) for rank, (_, jitter, index) in enumerate(shuffled)]
    return array("I", (index for _, index in sorted(places)))
