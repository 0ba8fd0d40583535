"""Reads the start of a stream to find out whether its order can be reproduced, and leaves the stream unchanged."""

import copy
import io
import random
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from itertools import groupby, islice
from typing import Any, NamedTuple

import datasets
import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from hf_diloco.data.sources.dataset_state import DatasetState, parts_of
from hf_diloco.data.sources.fingerprint import (
    NUM_SAMPLES,
    Fingerprints,
    column_digests,
    columns_of,
    combine,
    content_of,
    values_of,
)
from hf_diloco.data.sources.generators import state_of
from hf_diloco.data.sources.passes import CountedPasses, CumulativePasses, Passes
from hf_diloco.data.sources.sample import Value, summarize
from hf_diloco.data.sources.samplers import NotDistributableError
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.data_records import DataSample

# Queues and connections have one of these methods. What is read from them cannot be put back.
_CONSUMING_METHODS = ("get_nowait", "recv")


class UnorderedStreamError(NotDistributableError):
    """The order of a stream differs between reads, and therefore between learners."""


class StreamProbe(NamedTuple):
    """What the first examples of a reproducible stream show."""

    fingerprints: Fingerprints
    starts_with_copies: bool = False  # the first two examples are equal
    passes: Passes | None = None  # set if a pass depends on the earlier ones
    generators: tuple[Any, ...] = ()  # of the stream's own, that it draws from for most examples
    sample: DataSample | None = None


def probe_stream(
    dataset: Any,
    *,
    is_reproducible: bool = False,
    may_shuffle: bool = True,
    has_workers: bool = False,
    collator: Any = None,
) -> StreamProbe:
    """Fingerprint an iterable dataset by its first examples, and find out how to read them again.

    Args:
        dataset: The stream.
        is_reproducible: Whether every pass is known to have the same order, so that one read is enough.
        may_shuffle: Whether the stream may draw its order from the global generators when a pass starts. One that draws
            from them for every example is a random sampler, whose learners need no common order.
        has_workers: Whether the stream is trained on through DataLoader workers, which read copies of it.
        collator: The function that makes batches of the examples, which may truncate them.

    Raises:
        NotDistributableError: The stream cannot be read twice, or yields other examples the second time.
        ConfigError: The stream is empty.
    """
    streams = (part for part in parts_of(dataset) if isinstance(part, IterableDataset))
    if any(map(holds_consumable, streams)):
        raise NotDistributableError("the stream reads from an open file, a queue or a connection")
    state = DatasetState(dataset)
    is_seeded = isinstance(dataset, datasets.IterableDataset)
    read = partial(_Head, dataset, state, collator, reads_copy=has_workers or is_seeded)
    passes = None
    try:
        first = read(seed=0)
        if not first.digests:
            raise ConfigError("The training stream is empty. Check its data files and any filter(), skip() or take().")
        if not is_reproducible:
            seed = 0 if is_seeded or (may_shuffle and not first.keeps_drawing) else 1
            passes = _find_passes(dataset, state, first, partial(read, seed=seed))
    finally:
        state.restore()
    if passes is not None and has_workers:  # only the state that the workers share outlives them
        passes = CountedPasses([counter for counter in first.counters if counter.is_property])
    num_files = dataset.num_shards if is_seeded else 0
    fingerprints = combine(num_files, first.digests)
    sample = summarize(num_files, dict(enumerate(first.examples)), {name for name, _ in first.digests})
    return StreamProbe(fingerprints, first.starts_with_copies, passes, first.generators, sample)


def holds_consumable(iterable: Any) -> bool:
    """Return whether an iterable has an open file, a queue or a connection as an attribute."""
    return any(map(_is_consumable, getattr(iterable, "__dict__", {}).values()))


def _is_consumable(value: Any) -> bool:
    return isinstance(value, io.IOBase) or any(hasattr(type(value), name) for name in _CONSUMING_METHODS)


def _find_passes(dataset: Any, state: DatasetState, first: _Head, read: partial[_Head]) -> Passes | None:
    """Find the least that must be restored to repeat the first read: nothing, the counters of passes, or everything."""
    if read().digests == first.digests:
        return None
    # Ranks may share a property, and a faster rank may have reset it by now.
    if counters := [counter for counter in first.counters if counter.is_property or counter.increase == 2]:
        passes = CountedPasses(counters)
        passes.set_counters(0)
        if read().digests == first.digests:
            return passes
    state.restore()
    last = read()
    if last.digests == first.digests:
        return CumulativePasses(dataset)
    kind = NotDistributableError if first.has_order_of(last) else UnorderedStreamError
    raise kind("the stream does not yield the same examples each time it is read")


class _Head:
    """Reads the first examples of a stream, and observes how they come about.

    Attributes:
        digests: The digests of the examples, by column.
        examples: The values of each example, for the dataset's sample.
        counters: The integers of the stream that are now one above their initial value.
        keeps_drawing: Whether the global generators were used for most examples.
        generators: The stream's own generators that were used for most examples.
        starts_with_copies: Whether the first two examples are equal.
    """

    def __init__(self, dataset: Any, state: DatasetState, collator: Any, *, seed: int, reads_copy: bool) -> None:
        self._collator = collator
        self._columns: dict[str, list[int]] = defaultdict(list)  # a hash of each value
        self.examples: list[dict[str, Value]] = []
        self._global_states: list[int] = []  # likewise, after each example
        self._own_states: list[tuple[Any, list[int]]] = [(generator, []) for generator in state.generators]
        if isinstance(dataset, datasets.IterableDataset):
            dataset.set_epoch(0)
        loaders = [part for part in parts_of(dataset) if isinstance(part, DataLoader)]
        with state.protecting_iterators():
            for loader in loaders:
                loader._iterator = None  # persistent workers would keep the state of the previous read
            self.digests = column_digests(self._observed(copy.copy(dataset) if reads_copy else dataset), seed)
        self.counters = [attribute for attribute in state.integers if attribute.increase == 1]
        self.keeps_drawing = _mostly_distinct(self._global_states)
        self.generators = tuple(generator for generator, states in self._own_states if _mostly_distinct(states))
        self.starts_with_copies = all(values[:1] == values[1:2] for values in self._columns.values())

    def has_order_of(self, other: _Head) -> bool:
        """Return whether a column that keeps changing is equal in both reads, as the labels of augmented images are."""
        equal = (values for name, values in self._columns.items() if other._columns[name] == values)
        return any(len(list(groupby(values))) > len(values) / 4 + 1 for values in equal)

    def _observed(self, dataset: Any) -> Iterator[Any]:
        for example in islice(dataset, NUM_SAMPLES):
            states = [hash(random.getstate()), np.random.get_state(), torch.get_rng_state()]
            self._global_states.append(hash(content_of(states, exact=True)))
            for generator, own_states in self._own_states:
                own_states.append(hash(state_of(generator)))
            for name, value in columns_of(example).items():
                self._columns[name].append(hash(content_of(value)))
            self.examples.append(values_of(example, self._collator))
            yield example


def _mostly_distinct(values: list[int]) -> bool:
    return 2 * len(set(values)) > len(values) > 1
