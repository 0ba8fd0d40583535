"""Utilities to seed and copy arbitrary samplers through their common seed and generator attributes."""

import copy
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import Sampler

_INNER_SAMPLERS = ("batch_sampler", "sampler", "batch_samplers", "samplers")
_SEEDS = ("seed", "base_seed", "data_seed")
_NUM_PARTS = ("num_replicas", "world_size", "num_shards", "dp_size")
_SCRIPT_SEEDS = "_hf_diloco_script_seeds"


class NotDistributableError(Exception):
    """Raised when a dataloader's data cannot be distributed among learners. The message gives the reason."""


def reseed(dataloader: Any, seed: int) -> None:
    """Reseed a dataloader's samplers so that each learner shuffles differently. Safe to call more than once.

    This is needed when the syncer does not distribute the data. Iterable datasets are not reseeded, because their seed
    may determine a data split.
    """
    batches = getattr(dataloader, "batch_sampler", None)
    for sampler in _walk(getattr(dataloader, "sampler", None) if batches is None else batches):
        _seed_generators(sampler, seed)
        if hasattr(sampler, "initial_seed"):  # Accelerate's sampler (Trainer's default) seeds a generator per epoch
            sampler.initial_seed = seed
        elif getattr(sampler, "generator", True) is None:  # the sampler uses the global generator
            sampler.generator = torch.Generator().manual_seed(seed)
        if (seeds := _seeds(sampler)) and not _splits_across_learners(sampler):
            for name, original in vars(sampler).setdefault(_SCRIPT_SEEDS, seeds).items():
                setattr(sampler, name, (original + seed) % 2**31)  # ranks with different seeds stay different


def seed_of(sampler: Any) -> int:
    """Return the sampler's seed, or the seed of the global generator if it has none."""
    for one in _walk(sampler):
        generator_seeds = (generator.initial_seed() for generator in _torch_generators(one))
        for seed in (*_seeds(one, "initial_seed").values(), *generator_seeds):
            return seed % 2**48
    return torch.initial_seed() % 2**48


def copy_for_epoch(sampler: Any, seed: int, epoch: int) -> Any:
    """Return a copy of a sampler that is reset to the given ``seed`` and ``epoch``.

    Reading the copy raises ``NotDistributableError`` if it would advance an iterator that the original holds.
    """
    sampler = _copy(sampler)
    for one in _walk(sampler):
        for name in _seeds(one, "initial_seed"):
            setattr(one, name, seed)
        _seed_generators(one, seed + epoch)
        if hasattr(one, "set_epoch"):
            one.set_epoch(epoch)
            # TRL's sampler returns to the first seed and replays earlier epochs, but only if it has not seen this one.
            # A sampler that derives a seed of its own for the epoch keeps it.
            if any(generator.initial_seed() == seed for generator in _torch_generators(one)):
                _seed_generators(one, seed + epoch)
        elif type(vars(one).get("epoch")) is int:
            one.epoch = epoch
    return sampler


def own_share(sampler: Any) -> tuple[int, int] | None:
    """Return the rank and the number of ranks of a sampler that yields only its own rank's examples, or None."""
    for attributes in map(vars, _walk(sampler)):
        num_ranks = next((attributes[name] for name in _NUM_PARTS if type(attributes.get(name)) is int), 1)
        if num_ranks > 1 and type(attributes.get("rank")) is int:
            return attributes["rank"], num_ranks
    return None


def wraps_iterator(sampler: Any) -> bool:
    """Return whether a sampler is or contains an iterator, in which case reading a copy would consume its items."""
    attributes = (value for one in _walk(sampler) for value in vars(one).values())
    return any(isinstance(value, Iterator) for value in (sampler, *attributes))


def _walk(sampler: Any) -> Iterator[Any]:
    """Yield a sampler and the samplers that it wraps, innermost first."""
    if not hasattr(sampler, "__dict__"):
        return
    for name, value in list(vars(sampler).items()):
        if _is_inner(name, value):
            for inner in _as_list(value):
                yield from _walk(inner)
    yield sampler


def _copy(sampler: Any) -> Any:
    """Copy a sampler and its mutable state. ``deepcopy`` is avoided because it could copy the dataset or Trainer."""
    sampler = copy.copy(sampler)
    for name, value in list(getattr(sampler, "__dict__", {}).items()):
        if _is_inner(name, value):
            vars(sampler)[name] = [_copy(one) for one in value] if _holds_samplers(value) else _copy(value)
        elif type(value) in (list, np.ndarray):  # may be shuffled in place
            vars(sampler)[name] = value.copy()
        elif isinstance(value, Iterator) and not hasattr(value, "__dict__"):  # a generator or a built-in iterator
            vars(sampler)[name] = _unreadable(type(sampler).__name__)
    return sampler


def _unreadable(sampler_name: str) -> Iterator[Any]:
    """Stand in for an iterator of a copied sampler. A sampler that makes a new one for each pass never reads it."""
    yield from ()
    raise NotDistributableError(f"the sampler {sampler_name} reads from a one-shot iterator")


def _is_inner(name: str, value: Any) -> bool:
    return name in _INNER_SAMPLERS or isinstance(value, Sampler)


def _holds_samplers(value: Any) -> bool:
    return isinstance(value, list | tuple) and all(hasattr(one, "__dict__") for one in value)


def _as_list(value: Any) -> list[Any]:
    return list(value) if _holds_samplers(value) else [value]


def _seeds(sampler: Any, *other_names: str) -> dict[str, int]:
    return {name: value for name in (*other_names, *_SEEDS) if type(value := vars(sampler).get(name)) is int}


def _torch_generators(sampler: Any) -> list[torch.Generator]:
    return [value for value in vars(sampler).values() if isinstance(value, torch.Generator)]


def _seed_generators(sampler: Any, seed: int) -> None:
    for name, value in list(vars(sampler).items()):
        if isinstance(value, torch.Generator):
            setattr(sampler, name, torch.Generator(value.device).manual_seed(seed))
        elif isinstance(value, np.random.Generator):
            setattr(sampler, name, np.random.default_rng(seed))
        elif isinstance(value, np.random.RandomState):
            setattr(sampler, name, np.random.RandomState(seed % 2**32))
        elif type(value) is random.Random:
            setattr(sampler, name, random.Random(seed))


def _splits_across_learners(sampler: Any) -> bool:
    """Return whether the sampler already partitions the data across learners, so its seed must not be changed."""
    num_ranks = dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1
    counts = (vars(sampler).get(name) for name in _NUM_PARTS)
    return "learner_id" in vars(sampler) or any(isinstance(count, int) and count > num_ranks for count in counts)
