"""Inspects a dataloader to determine its dataset, its sampling order and whether its data can be distributed."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import datasets
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.data_loader import (
    BatchSamplerShard,
    DataLoaderDispatcher,
    DataLoaderShard,
    IterableDatasetShard,
    SeedableRandomSampler,
    SkipBatchSampler,
)
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
)

from hf_diloco.data.partition.iterables import use_content_by_default
from hf_diloco.data.sources.custom_loaders import (
    batch_stream_source,
    follows_its_sampler,
    sampler_source,
    without_position,
)
from hf_diloco.data.sources.fingerprint import probe_table
from hf_diloco.data.sources.probe import UnorderedStreamError
from hf_diloco.data.sources.samplers import NotDistributableError, own_share
from hf_diloco.data.sources.source import FileSurvey, Source
from hf_diloco.data.sources.streams import described, without_rank_split
from hf_diloco.data.sources.tokenizer_threads import without_tokenizer_threads
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.data_records import DataSpec, Order

__all__ = ["NotDistributableError", "source_of"]


def source_of(
    loader: Any,
    accelerator: Accelerator,
    batches_per_step: int,
    stream: Any = None,
    *,
    group: dist.ProcessGroup | None = None,
) -> Source:
    """Build a ``Source`` that describes the dataset and batching of a training dataloader.

    Args:
        loader: The dataloader. It does not have to be prepared by Accelerate.
        accelerator: The learner's ``Accelerator``.
        batches_per_step: The number of gradient accumulation steps.
        stream: The original iterable dataset, before Accelerate sharded it across ranks, if available.
        group: A gloo group of the learner's ranks, all of which must make this call, or None to inspect alone.

    Raises:
        NotDistributableError: The data cannot be distributed without changing how the dataloader samples it.
        ConfigError: The dataset is too small for a single batch.
    """
    try:
        with without_tokenizer_threads():
            return _inspect(loader, accelerator, batches_per_step, stream, group)
    except UnorderedStreamError:
        use_content_by_default(getattr(loader, "dataset", loader))
        raise


def _inspect(
    loader: Any, accelerator: Accelerator, batches_per_step: int, stream: Any, group: dist.ProcessGroup | None
) -> Source:
    # Ranks that hold parts of one model read the same batches.
    group_size = getattr(getattr(accelerator, "parallelism_config", None), "non_data_parallel_size", 1)
    rank = accelerator.process_index // group_size
    num_ranks = accelerator.num_processes // group_size
    if issubclass(type(loader), DataLoaderShard | DataLoaderDispatcher):
        describe = partial(_prepared_source, loader, batches_per_step, rank, num_ranks, stream)
        if group is not None and (isinstance(loader, DataLoaderDispatcher) or _may_have_files(loader.dataset)):
            source = _after_rank_zero(describe, group)
        else:
            source = describe(None)
        device = getattr(loader, "device", accelerator.device)
        return replace(source, device=device, non_blocking=accelerator.non_blocking)
    loader = without_position(loader)
    if isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset):
        sampler = _sampler_of(loader)
        if follows_its_sampler(loader, sampler):
            return sampler_source(loader, sampler, batches_per_step, rank=rank, num_ranks=num_ranks, is_per_rank=True)
    return batch_stream_source(loader, batches_per_step)


def _may_have_files(dataset: Any) -> bool:
    whole = dataset.dataset if isinstance(dataset, IterableDatasetShard) else dataset
    return isinstance(whole, datasets.IterableDataset)


def _after_rank_zero(describe: Callable[[FileSurvey | None], Source], group: dist.ProcessGroup) -> Source:
    """Describe the data on rank 0 first. If that succeeds, the other ranks do so with what it has read from the files.

    Accelerate reads a dispatched loader only on rank 0. Reading it elsewhere could block, for example on a queue that
    only rank 0 fills. Such a stream is not repeatable, which rank 0 finds out first.
    """
    outcome: list[Any] = [False, None]
    if group.rank():
        dist.broadcast_object_list(outcome, src=0, group=group)
        has_succeeded, survey = outcome
        if not has_succeeded:
            raise NotDistributableError("rank 0 cannot distribute its batches")
        return describe(survey)
    try:
        source = describe(None)
        outcome = [True, source.survey]
    finally:
        dist.broadcast_object_list(outcome, src=0, group=group)
    return source


def _prepared_source(
    loader: Any, batches_per_step: int, rank: int, num_ranks: int, stream: Any, survey: FileSurvey | None
) -> Source:
    if type(loader).__iter__ not in (DataLoaderShard.__iter__, DataLoaderDispatcher.__iter__):
        raise NotDistributableError(f"the dataloader is a {type(loader).__name__}")
    base, dataset = without_position(loader.base_dataloader), loader.dataset
    batches = _sampler_of(base)
    is_split = getattr(loader, "split_batches", False)
    is_per_rank = False
    if isinstance(batches, BatchSamplerShard):
        if batches.num_processes == 1 and (share := own_share(batches.batch_sampler)):
            # Trainer turns the wrapper off for a sampler that serves each rank by itself, as with `batch_rebalance`.
            (rank, num_ranks), is_per_rank = share, True
        elif batches.num_processes <= num_ranks:  # DeepSpeed also shards the batches within a sequence-parallel group
            rank = batches.process_index
            num_ranks = batches.num_processes
        is_split = batches.split_batches
        batches = batches.batch_sampler
    is_standard = base.batch_sampler is not None and type(batches).__iter__ is BatchSampler.__iter__
    if isinstance(dataset, IterableDataset):
        if base.batch_sampler is None:  # a stream cannot have a batch sampler of its own
            return _own_batches_source(loader, batches_per_step, rank, num_ranks)
    elif not is_standard or _order_of(batches.sampler) is None or len(batches.sampler) != len(dataset):
        source = sampler_source(
            base, batches, batches_per_step, rank=rank, num_ranks=num_ranks, is_per_rank=is_per_rank, is_split=is_split
        )
        return _as_prepared(source, loader, rank, num_ranks) if source.spec.order == "stream" else source
    batch_size = batches.batch_size * (1 if is_split else num_ranks)
    if isinstance(dataset, IterableDataset):
        dataset = dataset.dataset if isinstance(dataset, IterableDatasetShard) else dataset
        dataset = without_rank_split(dataset if stream is None else stream, rank, num_ranks)
        spec = DataSpec("", "stream", None, batch_size * batches_per_step)
        spec = spec._replace(num_workers=loader.num_workers, worker_batch_size=batches.batch_size)
    else:
        spec = _table_spec(dataset, batches, batch_size, batches_per_step)
    source = Source(
        dataset=dataset,
        loader=base,
        spec=spec,
        batch_size=batch_size,
        drop_last=batches.drop_last,
        rank=rank,
        num_ranks=num_ranks,
        lengths=batches.sampler.lengths if spec.order == "by_length" else (),
    )
    return described(source, survey) if spec.order == "stream" else _described_table(source)


def _described_table(source: Source) -> Source:
    probe = probe_table(source.dataset, source.loader.collate_fn)
    spec = source.spec._replace(dataset=probe.fingerprints.current, alias=probe.fingerprints.alias, sample=probe.sample)
    return replace(source, spec=spec, generators=probe.generators, is_stable=probe.is_stable)


def _own_batches_source(loader: Any, batches_per_step: int, rank: int, num_ranks: int) -> Source:
    """Build a ``Source`` from a prepared dataloader whose stream yields whole batches."""
    if num_ranks > 1 and (not isinstance(loader, DataLoaderDispatcher) or loader.split_batches):
        raise NotDistributableError("the stream makes its own batches, and its ranks split them or read separate files")
    try:
        if hasattr(loader.dataset, "set_epoch"):  # for the fingerprint; Accelerate sets it again before each pass
            loader.dataset.set_epoch(0)
        source = batch_stream_source(without_position(loader.base_dataloader), batches_per_step)
    except Exception as error:
        if rank == 0:
            raise
        # Accelerate reads a dispatched stream only on rank 0, so the other ranks may hold a placeholder.
        raise NotDistributableError(f"rank {rank} cannot read the stream ({error})") from error
    return _as_prepared(source, loader, rank, num_ranks)


def _as_prepared(source: Source, loader: Any, rank: int, num_ranks: int) -> Source:
    """Make a stream of batches follow its prepared dataloader, which sets the epoch and may dispatch the batches."""
    source = replace(source, set_epoch=loader.set_epoch)
    if num_ranks == 1 or not isinstance(loader, DataLoaderDispatcher):
        return source
    if loader.split_batches:
        raise NotDistributableError("split_batches divides the batches of a sampler without a length")
    # Every rank reads the whole stream, and keeps one of each `num_ranks` consecutive batches.
    spec = source.spec._replace(step_size=source.spec.step_size * num_ranks)
    return replace(source, spec=spec, batch_size=num_ranks, drop_last=loader._drop_last, rank=rank, num_ranks=num_ranks)


def _sampler_of(loader: DataLoader[Any]) -> Any:
    """Return the loader's batch sampler (or sampler), without the wrapper added by ``skip_first_batches``."""
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    return sampler.batch_sampler if isinstance(sampler, SkipBatchSampler) else sampler


