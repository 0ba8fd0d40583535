"""The position of a run in a stream of shards, which learners keep in their checkpoints for a new run to start from."""

from __future__ import annotations

from functools import lru_cache
from typing import Annotated

import msgspec

from hf_diloco.core.data_records import DataSpec
from hf_diloco.core.spans import SpanSet, size_of
from hf_diloco.data.leases.catalog import digest_of
from hf_diloco.data.leases.state import DatasetState

_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class Bookmark(msgspec.Struct, frozen=True, array_like=True):
    """The examples that a run has trained on. Learners only see it as text."""

    stream: str  # digest of everything that determines the order of the shards, except `start`
    start: _Count  # of the `DataSpec` that the order was drawn with
    trained: list[tuple[_Count, _Count]]
    num_skipped: _Count
    num_empty: _Count
    num_empty_first: _Count

    def apply(self, data: DatasetState) -> None:
        """Mark the examples as trained in the state of a new run."""
        data.trained, data.read = SpanSet.of(self.trained), SpanSet.of(self.trained)
        data.num_skipped, data.num_empty, data.num_empty_first = self.num_skipped, self.num_empty, self.num_empty_first


def write_bookmark(data: DatasetState) -> str:
    """Return the bookmark of a stream, or an empty string if it is not leased by shard or shards were added to it."""
    catalog = data.catalog
    if catalog is None or any(len(component.eras) != 1 for component in catalog.components):
        return ""
    stream = _identify(catalog.family, data.spec.seed, *(component.keys for component in catalog.components))
    counts = data.num_skipped, data.num_empty, data.num_empty_first
    return msgspec.json.encode(Bookmark(stream, data.spec.start, list(data.trained), *counts)).decode()


def read_bookmark(text: str, spec: DataSpec) -> Bookmark | None:
    """Return the bookmark in ``text``, or None if it is invalid or was written for other shards or another seed."""
    try:
        bookmark = msgspec.json.decode(text, type=Bookmark)
    except msgspec.DecodeError:
        return None
    fits = spec.shards is not None and bookmark.stream == _identify(spec.shards.family, spec.seed, *spec.shards.keys)
    is_consistent = bookmark.num_skipped + bookmark.num_empty <= size_of(SpanSet.of(bookmark.trained))
    return bookmark if fits and is_consistent else None


@lru_cache(16)
def _identify(family: str, seed: int, *keys: str) -> str:
    return digest_of([family, str(seed), *keys])
