"""Find out what a prepared dataloader reads, and whether its data can be distributed."""

from __future__ import annotations

from collections.abc import Sized
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.data_loader import (
    BatchSamplerShard,
    DataLoaderDispatcher,
    DataLoaderShard,
    IterableDatasetShard,
    SeedableRandomSampler,
)
from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, SequentialSampler, SubsetRandomSampler

from hf_diloco.core.data_records import DataSpec, Order
from hf_diloco.data.fingerprint import stream_fingerprint, table_fingerprint
from hf_diloco.data.readers import Source
from hf_diloco.errors import ConfigError


class NotDistributableError(Exception):
    """The dataloader must keep its own sampling. The message says why."""


def source_of(loader: Any, accelerator: Accelerator, batches_per_step: int, stream: Any = None) -> Source:
    """Describe a training dataloader.

    Args:
        loader: The dataloader, as returned by ``accelerator.prepare``.
        accelerator: The accelerator that prepared it.
        batches_per_step: The number of gradient accumulation steps.
        stream: The iterable dataset before Accelerate split it over ranks, if known.

    Raises:
        NotDistributableError: Distribution would change what the dataloader samples.
        ConfigError: The dataset has no batch.
    """
    if type(loader) not in (DataLoaderShard, DataLoaderDispatcher):
        raise NotDistributableError(f"the dataloader is a {type(loader).__name__}")
    batches = loader.batch_sampler
    rank = accelerator.process_index
    num_ranks = accelerator.num_processes
    is_split = getattr(loader, "split_batches", False)
    if isinstance(batches, BatchSamplerShard):
        rank = batches.process_index
        num_ranks = batches.num_processes
        is_split = batches.split_batches
        batches = batches.batch_sampler
    elif getattr(getattr(accelerator, "parallelism_config", None), "non_data_parallel_size", 1) > 1:
        raise NotDistributableError("several ranks of this learner read the same batches")
    if batches is None:
        raise NotDistributableError("the dataset makes its own batches")
    if type(batches).__iter__ is not BatchSampler.__iter__:
        raise NotDistributableError(f"the dataloader uses the batch sampler {type(batches).__name__}")
    dataset = loader.dataset
    batch_size = batches.batch_size * (1 if is_split else num_ranks)
    if isinstance(dataset, IterableDataset):
        dataset = dataset.dataset if isinstance(dataset, IterableDatasetShard) else dataset
        dataset = dataset if stream is None else stream
        spec = _stream_spec(dataset, batch_size * batches_per_step, loader.num_workers, batches.batch_size)
    else:
        spec = _table_spec(dataset, batches, batch_size, batches_per_step)
    return Source(
        dataset=dataset,
        loader=loader.base_dataloader,
        spec=spec,
        batch_size=batch_size,
        drop_last=batches.drop_last,
        rank=rank,
        num_ranks=num_ranks,
        lengths=batches.sampler.lengths if spec.order == "by_length" else (),
        device=getattr(loader, "device", accelerator.device),
        non_blocking=accelerator.non_blocking,
    )


def _stream_spec(dataset: Any, step_size: int, num_workers: int, batch_size: int) -> DataSpec:
    fingerprint = stream_fingerprint(dataset)
    if fingerprint is None:
        raise NotDistributableError("the stream does not yield the same examples each time it is read")
    size = len(dataset) if isinstance(dataset, Sized) else None
    return DataSpec(fingerprint, "stream", size, step_size, num_workers=num_workers, worker_batch_size=batch_size)


def _table_spec(dataset: Any, batches: BatchSampler, batch_size: int, batches_per_step: int) -> DataSpec:
    sampler: Any = batches.sampler
    order = _order_of(sampler)
    if order is None or len(sampler) != len(dataset):
        raise NotDistributableError(f"the dataloader uses the sampler {type(sampler).__name__}")
    size = len(dataset) - (len(dataset) % batch_size if batches.drop_last else 0)
    if not size:
        raise ConfigError(
            f"The training set has {len(dataset)} examples, too few for a batch of {batch_size}. Use more data or "
            "turn drop_last off."
        )
    generator = getattr(sampler, "generator", None) or torch.default_generator
    seed = getattr(sampler, "initial_seed", generator.initial_seed()) % 2**48
    return DataSpec(table_fingerprint(dataset), order, size, batch_size * batches_per_step, seed)


def _order_of(sampler: Any) -> Order | None:
    kind = type(sampler)
    if kind in (RandomSampler, SeedableRandomSampler) and not sampler.replacement:
        return "random"
    if kind is SubsetRandomSampler and isinstance(sampler.indices, range) and sampler.indices == range(len(sampler)):
        return "random"
    # By name, because an Accelerate loop need not import Transformers.
    if (kind.__module__, kind.__name__) == ("transformers.trainer_pt_utils", "LengthGroupedSampler"):
        return "by_length"
    return "sequential" if kind is SequentialSampler else None
