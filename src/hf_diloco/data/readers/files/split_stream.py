"""Splits a ``datasets.IterableDataset`` into files that can each be read alone, through the script's own pipeline.

The output of a file depends only on its rows and a seed, so an offset in it is an exact position. The public API of
``datasets`` cannot provide this: ``state_dict`` drops the contents of a shuffle buffer, ``shard`` cuts a mixture to its
shortest file, and neither names the files. This module therefore inspects the stages of the pipeline, and refuses any
that it does not know.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import copy
from functools import partial
from itertools import islice, pairwise
from typing import Any, NamedTuple

import datasets
import numpy as np
import xxhash
from datasets.features.features import require_decoding

from hf_diloco.data.readers.files.names import FileName, keys_of, name_of
from hf_diloco.data.readers.files.parquet import read_on_demand
from hf_diloco.data.readers.files.storage import is_reachable
from hf_diloco.data.readers.files.stream_stages import (
    CountedRows,
    GivenRows,
    GuardedDecoding,
    GuardedMap,
    RowMeter,
    Tally,
    decode_each,
    single_rows,
)
from hf_diloco.data.readers.read_errors import is_environment_error
from hf_diloco.data.sources.fingerprint import PrivateRandomness, content_of
from hf_diloco.protocol.data_records import MAX_COMPONENTS, FileOrder, buffer_per_file

_NUM_SAMPLES = 3
_MIN_ROWS = 8  # of a file
_MIN_PACKED_ROWS, _MIN_PACKED_BYTES = 100, 1 << 16  # a packing function drops a partial block at the end of each file
# Consecutive rows that are preprocessed together to compare scripts. Small groups reveal filters, large ones packing.
_GROUP_SIZES = (9, 1, 2, 3, 5, 15, 31, 63, 127)

_FILE_READERS = ("ExamplesIterable", "ArrowExamplesIterable")
_FILTER = "FilteredExamplesIterable"
_MAPS = ("MappedExamplesIterable", _FILTER)
_MIXTURES = ("CyclingMultiSourcesExamplesIterable", "RandomlyCyclingMultiSourcesExamplesIterable")
_SHUFFLE = "BufferShuffledExamplesIterable"
_SKIP = "SkipExamplesIterable"
_CONVERSIONS = ("FormattedExamplesIterable", "RebatchedArrowExamplesIterable", "SelectColumnsIterable")
_OPERATIONS = {"Take": "take", "Repeat": "repeat", "Step": "split_dataset_by_node", "_ShardStage": "shard_dataset"}


class NotSplittableError(Exception):
    """Raised when a stream cannot be read one file at a time. The message gives the reason."""


_KeyFunction = Callable[[Sequence[FileName]], list[str]]


class StreamFile(NamedTuple):
    """One file of a stream, and the stages that its rows pass through."""

    reader: Any  # the first stage, which holds the list of all files
    number: int  # in that list
    stages: tuple[Any, ...] = ()
    name: FileName = FileName("", "")
    seeds_by_depth: bool = False  # A shuffle is seeded by its place among all stages, instead of among the shuffles.

    @property
    def label(self) -> str:
        """The name that is shown to the user."""
        return self.name.label

    def is_reachable(self) -> bool:
        """Return False if the store refuses this file, in which case an error says nothing about its content."""
        return is_reachable(_own_reader(self))


class WeightedFiles(NamedTuple):
    """One source of a mixture, or the whole stream if it is not a mixture."""

    weight: float
    shards: dict[str, StreamFile]  # by key


class SplitStream:
    """A streaming dataset, divided into its sources and their files so that each file can be read separately.

    Args:
        dataset: The stream.
        digests: The digests of local files that another rank has computed.

    Attributes:
        digests: The digests of all files that have been hashed for their keys.
        components: The sources of a mixture, in the order of the script.
        ends_with_first: Whether an epoch of a mixture ends when its first component does, rather than its last.

    Raises:
        NotSplittableError: Reading the files separately would change which examples the stream yields.
    """

    def __init__(self, dataset: Any, digests: Mapping[FileName, str] | None = None) -> None:
        if type(dataset) is not datasets.IterableDataset:
            raise NotSplittableError(f"it is a {type(dataset).__name__} and not a datasets.IterableDataset")
        if dataset._distributed or dataset._starting_state_dict:
            raise NotSplittableError("it uses split_dataset_by_node or load_state_dict")
        self.ends_with_first = True
        self.digests = dict(digests or {})
        self._sources = [(weight, _named(shards)) for weight, shards in self._split(dataset._ex_iterable)]
        self.components = self._components(partial(keys_of, digests=self.digests), seeds_by_depth=False)
        if len(self.components) > MAX_COMPONENTS:
            raise NotSplittableError(f"it mixes more than {MAX_COMPONENTS} datasets")
        self._template = dataset.skip(0)  # a copy with the same features, format and credentials
        vars(self._template).update(_ex_iterable=_pipeline(self._any_file(), 0, Tally()), _shuffling=None)

    def with_keys(self, keys_for: _KeyFunction, *, seeds_by_depth: bool = False) -> SplitStream:
        """Return this stream with other keys for the files of each source."""
        stream = copy(self)
        stream.components = self._components(keys_for, seeds_by_depth=seeds_by_depth)
        return stream

    @property
    def keys(self) -> tuple[str, ...]:
        """The concatenated keys of the files of each source."""
        return tuple("".join(component.shards) for component in self.components)

    @property
    def names(self) -> list[FileName]:
        """The names of the files of all sources."""
        return [shard.name for _, shards in self._sources for shard in shards]

    @property
    def has_batched_map(self) -> bool:
        """Whether a function receives several rows at once, and so may pack or repeat them."""
        return any(_is_batched(shard) for component in self.components for shard in component.shards.values())

    def examples(self, shard: StreamFile, seed: int, tally: Tally) -> Iterator[Any]:
        """Yield the preprocessed examples of one file."""
        dataset = self._template.skip(0)

        def batches(pipeline: Any) -> Any:
            dataset._ex_iterable = pipeline
            return dataset.iter(batch_size=1)  # unlike __iter__, this does not divide it among DataLoader workers

        pipeline = _pipeline(shard, seed, tally)
        for batch in decode_each(pipeline, batches, tally) if _decodes(dataset) else batches(pipeline):
            yield {name: column[0] for name, column in batch.items()} if isinstance(batch, dict) else batch

    def samples(self) -> tuple[tuple[str, str], ...]:
        """Return a digest of the first raw rows of a few files, to tell apart files with the same name.

        Raises:
            NotSplittableError: The files are very short, or yield different rows each time.
        """
        samples, has_long_shard = [], False
        for source, component in enumerate(self.components):
            for key in sorted(component.shards)[:_NUM_SAMPLES]:
                shard = component.shards[key]
                count = _MIN_PACKED_ROWS if _is_batched(shard) else _MIN_ROWS
                if (rows := _first_rows(shard, count)) is None:
                    has_long_shard = True  # unknown; the reader reports or retries the error
                    continue
                if _first_rows(shard, _MIN_ROWS) not in (None, rows[:_MIN_ROWS]):
                    raise NotSplittableError("its shards do not yield the same rows each time they are read")
                has_long_shard |= len(rows) == count or sum(map(len, rows)) >= _MIN_PACKED_BYTES
                samples.append((f"{source}:{key}", xxhash.xxh64_hexdigest(b"".join(rows[:_MIN_ROWS]))))
        if not has_long_shard:
            raise NotSplittableError(f"its shards hold fewer than {count} rows each")
        return tuple(samples)

    def orders(self) -> tuple[FileOrder, ...]:
        """Describe how the examples of a few files come about, and of those that ``skip`` cuts."""
        orders, is_repeatable = [], True
        for source, component in enumerate(self.components):
            for place, (key, shard) in enumerate(sorted(component.shards.items())):
                num_skipped = sum(stage.n for stage in _stages_of(shard, _SKIP))
                if place >= _NUM_SAMPLES and not num_skipped:
                    continue
                # After the first failure, no more rows are fed to what may be a function with a memory.
                selection = _selection(shard) if is_repeatable else None
                is_repeatable = selection is not None
                buffer_sizes = tuple(int(stage.buffer_size) for stage in _stages_of(shard, _SHUFFLE))
                orders.append(FileOrder(source, key, buffer_sizes, int(num_skipped), selection))
        return tuple(orders)

    def _components(self, keys_for: _KeyFunction, *, seeds_by_depth: bool) -> list[WeightedFiles]:
        """Return the files of each source by their keys, in an order that does not depend on the script's."""
        components = []
        for weight, shards in self._sources:
            keys = keys_for([shard.name for shard in shards])
            in_order = sorted(zip(keys, shards, strict=True), key=lambda found: (found[1].label, found[0]))
            by_key = {key: shard._replace(seeds_by_depth=seeds_by_depth) for key, shard in in_order}
            components.append(WeightedFiles(weight, by_key))
        return components

    def _any_file(self) -> StreamFile:
        return next(iter(self.components[0].shards.values()))

    def _split(self, stage: Any) -> list[tuple[float, list[StreamFile]]]:
        """Return the weight and the files of each component of a pipeline."""
        kind = type(stage).__name__
        if kind in _FILE_READERS:
            return [(1.0, [StreamFile(stage, number) for number in range(stage.num_shards)])]
        if kind == "_ShardStage" and stage.is_by_files:
            shards = self._unmixed(stage.source)
            return [(1.0, [shards[number] for number in stage.parts])]
        if kind == "InterleavedShardsExamplesIterable":
            return self._split(stage.ex_iterable)
        if kind == "VerticallyConcatenatedMultiSourcesExamplesIterable":
            return [(1.0, [shard for part in stage.ex_iterables for shard in self._unmixed(part)])]
        if kind == _SKIP:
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

    def _unmixed(self, stage: Any) -> list[StreamFile]:
        (_, shards), *others = self._split(stage)
        if others:
            raise NotSplittableError("it skips, concatenates or interleaves the output of interleave_datasets")
        return shards