def _table_spec(dataset: Any, batches: BatchSampler, batch_size: int, batches_per_step: int) -> DataSpec:
    sampler: Any = batches.sampler
    order = _order_of(sampler)
    assert order is not None
    size = len(dataset) - (len(dataset) % batch_size if batches.drop_last else 0)
    if not size:
        raise ConfigError(
            f"The training set has {len(dataset)} examples, too few for a batch of {batch_size}. Use more data or "
            "turn drop_last off."
        )
    generator = getattr(sampler, "generator", None) or torch.default_generator
    seed = getattr(sampler, "initial_seed", generator.initial_seed()) % 2**48
    return DataSpec("", order, size, batch_size * batches_per_step, seed)


def _order_of(sampler: Any) -> Order | None:
    kind = type(sampler)
    if kind in (RandomSampler, SeedableRandomSampler) and not sampler.replacement:
        return "random"
    if kind is SubsetRandomSampler and isinstance(sampler.indices, range) and sampler.indices == range(len(sampler)):
        return "random"
    # Compare by name to avoid importing Transformers in an Accelerate loop.
    if (kind.__module__, kind.__name__) == ("transformers.trainer_pt_utils", "LengthGroupedSampler"):
        return "by_length"
    return "sequential" if kind is SequentialSampler else None
