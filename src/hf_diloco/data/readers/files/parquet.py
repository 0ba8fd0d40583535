"""Reads a Parquet file with memory that depends on neither its size nor that of its row groups.

``datasets`` uses Arrow's dataset scanner, which reads on in the background until it holds the whole file. A worker
keeps several files open for hours, so this module yields the same rows from a reader that works only on demand.
"""

import logging
from collections.abc import Iterator, Sequence
from copy import copy
from functools import partial
from typing import IO, Any

import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet as pq
from datasets.packaged_modules.parquet.parquet import Parquet
from fsspec.spec import AbstractBufferedFile

from hf_diloco.core.spans import Span
from hf_diloco.data.readers.files.remote_file import RemoteFile
from hf_diloco.data.readers.files.storage import builder_of, open_binary

logger = logging.getLogger(__name__)

_BUFFER_BYTES = 8 << 20  # of each column, or of several small row groups; less would mean more requests to a store
_TABLE_BYTES = 1 << 20
_MAX_TABLE_ROWS = 1024  # the size of a row is underestimated if its values are stored in a dictionary


def read_on_demand(reader: Any) -> None:
    """Replace the scanner in the first stage of a stream, if it reads Parquet and the script has not tuned it."""
    builder = builder_of(reader)
    is_known = isinstance(builder, Parquet) and reader.kwargs.keys() == {"files", "row_groups_list"}
    if is_known and builder.config.fragment_scan_options is None:
        reader.generate_tables_fn = partial(_generate_tables, builder)


def with_reads_on_demand(dataset: Any) -> Any:
    """Return a copy of a whole ``datasets.IterableDataset`` that reads its Parquet files on demand."""
    copied = object.__new__(type(dataset))  # the result of copy() would share its attributes with the script's dataset
    vars(copied).update(vars(dataset), _ex_iterable=_copy_stages(dataset._ex_iterable))
    return copied


def _copy_stages(stage: Any) -> Any:
    stage = copy(stage)
    if hasattr(stage, "ex_iterables"):
        stage.ex_iterables = list(map(_copy_stages, stage.ex_iterables))
    elif hasattr(stage, "ex_iterable"):
        stage.ex_iterable = _copy_stages(stage.ex_iterable)
    else:
        read_on_demand(stage)
    return stage


def _generate_tables(
    builder: Any, files: Sequence[str], row_groups_list: Sequence[Sequence[int] | None]
) -> Iterator[tuple[int, Any]]:
    for path, row_groups in zip(files, row_groups_list, strict=True):
        try:
            with open_binary(builder, path) as opened:
                file = RemoteFile(opened) if isinstance(opened, AbstractBufferedFile) else opened
                yield from enumerate(map(builder._cast_table, _tables(file, row_groups, builder.config)))
        except ValueError as error:
            if builder.config.on_bad_files == "error":
                raise
            level = logging.WARNING if builder.config.on_bad_files == "warn" else logging.DEBUG
            logger.log(level, "Skipping the rest of %s, as on_bad_files asks: %s", path, error)


def _tables(file: IO[bytes] | RemoteFile, row_groups: Sequence[int] | None, config: Any) -> Iterator[Any]:
    parquet = pq.ParquetFile(file, pre_buffer=False, buffer_size=_BUFFER_BYTES)
    if missing := sorted(set(config.columns or ()) - set(parquet.schema_arrow.names)):
        raise ValueError(f"The file lacks the columns {missing}.")
    row_groups = range(parquet.num_row_groups) if row_groups is None else row_groups
    condition = pq.filters_to_expression(config.filters) if isinstance(config.filters, list) else config.filters
    columns = config.columns
    if condition is not None:
        fragment = pyarrow.dataset.ParquetFileFormat().make_fragment(file)
        matching = {group.id for group in fragment.subset(filter=condition).row_groups}  # judged by their statistics
        row_groups = [number for number in row_groups if number in matching]
        columns = None  # the condition may use any of them
    for index, number in enumerate(row_groups):
        if isinstance(file, RemoteFile):
            _prefetch(file, parquet.metadata, row_groups[index:])
        group = parquet.metadata.row_group(number)
        num_rows = min(max(_TABLE_BYTES * group.num_rows // max(group.total_byte_size, 1), 1), _MAX_TABLE_ROWS)
        for batch in parquet.iter_batches(num_rows, [number], columns, use_threads=False):
            table = pa.Table.from_batches([batch])
            table = table if condition is None else table.filter(condition)
            yield table if config.columns is None else table.select(config.columns)


def _prefetch(file: RemoteFile, metadata: Any, row_groups: Sequence[int]) -> None:
    """Fetch the next small row groups in one request, instead of one for each of their columns."""
    start, stop = _byte_range(metadata.row_group(row_groups[0]))
    if file.holds((start, stop)) or stop - start > _BUFFER_BYTES:
        return
    for number in row_groups[1:]:
        _, next_stop = _byte_range(metadata.row_group(number))
        if not stop <= next_stop <= start + _BUFFER_BYTES:
            break
        stop = next_stop
    file.prefetch((start, stop))


def _byte_range(group: Any) -> Span:
    starts, stops = [], []
    for column in map(group.column, range(group.num_columns)):
        starts.append(column.dictionary_page_offset or column.data_page_offset)
        stops.append(starts[-1] + column.total_compressed_size)
    return min(starts, default=0), max(stops, default=0)