def _is_batched(shard: StreamFile) -> bool:
    return any(getattr(stage, "batched", False) for stage in shard.stages)


def _stages_of(shard: StreamFile, kind: str) -> list[Any]:
    return [stage for stage in shard.stages if type(stage).__name__ == kind]


def _through(stage: Any, shards: Sequence[StreamFile]) -> list[StreamFile]:
    return [StreamFile(shard.reader, shard.number, (*shard.stages, stage)) for shard in shards]


def _after_skip(shards: list[StreamFile], skip: Any) -> list[StreamFile]:
    """Apply ``skip(n)`` to the first files, so that exactly the rows of ``take(n)`` are held out."""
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


def _named(shards: Sequence[StreamFile]) -> list[StreamFile]:
    named = []
    for shard in shards:
        arguments = [values[0] for values in _own_lists(shard).values() if values]
        named.append(shard._replace(name=name_of(arguments)))
    return named


def _own_lists(shard: StreamFile) -> dict[str, list[Any]]:
    """Return a file's part of the arguments of its reader. ``datasets`` splits every argument that is a list."""
    lists = {name: value for name, value in shard.reader.kwargs.items() if isinstance(value, list)}
    return {name: values[shard.number : shard.number + 1] for name, values in lists.items()}


def _own_reader(shard: StreamFile) -> Any:
    """Return a copy of the first stage that reads only ``shard``."""
    reader = copy(shard.reader)
    reader.kwargs, reader._state_dict = {**reader.kwargs, **_own_lists(shard)}, None
    return reader


