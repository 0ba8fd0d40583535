"""Stages that are inserted into the pipeline of a ``datasets.IterableDataset`` while it reads a single file.

If a batched function raises an exception, hf-diloco calls it with each row alone to find the bad ones. If many
consecutive rows fail, or the error cannot be traced to a row, as in an `async` function, the rest of the file counts as
unreadable.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any

from datasets.iterable_dataset import _BaseExamplesIterable

from hf_diloco.data.readers.read_errors import Cause, cause_of, describe_error
from hf_diloco.protocol.data_records import RowCount

_MAX_CONSECUTIVE_ERRORS = 32  # more than this suggests a bad file or a bad script, rather than bad rows


@dataclass
class RowMeter:
    """Counts the rows that have passed one place in a pipeline."""

    num_rows: int = 0


@dataclass
class Tally:
    """What the stages of one pipeline have observed so far."""

    mixture: RowMeter = field(default_factory=RowMeter)
    shuffles: list[tuple[RowMeter, RowMeter]] = field(default_factory=list)  # the input and output of later ones
    table_maps: list[tuple[RowMeter, RowMeter]] = field(default_factory=list)  # likewise, of those without a guard
    num_removed_under_guard: int = 0
    # The rest is since the last count.
    tried: Counter[object] = field(default_factory=Counter)  # the rows that each guarded stage has received
    num_bad: int = 0
    error: str = ""  # of the first bad row

    @property
    def num_mixed_rows(self) -> float:
        """The rows that have entered the mixture, without those that still wait in a shuffle buffer."""
        shares = (after.num_rows / max(before.num_rows, 1) for before, after in self.shuffles)
        return self.mixture.num_rows * math.prod(shares)

    @property
    def num_removed(self) -> int:
        """How many more rows the filters and maps have received than they have returned."""
        num_removed_from_tables = sum(before.num_rows - after.num_rows for before, after in self.table_maps)
        return self.num_removed_under_guard + num_removed_from_tables

    @property
    def num_tried(self) -> int:
        """The rows of the file that were preprocessed. Later stages receive the same rows, filtered or packed."""
        return next(iter(self.tried.values()), 0)

    def take_count(self, position: int, file: str) -> RowCount | None:
        """Return the good and bad rows since the last call, or None if there were none."""
        count = RowCount(position, self.num_tried, self.num_bad, file if self.num_bad else "", self.error)
        self.tried = Counter(dict.fromkeys(self.tried, 0))  # keeps the order of the stages
        self.num_bad, self.error = 0, ""
        return count if count.num_rows or count.num_bad else None


class RowGuard:
    """Applies one stage to rows, and leaves out those on which it raises.

    Args:
        apply: Returns the outputs of the stage for a list of rows.
        tally: Counts the rows.
    """

    def __init__(self, apply: Callable[[list[Any]], list[Any]], tally: Tally) -> None:
        self._apply = apply
        self._tally = tally
        self._key = object()  # a reference cycle through the tally would keep the file open
        self._num_consecutive = 0

    def __call__(self, rows: list[Any]) -> list[Any]:
        """Return the outputs of the stage for the good rows."""
        self._tally.tried[self._key] += len(rows)
        outputs = self._try(rows)
        if outputs is None and len(rows) > 1:
            outputs = self._apply([row for row in rows if self._try([row]) is not None])
        self._tally.num_removed_under_guard += len(rows) - len(outputs or ())
        return outputs or []

    def _try(self, rows: list[Any]) -> list[Any] | None:
        try:
            outputs = self._apply(rows)
        except Exception as error:
            self._num_consecutive += 1
            # A row may name a file that does not exist. If a whole volume is missing, the errors are consecutive.
            if cause_of(error) not in (Cause.DATA, Cause.MISSING) or self._num_consecutive > _MAX_CONSECUTIVE_ERRORS:
                raise
            if len(rows) == 1:
                self._tally.num_bad += 1
                self._tally.error = self._tally.error or describe_error(error)
            return None
        self._num_consecutive = 0
        return outputs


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

    @property
    def iter_arrow(self) -> Callable[[], Iterator[Any]] | None:
        """The method that yields Arrow tables, if the input has one."""
        return self._iter_arrow if self.ex_iterable.iter_arrow else None

    def _init_state_dict(self) -> Any:
        self._state_dict = self.ex_iterable._init_state_dict()
        return self._state_dict


class CountedRows(_Stage):
    """Passes on the rows of a stage, and counts them."""

    def __init__(self, ex_iterable: Any, tally: Tally, meter: RowMeter) -> None:
        super().__init__(ex_iterable, tally)
        self._meter = meter

    def __iter__(self) -> Iterator[Any]:
        for row in self.ex_iterable:
            self._meter.num_rows += 1
            yield row

    def _iter_arrow(self) -> Iterator[Any]:
        for key, table in self.ex_iterable.iter_arrow():
            self._meter.num_rows += len(table)
            yield key, table


class GuardedMap(_Stage):
    """Runs a ``map`` or ``filter`` stage, and leaves out the rows on which its function raises."""

    iter_arrow = None  # Tables would bypass the guard.

    def __iter__(self) -> Iterator[Any]:
        stage = copy(self.ex_iterable)
        rows = iter(stage.ex_iterable)
        stage._state_dict = None
        size = max(stage.batch_size or 0, 0) or None if stage.batched else 1
        guard = RowGuard(partial(_apply, stage), self._tally)
        while batch := list(islice(rows, size)):
            yield from guard(batch)


class GuardedDecoding(_Stage):
    """Runs a stage that decodes images or audio, and leaves out the rows that cannot be decoded."""

    def _iter_arrow(self) -> Any:
        """Return the Arrow tables of the stage. They hold the bytes, so nothing is decoded."""
        return self.ex_iterable.iter_arrow()

    def __iter__(self) -> Iterator[Any]:
        stage = copy(self.ex_iterable)
        return decode_each(stage.ex_iterable, partial(_apply, stage), self._tally)


class GivenRows(_Stage):
    """Stands in for a stage, and yields some rows that were taken from it."""

    def __init__(self, ex_iterable: Any, tally: Tally, rows: list[Any]) -> None:
        super().__init__(ex_iterable, tally)
        self._rows = rows

    def __iter__(self) -> Iterator[Any]:
        if self.iter_arrow:
            return ((key, row) for key, table in self._rows for row in table.to_pylist())
        return iter(self._rows)

    def _iter_arrow(self) -> Iterator[Any]:
        return iter(self._rows)

    def _init_state_dict(self) -> Any:
        self._state_dict = {"type": type(self).__name__}  # the state of the running stage must not be reset
        return self._state_dict


def decode_each(source: Any, decode: Callable[[Any], Iterable[Any]], tally: Tally) -> Iterator[Any]:
    """Pass each row of the stage ``source`` to ``decode``, as a stage of its own, and leave out those that raise."""
    guard = RowGuard(lambda rows: list(decode(GivenRows(source, tally, rows))), tally)
    for row in single_rows(source):
        yield from guard([row])


def single_rows(source: Any) -> Iterator[Any]:
    """Yield the rows of a stage in the form that :class:`GivenRows` takes."""
    if source.iter_arrow:
        yield from ((key, table.slice(row, 1)) for key, table in source.iter_arrow() for row in range(len(table)))
    else:
        yield from source


def _apply(stage: Any, rows: Iterable[Any]) -> list[Any]:
    stage.ex_iterable = rows
    return list(stage)
