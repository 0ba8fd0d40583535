"""Static sharding of a training set across learners."""

import hashlib
from array import array
from collections.abc import Mapping
from numbers import Integral
from typing import Any, NamedTuple

import datasets
import torch

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.successor_ids import FIRST_SUCCESSOR_ID
from hf_diloco.data.partition.assignment import shard_positions
from hf_diloco.data.partition.iterables import IterablePartition
from hf_diloco.errors import ConfigError
from hf_diloco.libraries import private_names


class _Division(NamedTuple):
    num_shards: int
    whole: Any


# By (syncer, learner id). The learner is created later and describes the division to the syncer.
_divided: dict[tuple[str | None, int | None], _Division] = {}


def shard_dataset(
    dataset: Any,
    *,
    num_shards: int | None = None,
    shard: int | None = None,
    by_files: bool = False,
    by_content: bool | None = None,
    plugin: DiLoCoPlugin | None = None,
) -> Any:
    """Return this learner's fixed shard of a training set.

    The shards are disjoint and together contain all examples of ``dataset``. Each shard is a representative sample,
    even if the data is sorted, periodic or stored with one source per file. All learners must pass the same dataset, so
    use a fixed seed if you shuffle it before calling this function.

    Args:
        dataset: A ``datasets.Dataset``, a ``datasets.IterableDataset``, or a map-style or iterable torch dataset.
        num_shards: The number of shards. It must be the same on all learners and should be at least the number of
            learners. Defaults to ``HF_DILOCO_NUM_SHARDS``.
        shard: Index of the shard to return, with or without a syncer. Defaults to the learner id modulo ``num_shards``.
        by_files: Whether to assign whole files of a ``datasets.IterableDataset`` to each shard, so that a learner only
            downloads its own files. Use this only if the files are similar in size and content. By default, each
            learner reads every file and keeps only its own examples.
        by_content: Whether to divide an iterable torch dataset by a hash of each example, or of its ``"__key__"``,
            which works in any order. If False, it is divided by position, which needs the same order and the same
            numbers of ranks and workers on all learners. By default, positions are used unless data distribution is
            enabled and finds that the order differs between two reads.
        plugin: The learner's settings. Defaults to ``DiLoCoPlugin()``, which reads the environment.

    Returns:
        A regular dataset, which Trainer or Accelerate then splits across the learner's ranks. If no syncer is
        configured and ``shard`` is not set, ``dataset`` is returned unchanged.

    Raises:
        ConfigError: ``num_shards`` is not set, an argument is out of range, a map-style dataset has fewer examples
            than shards, or ``by_files`` or ``by_content`` cannot be applied.
        TypeError: ``dataset`` is not one of the supported types.

    Example:
        >>> train_dataset = shard_dataset(stream.skip(200)).shuffle(seed=0).map(tokenize, batched=True)
    """
    plugin = plugin or DiLoCoPlugin()
    if shard is None and not plugin.syncer:
        return dataset
    num_shards = plugin.num_shards if num_shards is None else num_shards
    if num_shards is None:
        raise ConfigError(
            "shard_dataset needs the number of shards. Set HF_DILOCO_NUM_SHARDS or pass num_shards=. Use the same "
            "value on all learners, and at least the number of learners."
        )
    if not isinstance(num_shards, Integral) or num_shards < 1:
        raise ConfigError(f"num_shards={num_shards!r} is out of range; it must be an integer of at least 1.")
    if shard is not None:
        if not isinstance(shard, Integral) or not 0 <= shard < num_shards:
            raise ConfigError(
                f"shard={shard!r} is out of range; with num_shards={num_shards} it must be 0 to {num_shards - 1}."
            )
        return _select_shard(dataset, num_shards, shard, by_files, by_content)

    learner_id = plugin._resolve_learner_id()
    shard = learner_id % num_shards
    result = _select_shard(dataset, num_shards, shard, by_files, by_content)
    # A second reader of a stream would repeat the first one's batches. A sampler has its own seed.
    if num_shards <= learner_id < FIRST_SUCCESSOR_ID and isinstance(result, datasets.IterableDataset):
        result = result.shuffle(seed=learner_id)
    _divided[plugin.syncer, learner_id] = _Division(int(num_shards), dataset)
    return result