def _decodes(stage: Any) -> bool:
    """Return whether a stage or a dataset has a column that is decoded on access, such as an image."""
    return bool(stage.features and require_decoding(stage.features))


def _pipeline(shard: StreamFile, seed: int, tally: Tally, rows: list[Any] | None = None) -> Any:
    """Build a copy of the script's pipeline that reads only ``shard``, or only the given ``rows`` of it."""
    pipeline = _own_reader(shard)
    read_on_demand(pipeline)
    if rows is not None:
        pipeline = GivenRows(pipeline, tally, rows)
    counts_buffers = rows is not None
    for depth, original in enumerate(shard.stages):
        kind = type(original).__name__
        if kind in _MIXTURES:  # its weights apply to the rows at this place
            pipeline = CountedRows(pipeline, tally, tally.mixture)
            counts_buffers = True
            continue
        stage = copy(original)
        stage.ex_iterable, stage._state_dict = pipeline, None
        if kind == _SHUFFLE:
            stage.buffer_size = buffer_per_file(stage.buffer_size)
            # Mixing a source with others adds stages, which must not change the order within a half-read file.
            num_shuffles = sum(type(one).__name__ == _SHUFFLE for one in shard.stages[:depth])
            stage.generator = np.random.default_rng([seed, depth if shard.seeds_by_depth else num_shuffles])
            if counts_buffers:  # A source with many open files would otherwise get too few examples.
                stage = _with_meters(stage, tally, tally.shuffles)
        if kind in _MAPS and stage.iter_arrow:
            stage = _with_meters(stage, tally, tally.table_maps)
        elif kind in _MAPS and not inspect.iscoroutinefunction(stage.function):
            stage = GuardedMap(stage, tally)
        elif kind == "FormattedExamplesIterable" and _decodes(stage):
            stage = GuardedDecoding(stage, tally)
        pipeline = stage
    return pipeline


