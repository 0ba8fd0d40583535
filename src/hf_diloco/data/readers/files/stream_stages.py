"""Stages that are inserted into the pipeline of a ``datasets.IterableDataset`` while it reads a single shard."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from datasets.iterable_dataset import _BaseExamplesIterable

from hf_diloco.data.readers.read_errors import describe_error, is_environment_error

_MAX_CONSECUTIVE_ERRORS = 32  # more than this suggests a bad file or a bad script, rather than bad rows


@dataclass
class Tally:
    """What the stages of one pipeline have observed so far."""

    num_rows: int = 0  # that have entered the mixture
    errors: list[str] = field(default_factory=list)  # one for each row that was left out


class _Stage(_BaseExamplesIterable):  # type: ignore[misc]
    def __init__(self, ex_iterable: Any, tally: Tally) -> None:
        super().__init__()
        self.ex_iterable = ex_iterable
        self._tally = tally

    @property
    def is_typed(self) -> bool:
        return bool(self.ex_iterable.is_typed)

    @property
    def features(self) -> Any:
        return self.ex_iterable.features

    @property
    def num_shards(self) -> int:
        return 1

    def _init_state_dict(self) -> Any:
        self._state_dict = self.ex_iterable._init_state_dict()
        return self._state_dict


class CountedRows(_Stage):
    """Takes the place of ``interleave_datasets``, and counts the rows to which the weights of the mixture apply."""

    @property
    def iter_arrow(self) -> Callable[[], Iterator[Any]] | None:
        """The method that yields Arrow tables, if the input has one."""
        return self._iter_arrow if self.ex_iterable.iter_arrow else None

    def __iter__(self) -> Iterator[Any]:
        for row in self.ex_iterable:
            self._tally.num_rows += 1
            yield row

    def _iter_arrow(self) -> Iterator[Any]:
        for key, table in self.ex_iterable.iter_arrow():
            self._tally.num_rows += len(table)
            yield key, table


class GuardedMap(_Stage):
    """Runs a ``map`` or ``filter`` stage, and leaves out the rows on which its function raises."""

    def __iter__(self) -> Iterator[Any]:
        stage = copy(self.ex_iterable)
        rows = iter(stage.ex_iterable)
        stage._state_dict = None
        size = max(stage.batch_size or 0, 0) or None if stage.batched else 1
        self._num_consecutive = 0
        while batch := list(islice(rows, size)):
            outputs = self._try(stage, batch)
            if outputs is None and len(batch) > 1:
                outputs = _apply(stage, [row for row in batch if self._try(stage, [row]) is not None])
            yield from outputs or ()

    def _try(self, stage: Any, rows: list[Any]) -> list[Any] | None:
        try:
            outputs = _apply(stage, rows)
        except Exception as error:
            self._num_consecutive += 1
            if is_environment_error(error) or self._num_consecutive > _MAX_CONSECUTIVE_ERRORS:
                raise
            if len(rows) == 1:
                self._tally.errors.append(describe_error(error))
            return None
        self._num_consecutive = 0
        return outputs


def _apply(stage: Any, rows: list[Any]) -> list[Any]:
    stage.ex_iterable = rows
    return list(stage)
