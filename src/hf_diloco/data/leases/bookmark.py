"""The position of a run in a stream of files, which learners keep in their checkpoints for a new run to start from.

A bookmark is two lines of text. The first holds the trained positions. The second says which file each position belongs
to, so the new run may have other files and sources. It is long and rarely changes, so the syncer sends it separately.

The new run takes over the seed, and repeats the data of about two merge intervals.
"""

from dataclasses import replace
from typing import Annotated

import msgspec

from hf_diloco.core.spans import SpanSet, size_of
from hf_diloco.data.leases.catalog import Catalog
from hf_diloco.data.leases.state import DatasetState
from hf_diloco.protocol.data_records import COMPONENT_SIZE, DataSpec

_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class Bookmark(msgspec.Struct, frozen=True, array_like=True):
    """The examples that a run has trained on."""

    label: str  # empty; see storage/migrations/streams.py
    start: _Count  # of the `DataSpec` that the order was drawn with
    trained: list[tuple[_Count, _Count]]
    num_skipped: _Count
    num_empty: _Count
    num_empty_first: _Count
    num_trained: tuple[_Count, ...] = ()  # by component


def write_position(data: DatasetState) -> str:
    """Return the first line of a bookmark."""
    assert data.catalog is not None
    counts = data.num_skipped, data.num_empty, data.num_empty_first
    num_trained = tuple(component.num_trained for component in data.catalog.components)
    return msgspec.json.encode(Bookmark("", data.spec.start, list(data.trained), *counts, num_trained)).decode()


def write_files(data: DatasetState) -> str:
    """Return the second line of a bookmark. A new run tries unreadable files again, so they are not listed."""
    assert data.catalog is not None
    components = [replace(component, readable={}, num_by_epoch={}) for component in data.catalog.components]
    return msgspec.json.encode(replace(data.catalog, components=components)).decode()


def read_bookmark(text: str, spec: DataSpec) -> DatasetState | None:
    """Return the state that a bookmark describes, or None if it is invalid or was written with another seed."""
    position, _, files = text.partition("\n")
    try:
        bookmark = msgspec.json.decode(position, type=Bookmark)
        catalog = msgspec.json.decode(files, type=Catalog)
    except msgspec.DecodeError:
        return None
    if catalog.seed != spec.seed + bookmark.start or not catalog.is_valid():
        return None
    trained = SpanSet.of(bookmark.trained)
    is_consistent = bookmark.num_skipped + bookmark.num_empty <= size_of(trained)
    if not is_consistent or trained.stop >= len(catalog.components) * COMPONENT_SIZE:
        return None
    for component, count in zip(catalog.components, bookmark.num_trained, strict=False):
        component.num_trained = count
    assert spec.shards is not None
    return DatasetState(
        spec._replace(start=bookmark.start, shards=spec.shards._replace(version=catalog.version).without_files()),
        trained=trained,
        read=SpanSet.of(trained),
        num_skipped=bookmark.num_skipped,
        num_empty=bookmark.num_empty,
        num_empty_first=bookmark.num_empty_first,
        catalog=catalog,
    )
