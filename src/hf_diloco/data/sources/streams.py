"""Describes a stream of examples: its fingerprint, its files, and any repetition of its examples.

A ``split_dataset_by_node`` is kept if its rank or world size is not the learner's, or if ``skip`` or ``take`` follows.
"""

import copy
from collections.abc import Sized
from dataclasses import replace
from itertools import islice, takewhile
from typing import Any

import datasets
import torch

from hf_diloco.data.readers.files.names import KEY_VERSION, source_name
from hf_diloco.data.readers.files.parquet import with_reads_on_demand
from hf_diloco.data.readers.files.split_stream import NotSplittableError, SplitStream
from hf_diloco.data.readers.read_errors import is_environment_error, wait_to_retry
from hf_diloco.data.sources.dataset_state import DatasetState
from hf_diloco.data.sources.fingerprint import Fingerprints, PrivateRandomness, content_of, digest_of
from hf_diloco.data.sources.probe import StreamProbe, probe_stream
from hf_diloco.data.sources.source import FileSurvey, Source
from hf_diloco.protocol.data_records import FileList

_FAMILY = "shards"  # streams are told apart by their files, so that their tokenization may change
_MAX_REPEATS = 256


def described(source: Source, survey: FileSurvey | None = None) -> Source:
    """Complete the ``Source`` of a stream, whose ``spec`` so far gives only the batch sizes.

    Args:
        source: The incomplete description.
        survey: What rank 0 has read from its files, if this is another rank.

    Raises:
        NotDistributableError: The stream does not yield the same examples each time it is read.
        ConfigError: The stream is empty.
    """
    dataset = source.dataset
    size = len(dataset) if isinstance(dataset, Sized) else None
    source = replace(source, spec=source.spec._replace(epoch_size=size, seed=torch.initial_seed() % 2**48))
    try:
        source = _with_files(source, survey)
    except NotSplittableError as error:
        source = replace(source, why_unsplit=str(error))
    if source.survey:
        probe = source.survey.probe
    else:
        probe = probe_stream(dataset, has_workers=source.loader.num_workers > 0, collator=source.loader.collate_fn)
    spec = source.spec._replace(dataset=probe.fingerprints.current, alias=probe.fingerprints.alias, sample=probe.sample)
    source = replace(source, spec=spec, passes=probe.passes, generators=probe.generators)
    return _with_repetition(source) if probe.starts_with_copies and _may_repeat(source) else source


def without_rank_split(dataset: Any, rank: int, num_ranks: int) -> Any:
    """Undo a ``split_dataset_by_node`` among the ranks of this learner, because leases divide the data among them too.

    Any other split selects the learner's data, and is kept. So is one before ``skip`` or ``take``, which then count the
    examples of each rank.
    """
    split = dataset._distributed if isinstance(dataset, datasets.IterableDataset) else None
    if split is None or (split.rank, split.world_size) != (rank, num_ranks) or _counts_per_rank(dataset._ex_iterable):
        return dataset
    whole = object.__new__(type(dataset))  # copy.copy may share the attributes of such a dataset
    vars(whole).update(vars(dataset), _distributed=None)
    return whole


def _counts_per_rank(stage: Any) -> bool:
    inputs = [stage.ex_iterable] if hasattr(stage, "ex_iterable") else getattr(stage, "ex_iterables", ())
    return not getattr(stage, "split_when_sharding", True) or any(map(_counts_per_rank, inputs))


def _probe_files(dataset: Any) -> StreamProbe:
    """Fingerprint the first examples of a stream, by which a run that reads it sequentially knows it."""
    num_retries = 0
    while True:
        try:
            return probe_stream(with_reads_on_demand(dataset), is_reproducible=True)
        except Exception as error:
            if not is_environment_error(error):
                return StreamProbe(Fingerprints(_FAMILY, ""))  # a file is corrupt, which its reader reports
            wait_to_retry(error, "the start of the training stream", num_retries)
            num_retries += 1


def _may_repeat(source: Source) -> bool:
    """Return whether equal examples may be deliberate copies. Without a batched map, they are duplicates in a file."""
    return source.split is None or source.split.has_batched_map


def _with_files(source: Source, survey: FileSurvey | None) -> Source:
    split = SplitStream(source.dataset, survey.digests if survey else None)
    num_readers = source.num_ranks * max(source.loader.num_workers, 1)
    if sum(len(component.shards) for component in split.components) == 1:
        raise NotSplittableError("it has a single shard")
    listing = digest_of(sorted(split.names))
    if survey is None or survey.listing != listing:
        survey = FileSurvey(listing, split.digests, split.samples(), split.orders(), _probe_files(source.dataset))
    keys = split.keys
    num_batches = 2 + (source.loader.prefetch_factor or 0)  # one is trained on, and one is read ahead
    shards = FileList(
        f"{_FAMILY}-{len(keys)}",
        keys,
        survey.samples,
        num_readers,
        version=KEY_VERSION,
        names=tuple(source_name([one.label for one in part.shards.values()]) for part in split.components),
        weights=tuple(part.weight for part in split.components),
        num_prefetched=num_batches * source.batch_size // source.num_ranks,
        orders=survey.orders,
    )
    return replace(source, split=split, survey=survey, spec=source.spec._replace(shards=shards))


def _with_repetition(source: Source) -> Source:
    """Keep the copies of an example together, if the stream repeats each example and each batch as GRPO does."""
    state = DatasetState(source.dataset)
    with PrivateRandomness(0):
        contents = map(content_of, copy.copy(source.dataset))
        batches = iter(lambda: list(islice(contents, source.batch_size)), [])
        first = next(batches)
        num_repeats = 1 + sum(1 for _ in takewhile(first.__eq__, islice(batches, _MAX_REPEATS)))
    state.restore()
    group_size = len(list(takewhile(first[0].__eq__, first)))
    if num_repeats > _MAX_REPEATS or any(item != first[index - index % group_size] for index, item in enumerate(first)):
        return source
    if group_size * num_repeats == 1 or len(first) % group_size:
        return source
    source = source.with_repetition(num_repeats, num_copies=group_size * num_repeats)
    spec = source.spec._replace(shards=None)
    return replace(source, spec=spec, split=None, why_unsplit="the copies of each example must stay together")
