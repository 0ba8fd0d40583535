"""Functions for datasets from release 0.4.0, expressed through their successors."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from hf_diloco.data.leases.bookmark import write_files, write_position
from hf_diloco.data.leases.state import DatasetState
from hf_diloco.data.partition.iterables import IterablePartition
from hf_diloco.data.sources.fingerprint import Fingerprints, probe_table
from hf_diloco.data.sources.probe import probe_stream
from hf_diloco.data.sources.samplers import NotDistributableError


def unsharded(dataset: Any) -> Any:
    """Return the iterable PyTorch dataset that ``shard_dataset`` wrapped, or else ``dataset`` itself."""
    while isinstance(dataset, IterablePartition):
        dataset = dataset.dataset
    return dataset


def is_one_shot(iterable: Any) -> bool:
    """Return whether an iterable is or holds an iterator, in which case reading it would consume its items."""
    iterable = unsharded(iterable)
    attributes = getattr(iterable, "__dict__", {}).values()
    return any(isinstance(value, Iterator) for value in (iterable, *attributes))


def table_fingerprints(dataset: Any) -> Fingerprints:
    """Compute the fingerprints of a map-style dataset."""
    return probe_table(dataset).fingerprints


def stream_fingerprints(
    dataset: Any, *, is_reproducible: bool = False, may_shuffle: bool = True
) -> Fingerprints | None:
    """Compute the fingerprints of an iterable dataset. Return None if its order is not reproducible."""
    if is_one_shot(dataset):
        return None
    try:
        return probe_stream(dataset, is_reproducible=is_reproducible, may_shuffle=may_shuffle).fingerprints
    except NotDistributableError:
        return None


def stream_fingerprint(dataset: Any) -> str | None:
    """Compute the current fingerprint of an iterable dataset. Return None if its order is not reproducible."""
    fingerprints = stream_fingerprints(dataset, may_shuffle=False)
    return fingerprints.current if fingerprints else None


def write_bookmark(data: DatasetState) -> str:
    """Return the bookmark of a stream, or an empty string if it is not leased by file."""
    if data.catalog is None:
        return ""
    return f"{write_position(data)}\n{write_files(data)}"
