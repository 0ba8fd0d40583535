"""Data distribution for dataloaders with a custom sampler and for arbitrary iterables of batches.

Accelerate's `use_stateful_dataloader=True` and torchdata's `StatefulDataLoader` need no change. The position in the
data comes from the syncer, so the loader's own `state_dict()` always describes the start of the data.
"""

import copy
import itertools
import math
from collections.abc import Iterator, Sized
from dataclasses import replace
from operator import itemgetter
from typing import Any

from torch.utils.data import DataLoader

from hf_diloco.data.sources.batch_stream import as_stream
from hf_diloco.data.sources.dataset_state import DatasetState
from hf_diloco.data.sources.fingerprint import PrivateRandomness, probe_table
from hf_diloco.data.sources.forked_workers import forked_workers
from hf_diloco.data.sources.generations import Generations
from hf_diloco.data.sources.probe import holds_consumable, probe_stream
from hf_diloco.data.sources.sampler_order import (
    NUM_COMPARED,
    SamplerOrder,
    batch_ends,
    first_items,
    read_batches,
    uniform_size,
)
from hf_diloco.data.sources.samplers import NotDistributableError, copy_for_epoch, seed_of, wraps_iterator
from hf_diloco.data.sources.source import Source, with_batches
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.data_records import BATCH_STREAM, DataSpec


