"""Describes a stream of examples: its fingerprint, its shards, and any repetition of its examples."""

from __future__ import annotations

import copy
from collections.abc import Sized
from dataclasses import replace
from itertools import islice, takewhile

import torch

from hf_diloco.core.data_records import ShardList
from hf_diloco.data.readers.files.split_stream import NotSplittableError, SplitStream
from hf_diloco.data.readers.read_errors import is_environment_error, wait_to_retry
from hf_diloco.data.sources.fingerprint import Fingerprints, content_of, seeded, stream_fingerprints
from hf_diloco.data.sources.samplers import NotDistributableError
from hf_diloco.data.sources.source import Source

_FAMILY = "shards"  # streams are told apart by their shards, so that their preprocessing may change
_MAX_REPEATS = 256


def described(source: Source) -> Source:
    """Complete the ``Source`` of a stream, whose ``spec`` so far gives only the batch sizes.

    Raises:
        NotDistributableError: The stream does not yield the same examples each time it is read.
        ConfigError: The stream is empty.
    """
    dataset = source.dataset
    size = len(dataset) if isinstance(dataset, Sized) else None
    source = replace(source, spec=source.spec._replace(epoch_size=size, seed=torch.initial_seed() % 2**48))
    try:
        source = _with_shards(source)
    except NotSplittableError as error:
        source = replace(source, why_unsplit=str(error))
    if (fingerprints := _fingerprints(source)) is None:
        raise NotDistributableError("the stream does not yield the same examples each time it is read")
    source = replace(source, spec=source.spec._replace(dataset=fingerprints.current, alias=fingerprints.alias))
    return _with_repetition(source) if fingerprints.starts_with_copies and _may_repeat(source) else source


def _fingerprints(source: Source) -> Fingerprints | None:
    """Fingerprint the first examples of a stream, by which a run that reads it sequentially knows it."""
    if source.split is None:
        return stream_fingerprints(source.dataset)
    num_retries = 0
    while True:
        try:
            return stream_fingerprints(source.dataset, is_reproducible=True)
        except Exception as error:
            if not is_environment_error(error):
                return Fingerprints(_FAMILY, "")  # a file is corrupt, which the reader of that shard reports
            wait_to_retry(error, "the start of the training stream", num_retries)
            num_retries += 1


def _may_repeat(source: Source) -> bool:
    """Return whether equal examples may be deliberate copies. Without a batched map, they are duplicates in a file."""
    return source.split is None or source.split.has_batched_map


def _with_shards(source: Source) -> Source:
    split = SplitStream(source.dataset)
    num_readers = source.num_ranks * max(source.loader.num_workers, 1)
    if sum(len(component.shards) for component in split.components) == 1:  # otherwise, the syncer decides
        raise NotSplittableError("it has a single shard")
    keys = tuple("".join(component.shards) for component in split.components)
    shards = ShardList(f"{_FAMILY}-{len(keys)}", keys, split.samples(), num_readers)
    return replace(source, split=split, spec=source.spec._replace(shards=shards))


def _with_repetition(source: Source) -> Source:
    """Keep the copies of an example together, if the stream repeats each example and each batch as GRPO does."""
    with seeded(0):
        contents = map(content_of, copy.copy(source.dataset))
        batches = iter(lambda: list(islice(contents, source.batch_size)), [])
        first = next(batches)
        num_repeats = 1 + sum(1 for _ in takewhile(first.__eq__, islice(batches, _MAX_REPEATS)))
    group_size = len(list(takewhile(first[0].__eq__, first)))
    if num_repeats > _MAX_REPEATS or any(item != first[index - index % group_size] for index, item in enumerate(first)):
        return source
    if group_size * num_repeats == 1 or len(first) % group_size:
        return source
    source = source.with_repetition(num_repeats, num_copies=group_size * num_repeats)
    spec = source.spec._replace(shards=None)
    return replace(source, spec=spec, split=None, why_unsplit="the copies of each example must stay together")
