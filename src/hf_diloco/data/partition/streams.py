"""Shards a ``datasets.IterableDataset`` without changing which examples it yields.

An iterable dataset is a pipeline of stages. ``IterableDataset.shard``, DataLoader workers and ``set_epoch`` split or
reorder its input files, which changes the output of position-dependent stages. For example, with two shards
``skip(200)`` skips 100 examples in each, so held-out examples leak into training. There is no public API to prevent
this, so this module inserts a sharding stage after the last position-dependent stage. To be safe, unknown stages are
treated as position-dependent.
"""

import logging
from collections.abc import Callable, Iterator
from copy import copy, deepcopy
from itertools import compress, islice
from typing import Any

import datasets
import numpy as np
from datasets.iterable_dataset import _BaseExamplesIterable

from hf_diloco.data.partition.assignment import shard_at, shard_mask, shard_positions
from hf_diloco.errors import ConfigError

logger = logging.getLogger(__name__)

_NUM_LEADING_EXAMPLES = 4
_FILE_READERS = {"ExamplesIterable", "ArrowExamplesIterable"}
_PER_EXAMPLE_STAGES = {
    "BufferShuffledExamplesIterable",
    "FormattedExamplesIterable",
    "RebatchedArrowExamplesIterable",
    "SelectColumnsIterable",
    "TypedExamplesIterable",
}


def shard_stream(
    dataset: datasets.IterableDataset, num_shards: int, shard: int, *, by_files: bool
) -> datasets.IterableDataset:
    """Return one shard of a stream. See :func:`hf_diloco.shard_dataset` for the arguments."""
    pipeline = dataset._ex_iterable
    if not _is_split_by_files(pipeline):
        if by_files:
            raise ConfigError(
                "by_files=True would change the examples of this stream, because it uses skip, take, interleave, "
                "concatenate, or a batched or indexed map. Call shard_dataset before that step, or remove by_files."
            )
        logger.info(
            "This stream uses skip, take, interleave, concatenate, or a batched or indexed map, so each learner reads "
            "it in one DataLoader worker. For faster loading, apply expensive map calls after shard_dataset."
        )
        if shuffling := getattr(dataset, "_shuffling", None):  # older datasets shuffles files when iteration starts
            pipeline = pipeline.shuffle_data_sources(deepcopy(shuffling.generator))
    elif by_files and pipeline.num_shards < num_shards:
        raise ConfigError(
            f"by_files=True needs at least num_shards={num_shards} files, but the stream has {pipeline.num_shards}. "
            "Remove by_files, or split the data into more files."
        )

    def with_shard_stage(stage: Any) -> Any:
        if _is_per_example(stage):
            stage = copy(stage)
            stage.ex_iterable = with_shard_stage(stage.ex_iterable)
            return stage
        if by_files:
            return _ShardStage(stage, shard_positions(0, stage.num_shards, num_shards, shard).tolist(), 1, 0)
        num_parts = stage.num_shards if _is_split_by_files(stage) else 1
        return _ShardStage(stage, list(range(num_parts)), num_shards, shard)

    result = dataset.skip(0)  # a copy with the same features, format and credentials
    result._ex_iterable = with_shard_stage(pipeline)
    return result.shard(1, 0)  # initializes state_dict() for the new pipeline


def leading_examples(dataset: datasets.IterableDataset) -> list[Any]:
    """Return the first examples of a stream's first and last file, as :func:`shard_stream` numbers them."""
    stage = shard_stream(dataset, 1, 0, by_files=False)._ex_iterable
    while not isinstance(stage, _ShardStage):
        stage = stage.ex_iterable
    parts = sorted({stage.parts[0], stage.parts[-1]})
    return [example for part in parts for _, example in islice(stage._with_parts([part]), _NUM_LEADING_EXAMPLES)]


def _is_per_example(stage: Any) -> bool:
    """Return whether a pipeline stage handles examples independently, so that its input can be sharded."""
    name = type(stage).__name__
    if name in ("MappedExamplesIterable", "FilteredExamplesIterable"):
        return not stage.batched and not stage.with_indices
    if name == "InterleavedShardsExamplesIterable":
        return _is_split_by_files(stage.ex_iterable)
    return name in _PER_EXAMPLE_STAGES and not getattr(stage, "drop_last_batch", False)