def sampler_source(
    loader: DataLoader[Any],
    sampler: Any,
    batches_per_step: int,
    *,
    rank: int,
    num_ranks: int,
    is_per_rank: bool,
    is_split: bool = False,
) -> Source:
    """Build a ``Source`` that reads a map-style dataset in the order given by a custom batch sampler.

    Args:
        loader: A dataloader that has not been wrapped by Accelerate.
        sampler: The loader's batch sampler, or its sampler if automatic batching is disabled.
        batches_per_step: The number of gradient accumulation steps.
        rank: The data-parallel rank of this process.
        num_ranks: The number of data-parallel ranks.
        is_per_rank: Whether each rank has its own sampler. If False, batches are assigned to ranks round-robin.
        is_split: Whether each batch is split across the ranks, as with Accelerate's ``split_batches``.

    Raises:
        NotDistributableError: The sampling order is not reproducible or cannot be split.
        ConfigError: The sampler is empty.
    """
    name = type(getattr(sampler, "sampler", sampler)).__name__
    try:
        order = SamplerOrder(sampler=sampler, num_batches=len(sampler), is_per_rank=is_per_rank)
    except TypeError:
        # A sampler that ignores the seed yields the same batches on all learners, so they are divided as a stream.
        if not wraps_iterator(sampler) and not _depends_on_seed(sampler):
            return batch_stream_source(loader, batches_per_step)
        raise NotDistributableError(f"the sampler {name} has no length") from None
    seed = seed_of(sampler)
    if not (batches := order.batches(seed, 0)):
        raise ConfigError(f"The sampler {name} yields no batch. Use more data or turn drop_last off.")
    start = order.batches(0, 0, NUM_COMPARED)
    order = replace(order, counts_passes=_counts_passes(order, start))
    if order.batches(0, 0, NUM_COMPARED) != start:
        raise NotDistributableError(f"the order of the sampler {name} does not follow from a seed and the epoch")
    size = None if loader.batch_sampler is None else uniform_size(batches)
    if is_split and size is None:
        raise NotDistributableError(f"split_batches cannot divide the batches of the sampler {name}")
    batch_size = (size or 1) * (1 if is_split else num_ranks)
    epoch_size = (sum(map(len, batches)) if size else len(batches)) * (num_ranks if is_per_rank else 1)
    if getattr(sampler, "drop_last", False) and size and epoch_size > batch_size:
        epoch_size -= epoch_size % batch_size
    probe = probe_table(loader.dataset, loader.collate_fn)
    spec = DataSpec(probe.fingerprints.current, "sampler", epoch_size, batch_size * batches_per_step, seed)
    # Learners may have different seeds, so they compare the batches of a fixed one.
    ends = () if size else batch_ends(order.batches(0, 0))
    source = Source(
        dataset=loader.dataset,
        loader=loader,
        spec=spec._replace(sample=probe.sample._replace(batch_ends=ends)),
        batch_size=batch_size,
        rank=rank,
        num_ranks=num_ranks,
        order=replace(order, batch_size=size),
        first_items=first_items(start),
        generators=probe.generators,
        is_stable=probe.is_stable,
    )
    stride = 1 if is_per_rank or is_split else num_ranks
    num_repeats = _num_repeats(batches[::stride])
    distinct = [batch for index, batch in enumerate(batches) if index // stride % num_repeats == 0]
    group_size = _group_size(distinct) if size else 1
    num_copies = num_repeats * group_size
    has_whole_generations = batch_size % group_size == 0 and epoch_size % (num_repeats * batch_size) == 0
    if num_copies > 1 and size and has_whole_generations and (num_ranks == 1 or not is_per_rank):
        num_prompts = batch_size // group_size
        generations = Generations(order=order, num_prompts=num_prompts, group_size=group_size, num_repeats=num_repeats)
        source = replace(source, generations=generations)
    return source.with_repetition(num_repeats, num_copies=num_copies)


def follows_its_sampler(loader: DataLoader[Any], sampler: Any) -> bool:
    """Return whether a DataLoader subclass yields one batch for each batch of its sampler."""
    if type(loader).__iter__ is DataLoader.__iter__:
        return True
    state = DatasetState(loader.dataset)
    with PrivateRandomness(0):
        batches = read_batches(copy_for_epoch(sampler, 0, 0), 1)
        pending = _Probe(batches)
        probe = with_batches(loader, pending)
        vars(probe).update(num_workers=0, persistent_workers=False, timeout=0, pin_memory=False)
        num_yielded = len(list(itertools.islice(probe, 2)))
    state.restore_generators()
    return num_yielded == len(batches) and pending.was_read


def without_position(loader: Any) -> Any:
    """Return a copy of a stateful dataloader that starts at the beginning. Return any other loader as it is.

    The syncer keeps the position in the data. If we read through the script's own loader, its ``state_dict()`` would
    hold a second position, which would shift the data of a learner that resumes from it.
    """
    if not isinstance(loader, DataLoader) or not hasattr(loader, "state_dict"):
        return loader
    loader = copy.copy(loader)
    if hasattr(loader, "next_iter_state"):  # torchdata, which opens an iterator as soon as its state is requested
        vars(loader).update(_iterator=None, _initial_iter_for_state_dict=False, next_iter_state=None)
    return loader


def batch_stream_source(loader: Any, batches_per_step: int) -> Source:
    """Build a ``Source`` from an arbitrary iterable of batches. Each rank reads from its own iterable.

    Raises:
        NotDistributableError: The iterable does not yield the same batches each time it is iterated over.
        ConfigError: The iterable is empty.
    """
    if holds_consumable(loader):
        raise NotDistributableError(f"the {type(loader).__name__} reads from an open file, a queue or a connection")
    dataset = as_stream(loader)
    with forked_workers():
        probe = probe_stream(dataset, may_shuffle=False)
    return Source(
        dataset=dataset,
        loader=DataLoader(dataset, collate_fn=itemgetter(0)),
        spec=DataSpec(BATCH_STREAM, "stream", len(dataset) if isinstance(dataset, Sized) else None, batches_per_step),
        batch_size=1,
        first_items=(probe.fingerprints.current,),
        passes=probe.passes,
        generators=probe.generators,
    )


def _counts_passes(order: SamplerOrder, start: list[Any]) -> bool:
    """Return whether a sampler that ignores the epoch changes its order by itself after each pass."""
    is_fixed = order.batches(0, 1, NUM_COMPARED) == start
    return is_fixed and replace(order, counts_passes=True).batches(0, 1, NUM_COMPARED) != start


def _depends_on_seed(sampler: Any) -> bool:
    """Return whether the sampler's first batches change with its seed."""
    order = SamplerOrder(sampler=sampler, num_batches=NUM_COMPARED)
    return order.batches(seed=0, epoch=0) != order.batches(seed=1, epoch=0)


def _num_repeats(batches: list[Any]) -> int:
    """Return how many times each batch is repeated consecutively (GRPO does this to reuse its generations)."""
    count = len(list(next(itertools.groupby(batches))[1]))
    is_regular = all(batch == batches[index - index % count] for index, batch in enumerate(batches))
    return count if is_regular else 1


def _group_size(batches: list[Any]) -> int:
    """Return how many times each example is repeated consecutively (GRPO generates once for each copy of a prompt)."""
    group_size = 0
    for _, copies in itertools.groupby(itertools.chain.from_iterable(batches)):
        if (group_size := math.gcd(group_size, len(list(copies)))) == 1:
            break
    return group_size


class _Probe(list[Any]):
    """A batch sampler that records whether it was iterated over."""

    was_read = False

    def __iter__(self) -> Iterator[Any]:
        self.was_read = True
        return super().__iter__()
