"""Splits a ``datasets.IterableDataset`` into shards that can each be read alone, through the script's own pipeline.

The output of a shard depends only on its file and a seed, so an offset in it is an exact position. The public API of
``datasets`` cannot provide this: ``state_dict`` drops the contents of a shuffle buffer, ``shard`` cuts a mixture to its
shortest file, and neither names the files. This module therefore inspects the stages of the pipeline, and refuses any
that it does not know.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Sequence
from copy import copy
from itertools import islice
from typing import Any, NamedTuple

import datasets
import numpy as np
import xxhash

from hf_diloco.core.data_records import MAX_COMPONENTS
from hf_diloco.data.readers.files.names import keys_of, name_of
from hf_diloco.data.readers.files.stream_stages import CountedRows, GuardedMap, Tally
from hf_diloco.data.readers.read_errors import is_environment_error
from hf_diloco.data.sources.fingerprint import content_of, seeded

MAX_OPEN_SHARDS = 8  # that a reader mixes; they share the size of the script's shuffle buffer
_NUM_SAMPLES = 3
_MIN_ROWS = 8  # of a shard
_MIN_PACKED_ROWS, _MIN_PACKED_BYTES = 100, 1 << 16  # a packing function drops a partial block at the end of each shard

_FILE_READERS = ("ExamplesIterable", "ArrowExamplesIterable")
_MAPS = ("MappedExamplesIterable", "FilteredExamplesIterable")
_MIXTURES = ("CyclingMultiSourcesExamplesIterable", "RandomlyCyclingMultiSourcesExamplesIterable")
_SHUFFLE = "BufferShuffledExamplesIterable"
_CONVERSIONS = ("FormattedExamplesIterable", "RebatchedArrowExamplesIterable", "SelectColumnsIterable")
_OPERATIONS = {"Take": "take", "Repeat": "repeat", "Step": "split_dataset_by_node", "_ShardStage": "shard_dataset"}


class NotSplittableError(Exception):
    """Raised when a stream cannot be read one shard at a time. The message gives the reason."""


class Shard(NamedTuple):
    """One file of a stream, and the stages that its rows pass through."""

    reader: Any  # the first stage, which holds the list of all files
    number: int  # in that list
    stages: tuple[Any, ...] = ()
    label: str = ""


class WeightedShards(NamedTuple):
    """One source of a mixture, or the whole stream if it is not a mixture."""

    weight: float
    shards: dict[str, Shard]  # by key


class SplitStream:
    """A stream as weighted components that consist of shards.

    Attributes:
        components: The sources of a mixture, in the order of the script.
        ends_with_first: Whether an epoch of a mixture ends when its first component does, rather than its last.

    Raises:
        NotSplittableError: Reading the shards separately would change which examples the stream yields.
    """

    def __init__(self, dataset: Any) -> None:
        if type(dataset) is not datasets.IterableDataset:
            raise NotSplittableError(f"it is a {type(dataset).__name__} and not a datasets.IterableDataset")
        if dataset._distributed or dataset._starting_state_dict:
            raise NotSplittableError("it uses split_dataset_by_node or load_state_dict")
        self.ends_with_first = True
        self.components = [_component(weight, shards) for weight, shards in self._split(dataset._ex_iterable)]
        if len(self.components) > MAX_COMPONENTS:
            raise NotSplittableError(f"it mixes more than {MAX_COMPONENTS} datasets")
        self._template = dataset.skip(0)  # a copy with the same features, format and credentials
        vars(self._template).update(_ex_iterable=_pipeline(self._any_shard(), 0, Tally()), _shuffling=None)

    @property
    def has_batched_map(self) -> bool:
        """Whether a function receives several rows at once, and so may pack or repeat them."""
        return any(_is_batched(shard) for component in self.components for shard in component.shards.values())

    def examples(self, shard: Shard, seed: int, tally: Tally) -> Iterator[Any]:
        """Yield the preprocessed examples of one shard."""
        dataset = self._template.skip(0)
        dataset._ex_iterable = _pipeline(shard, seed, tally)
        # Unlike __iter__, iter() does not divide the shard among DataLoader workers.
        for batch in dataset.iter(batch_size=1):
            yield {name: column[0] for name, column in batch.items()} if isinstance(batch, dict) else batch

    def samples(self) -> tuple[tuple[str, str], ...]:
        """Return ``(key, digest)`` for the first raw rows of a few shards, to tell apart files with the same name.

        Raises:
            NotSplittableError: The shards are very short, or yield different rows each time.
        """
        samples, has_long_shard = [], False
        for component in self.components:
            for key in sorted(component.shards)[:_NUM_SAMPLES]:
                shard = component.shards[key]
                count = _MIN_PACKED_ROWS if _is_batched(shard) else _MIN_ROWS
                if (rows := _first_rows(shard, count)) is None:
                    has_long_shard = True  # unknown; the reader reports or retries the error
                    continue
                if _first_rows(shard, _MIN_ROWS) not in (None, rows[:_MIN_ROWS]):
                    raise NotSplittableError("its shards do not yield the same rows each time they are read")
                has_long_shard |= len(rows) == count or sum(map(len, rows)) >= _MIN_PACKED_BYTES
                samples.append((key, xxhash.xxh64_hexdigest(b"".join(rows[:_MIN_ROWS]))))
        if not has_long_shard:
            raise NotSplittableError(f"its shards hold fewer than {count} rows each")
        return tuple(samples)

    def _any_shard(self) -> Shard:
        return next(iter(self.components[0].shards.values()))

    def _split(self, stage: Any) -> list[tuple[float, list[Shard]]]:
        """Return the weight and the shards of each component of a pipeline."""
        kind = type(stage).__name__
        if kind in _FILE_READERS:
            return [(1.0, [Shard(stage, number) for number in range(stage.num_shards)])]
        if kind == "_ShardStage" and stage.is_by_files:
            shards = self._unmixed(stage.source)
            return [(1.0, [shards[number] for number in stage.parts])]
        if kind == "InterleavedShardsExamplesIterable":
            return self._split(stage.ex_iterable)
        if kind == "VerticallyConcatenatedMultiSourcesExamplesIterable":
            return [(1.0, [shard for part in stage.ex_iterables for shard in self._unmixed(part)])]
        if kind == "SkipExamplesIterable":
            return [(1.0, _after_skip(self._unmixed(stage.ex_iterable), stage))]
        if kind in _MIXTURES:
            if stage.stopping_strategy not in ("first_exhausted", "all_exhausted"):
                raise NotSplittableError(f"it uses stopping_strategy={stage.stopping_strategy!r}")
            self.ends_with_first = stage.stopping_strategy == "first_exhausted"
            weights = getattr(stage, "probabilities", None)
            weights = [1.0] * len(stage.ex_iterables) if weights is None else weights
            parts = zip(weights, stage.ex_iterables, strict=True)
            return [(float(weight), _through(stage, self._unmixed(part))) for weight, part in parts if weight]
        if kind not in (*_MAPS, *_CONVERSIONS, _SHUFFLE, "TypedExamplesIterable"):
            operation = _OPERATIONS.get(kind.removesuffix("ExamplesIterable"), kind)
            raise NotSplittableError(f"it uses {operation}")
        for option in ("with_indices", "drop_last_batch"):
            if getattr(stage, option, False):
                raise NotSplittableError(f"it uses {option}=True")
        return [(weight, _through(stage, shards)) for weight, shards in self._split(stage.ex_iterable)]

    def _unmixed(self, stage: Any) -> list[Shard]:
        (_, shards), *others = self._split(stage)
        if others:
            raise NotSplittableError("it skips, concatenates or interleaves the output of interleave_datasets")
        return shards


def _is_batched(shard: Shard) -> bool:
    return any(getattr(stage, "batched", False) for stage in shard.stages)


def _through(stage: Any, shards: Sequence[Shard]) -> list[Shard]:
    return [Shard(shard.reader, shard.number, (*shard.stages, stage)) for shard in shards]


def _after_skip(shards: list[Shard], skip: Any) -> list[Shard]:
    """Apply ``skip(n)`` to the first shards, so that exactly the rows of ``take(n)`` are held out."""
    for stage in {stage for shard in shards for stage in shard.stages}:
        if type(stage).__name__ == _SHUFFLE or getattr(stage, "batched", False):
            raise NotSplittableError("it uses skip after shuffle or a batched map")
    skip = copy(skip)
    for number, shard in enumerate(shards):
        try:
            length = sum(1 for _ in islice(_pipeline(shard, 0, Tally()), skip.n + 1))
        except Exception as error:
            if is_environment_error(error):  # must not change how this learner reads the stream
                raise
            raise NotSplittableError(f"the rows that it skips cannot be read ({error})") from error
        if length > skip.n:
            return _through(skip, [shard]) + shards[number + 1 :]
        skip.n -= length
    raise NotSplittableError("it skips all of its rows")


def _component(weight: float, shards: Sequence[Shard]) -> WeightedShards:
    names = [name_of([values[0] for values in _own_lists(shard).values() if values]) for shard in shards]
    labeled = (shard._replace(label=name.label) for shard, name in zip(shards, names, strict=True))
    by_path = sorted(zip(keys_of(names), labeled, strict=True), key=lambda item: (item[1].label, item[0]))
    return WeightedShards(weight, dict(by_path))


def _own_lists(shard: Shard) -> dict[str, list[Any]]:
    """Return a shard's part of the arguments of its reader. ``datasets`` shards every argument that is a list."""
    lists = {name: value for name, value in shard.reader.kwargs.items() if isinstance(value, list)}
    return {name: values[shard.number : shard.number + 1] for name, values in lists.items()}