def _is_split_by_files(stage: Any) -> bool:
    """Return whether reading each file separately yields the same examples as reading the whole pipeline."""
    while _is_per_example(stage):
        stage = stage.ex_iterable
    return type(stage).__name__ in _FILE_READERS


class _ShardStage(_BaseExamplesIterable):  # type: ignore[misc]
    """A pipeline stage that keeps only the examples of one shard.

    The source is divided into parts, one per file, or a single part if it is position-dependent. Shuffling and
    splitting across ranks or workers only affect the list of parts, so each example has the same position on all
    learners. The source is not stored as ``ex_iterable``, because ``datasets`` would traverse that attribute.
    """

    def __init__(self, source: Any, parts: list[int], num_learner_shards: int, shard: int) -> None:
        super().__init__()
        self.source = source
        self.parts = parts
        self._num_learner_shards = num_learner_shards
        self._shard = shard
        self._sleep_on_threads_shutdown = getattr(source, "sleep_on_threads_shutdown", False)

    @property
    def is_by_files(self) -> bool:
        return self._num_learner_shards == 1

    @property
    def is_typed(self) -> bool:
        return bool(self.source.is_typed)

    @property
    def features(self) -> datasets.Features | None:
        return self.source.features

    @property
    def num_shards(self) -> int:
        return len(self.parts)

    @property
    def iter_arrow(self) -> Callable[[], Iterator[Any]] | None:
        return self._iter_arrow if self.source.iter_arrow else None

    def shuffle_data_sources(self, generator: np.random.Generator) -> _ShardStage:
        return self._with_parts(deepcopy(generator).permutation(self.parts).tolist())

    def shard_data_sources(self, num_shards: int, index: int, contiguous: bool = True) -> _ShardStage:
        indices = self.split_shard_indices_by_worker(num_shards, index, contiguous=contiguous)
        return self._with_parts([self.parts[one] for one in indices])

    def reshard_data_sources(self) -> _ShardStage:
        return self._with_parts(self.parts)

    def _with_parts(self, parts: list[int]) -> _ShardStage:
        return _ShardStage(self.source, parts, self._num_learner_shards, self._shard)

    def _init_state_dict(self) -> dict[str, int]:
        self._state_dict = {"num_parts_read": 0, "num_examples_yielded": 0}
        return self._state_dict

    def __iter__(self) -> Iterator[Any]:
        for part, mask, state in self._remaining_parts():
            for keyed_example in islice(compress(part, mask), state["num_examples_yielded"], None):
                state["num_examples_yielded"] += 1
                yield keyed_example

    def _iter_arrow(self) -> Iterator[Any]:
        for part, mask, state in self._remaining_parts():
            num_to_skip = state["num_examples_yielded"]
            for key, table in part.iter_arrow():
                rows = list(compress(range(len(table)), mask))
                rows, num_to_skip = rows[num_to_skip:], max(num_to_skip - len(rows), 0)
                if rows:
                    state["num_examples_yielded"] += len(rows)
                    yield key, table if len(rows) == len(table) else table.take(rows)

    def _remaining_parts(self) -> Iterator[tuple[Any, Iterator[bool], dict[str, int]]]:
        """Yield ``(part, mask, state)`` for each unread part, where ``mask`` selects the examples of this shard."""
        state = self._state_dict or copy(self)._init_state_dict()
        for index in self.parts[state["num_parts_read"] :]:
            part = self.source
            if _is_split_by_files(part):
                part = part.shard_data_sources(part.num_shards, index)
            part._init_state_dict()
            # Without this offset the same shards would get the remainder of every file.
            shard = (self._shard + shard_at(index, self._num_learner_shards)) % self._num_learner_shards
            yield part, shard_mask(self._num_learner_shards, shard), state
            state["num_parts_read"] += 1
            state["num_examples_yielded"] = 0