def num_shards_of(plugin: DiLoCoPlugin) -> int | None:
    """Return the number of shards that :func:`shard_dataset` used to pick this learner's shard, or None."""
    division = _divided.get((plugin.syncer, plugin.learner_id))
    return division.num_shards if division else None


def whole_of(plugin: DiLoCoPlugin) -> Any:
    """Return the dataset from which :func:`shard_dataset` picked this learner's shard."""
    return _divided[plugin.syncer, plugin.learner_id].whole


def data_seed(seed: int, learner_id: int, from_step: int = 0) -> int:
    """Derive a per-learner seed for shuffling the data.

    The inputs are hashed because samplers add the epoch to the seed, so ``seed + learner_id`` would give different
    learners the same order in different epochs. ``from_step`` is the global step at which the learner starts. It is
    included so that a learner that restarts repeatedly does not train on the same first batches every time.
    """
    text = f"hf-diloco data order {seed} {learner_id}" + (f" from step {from_step}" if from_step else "")
    digest = hashlib.blake2b(text.encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") % 2**31


def _select_shard(dataset: Any, num_shards: int, shard: int, by_files: bool, by_content: bool | None) -> Any:
    is_iterable = isinstance(dataset, torch.utils.data.IterableDataset)
    if by_content and (isinstance(dataset, datasets.IterableDataset) or not is_iterable):
        raise ConfigError(
            f"by_content=True needs a PyTorch IterableDataset, got {type(dataset).__module__}.{type(dataset).__name__}."
            " Remove by_content, and seed any shuffle that comes before shard_dataset."
        )
    if isinstance(dataset, datasets.IterableDataset):
        with private_names():
            # Imported here so that a change in the internals of datasets can only affect streams.
            from hf_diloco.data.partition.streams import shard_stream

            return dataset if num_shards == 1 else shard_stream(dataset, num_shards, shard, by_files=by_files)
    if by_files:
        raise ConfigError(
            f"by_files=True needs a datasets.IterableDataset, got {type(dataset).__name__}. Remove by_files, or load "
            "the dataset with streaming=True."
        )
    if is_iterable:
        return IterablePartition(dataset, num_shards, shard, by_content)
    return _map_style_shard(dataset, num_shards, shard)


def _map_style_shard(dataset: Any, num_shards: int, shard: int) -> Any:
    if isinstance(dataset, Mapping):
        names = ", ".join(map(str, list(dataset)[:4]))
        raise TypeError(
            f"shard_dataset takes one dataset, got {type(dataset).__name__} with {names}; pass one of them."
        )
    if isinstance(dataset, str | bytes | bytearray):
        raise TypeError(
            f"shard_dataset takes a dataset, got {dataset[:80]!r}; load it first: datasets.load_dataset(..., "
            "split='train')."
        )
    if not hasattr(dataset, "__getitem__") or not hasattr(dataset, "__len__"):
        raise TypeError(
            f"shard_dataset cannot split a {type(dataset).__name__}. Pass a datasets.Dataset, a "
            "datasets.IterableDataset, a torch IterableDataset, or a map-style dataset with __len__ and __getitem__."
        )
    size = len(dataset)
    if size < num_shards:
        raise ConfigError(
            f"The training set has {size} examples, fewer than num_shards={num_shards}, so some shards would be "
            "empty. Lower num_shards (HF_DILOCO_NUM_SHARDS) or use more data."
        )
    positions = shard_positions(0, size, num_shards, shard)
    if isinstance(dataset, datasets.Dataset):
        return dataset.select(positions)
    return torch.utils.data.Subset(dataset, array("q", positions.tobytes()))  # compact, and yields Python integers