def _pipeline(shard: Shard, seed: int, tally: Tally) -> Any:
    """Build a copy of the script's pipeline that reads only ``shard``."""
    pipeline = copy(shard.reader)
    pipeline.kwargs, pipeline._state_dict = {**pipeline.kwargs, **_own_lists(shard)}, None
    for depth, original in enumerate(shard.stages):
        kind = type(original).__name__
        if kind in _MIXTURES:
            pipeline = CountedRows(pipeline, tally)
            continue
        stage = copy(original)
        stage.ex_iterable, stage._state_dict = pipeline, None
        if kind == _SHUFFLE:
            stage.buffer_size = max(stage.buffer_size // MAX_OPEN_SHARDS, 1)
            stage.generator = np.random.default_rng([seed, depth])
        is_guarded = kind in _MAPS and not stage.iter_arrow and not inspect.iscoroutinefunction(stage.function)
        pipeline = GuardedMap(stage, tally) if is_guarded else stage
    return pipeline


def _first_rows(shard: Shard, count: int) -> list[bytes] | None:
    """Return the content of the first rows of a file before any preprocessing, or None if they cannot be read."""
    try:
        with seeded(0):
            return [content_of(row) for _, row in islice(_pipeline(shard._replace(stages=()), 0, Tally()), count)]
    except Exception:
        return None