def _with_meters(stage: Any, tally: Tally, meters: list[tuple[RowMeter, RowMeter]]) -> CountedRows:
    """Count the input and output of a stage with a new pair of ``meters``."""
    before, after = RowMeter(), RowMeter()
    meters.append((before, after))
    stage.ex_iterable = CountedRows(stage.ex_iterable, tally, before)
    return CountedRows(stage, tally, after)


def _first_rows(shard: StreamFile, count: int) -> list[bytes] | None:
    """Return the content of the first rows of a file before any preprocessing, or None if they cannot be read."""
    try:
        with PrivateRandomness(0):
            return [content_of(row) for _, row in islice(_pipeline(shard._replace(stages=()), 0, Tally()), count)]
    except Exception:
        return None


def _selection(shard: StreamFile) -> str | None:
    """Return a digest of how filters and packing change the number of a file's first rows, or "" if they do not.

    The result is None if rows are bad, or if the same rows give another count the second time, as in a filter that
    remembers them to remove duplicates.
    """
    stages = [stage for stage in shard.stages if type(stage).__name__ != _SKIP]
    while stages and not (getattr(stages[-1], "batched", False) or type(stages[-1]).__name__ == _FILTER):
        stages.pop()
    if not stages:
        return ""
    shard = shard._replace(stages=tuple(stages))
    try:
        with PrivateRandomness(0):
            rows = single_rows(_pipeline(shard._replace(stages=()), 0, Tally()))
            groups = (list(islice(rows, size)) for size in _GROUP_SIZES)
            first = next(groups)
            changes = [_count_changes(shard, first)]
            if _count_changes(shard, first) != changes[0]:
                return None
            changes += [_count_changes(shard, group) for group in groups if group]
    except Exception:
        return None
    return xxhash.xxh64_hexdigest(repr(changes).encode()) if any(changes) else ""


def _count_changes(shard: StreamFile, rows: list[Any]) -> list[tuple[int, int]]:
    """Preprocess rows. Return each change in their number, after the number of shuffles that precede it."""
    tally = Tally()
    with PrivateRandomness(0):
        copies = [(key, copy(row)) for key, row in rows]  # a function may edit its input
        num_examples = sum(1 for _ in _pipeline(shard, 0, tally, copies))
    if tally.num_bad:
        raise ValueError(tally.error)
    counts = [len(rows), *(before.num_rows for before, _ in tally.shuffles), num_examples]
    return [(place, after - before) for place, (before, after) in enumerate(pairwise(counts)) if after != before]
