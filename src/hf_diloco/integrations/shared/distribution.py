"""Decides whether the training data can be distributed among learners."""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

import datasets
import torch.distributed as dist
from torch.utils.data import IterableDataset

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.data.leases.declaration import OWN_DATA, SAME_DATA
from hf_diloco.data.leases.identity import is_same_dataset
from hf_diloco.data.partition.datasets import num_shards_of, whole_of
from hf_diloco.data.partition.iterables import selects_by_content
from hf_diloco.data.sources.fingerprint import digest_of, probe_table
from hf_diloco.data.sources.inspection import NotDistributableError
from hf_diloco.data.sources.probe import probe_stream
from hf_diloco.data.sources.sampler_order import order_digest
from hf_diloco.data.sources.source import Source
from hf_diloco.data.sources.tokenizer_threads import without_tokenizer_threads
from hf_diloco.learner.description import is_declared
from hf_diloco.learner.model.gathering import all_gather
from hf_diloco.protocol.data_records import DataSample, DataSpec

logger = logging.getLogger(__name__)

DescribeSource = Callable[[dist.ProcessGroup | None], Source]  # takes a gloo group of the ranks, if there are several


def wants_distribution(distribute_data: bool | None) -> bool:
    """Return ``distribute_data`` if it is set, otherwise ``HF_DILOCO_DISTRIBUTE_DATA``, which defaults to True.

    Raises:
        TypeError: The argument is not a boolean.
        ConfigError: The environment variable is not a boolean.
    """
    if distribute_data is None:
        return is_declared("HF_DILOCO_DISTRIBUTE_DATA", default="1")
    if not isinstance(distribute_data, bool):
        raise TypeError(f"distribute_data must be True or False, not {distribute_data!r}.")
    return distribute_data


class TrainingData(NamedTuple):
    """The result of inspecting a learner's dataloader."""

    source: Source | None = None  # None if the data cannot be distributed
    generators: tuple[Any, ...] = ()  # of the dataset's own, which need a different seed on each learner
    why_undivided: str = ""


def agree_on_source(describe: DescribeSource, plugin: DiLoCoPlugin, group: dist.ProcessGroup | None) -> TrainingData:
    """Inspect the training data on all ranks. If it differs between them or cannot be distributed, say why.

    Such data is not divided by giving each learner every n-th batch, as DDP does with ranks. If the learners read
    different files or one shared queue, that would discard examples that no other learner sees. The syncer
    admits a second reader only if its user says that it reads other examples.
    """
    own = None
    reason = "the ranks of this learner have different datasets"
    try:
        own = describe(group)
    except NotDistributableError as error:
        reason = str(error)
    source = _agree(own, group)
    num_shards = num_shards_of(plugin)
    if source is None:
        logger.info("[learner %d] The training data is not distributed, because %s.", plugin.learner_id, reason)
    elif num_shards:  # shards are distinct even if their sampled examples are equal
        assert plugin.learner_id is not None
        partition = plugin.learner_id % num_shards
        source = _with_suffix(source, str(partition), partition=partition)
        if num_shards > 1 and not source.rank and not (is_declared(OWN_DATA) or is_declared(SAME_DATA)):
            source = replace(source, spec=source.spec._replace(whole=_sample_of_whole(whole_of(plugin), source)))
    # A stream that is divided by leases or by shard_dataset must draw the same numbers on all learners.
    keeps_seeds = own is None or (own.spec.order == "stream" and (source is not None or num_shards))
    generators = () if own is None or keeps_seeds else own.generators
    return TrainingData(source, generators, reason if source is None else "")


def _sample_of_whole(dataset: Any, partition: Source) -> DataSample | None:
    """Identify the order in which ``shard_dataset`` has divided a dataset, or return None if that is unknown."""
    if selects_by_content(partition.dataset):  # which works in any order
        return None
    try:
        if isinstance(dataset, datasets.IterableDataset):
            from hf_diloco.data.partition.streams import leading_examples  # depends on the internals of datasets

            return probe_table(leading_examples(dataset)).sample._replace(size=dataset.num_shards)
        with without_tokenizer_threads():
            if isinstance(dataset, IterableDataset):
                return probe_stream(dataset, is_reproducible=True, has_workers=partition.loader.num_workers > 0).sample
            return probe_table(dataset).sample
    except Exception as error:  # A site may have only the files of its own partition.
        logger.info("The dataset that was passed to shard_dataset cannot be compared with the others: %r", error)
        return None


class _RankData(NamedTuple):
    """A summary of one rank's training data, used to check that all ranks match."""

    spec: DataSpec  # without the list of files
    batch_size: int
    rank: int
    first_items: tuple[str, ...]


def _agree(source: Source | None, group: dist.ProcessGroup | None) -> Source | None:
    """Return ``source`` with its sampling order included in the fingerprint, or None if the ranks' data differs."""
    own = source and _RankData(_identity(source), source.batch_size, source.rank, source.first_items)
    ranks: list[Any] = all_gather(own, group)
    if source is None or None in ranks:
        return None
    if not all(_is_alike(one, ranks[0]) for one in ranks):
        return None
    if not source.first_items:
        return source
    if source.spec.order == "stream" and source.spec.epoch_size:  # an epoch ends with the longest stream of any rank
        epoch_size = max(one.spec.epoch_size or 0 for one in ranks)
        source = replace(source, spec=source.spec._replace(epoch_size=epoch_size))
    starts = [one.first_items for one in ranks]  # a stream of batches differs per rank, unless it is dispatched
    if source.order is not None and source.order.is_per_rank:
        starts = list({one.rank: one.first_items for one in ranks}.values())
        source = replace(source, order=replace(source.order, seed_offset=source.spec.seed - ranks[0].spec.seed))
    elif source.order is not None or source.num_ranks > 1:
        if len(set(starts)) > 1:
            return None
        starts = starts[:1]
    suffix = order = order_digest(starts)
    if source.generations is not None:
        order = str(digest_of(source.generations.prompts(seed=0, epoch=0)))
    return _with_suffix(source, suffix, order=order)


def _identity(source: Source) -> DataSpec:
    """Identify a dataset. The first examples of a stream do not matter if its shards are leased."""
    spec = source.spec
    if spec.shards is None:
        return spec
    return spec._replace(dataset=str(digest_of(spec.shards.keys, spec.shards.samples)), shards=None, sample=None)


def _is_alike(one: _RankData, other: _RankData) -> bool:
    is_same = one.spec.dataset == other.spec.dataset or is_same_dataset(one.spec, other.spec)
    return is_same and one.batch_size == other.batch_size


def _with_suffix(source: Source, suffix: str, **sample_fields: Any) -> Source:
    """Add a distinction to the fingerprints of a dataset, and to its sample."""
    spec = source.spec
    spec = spec._replace(
        dataset=f"{spec.dataset}-{suffix}",
        alias=spec.alias and f"{spec.alias}-{suffix}",
        shards=spec.shards and spec.shards._replace(family=f"{spec.shards.family}-{suffix}"),
        sample=spec.sample and spec.sample._replace(**sample_fields),
    )
    return replace(source, spec=spec)
