"""Summarizes a few examples of a dataset, so that the syncer can compare datasets without receiving their content.

A hash cannot ignore rounding, because some number always lies at the edge of its last digit. Floats are therefore left
out of the hashes, and projected onto a few random directions, which roughly preserves distances.
"""

import hashlib
import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

import numpy as np

from hf_diloco.protocol.data_records import ColumnSample, DataSample

_NUM_FLOATS = 32  # that are compared of one value
_NUM_PROJECTIONS = 8
_MAX_MAGNITUDE = 1e30


class Value(NamedTuple):
    """One column of one example."""

    digest: int  # of everything but its floats
    floats: list[float]
    truncated_digest: int | None = None  # of the part that the collator keeps, if it drops any


def summarize(size: int, examples: Mapping[int, Mapping[str, Value]], names: Collection[str]) -> DataSample:
    """Summarize the given columns of the sampled examples, which are keyed by their index."""
    columns = {name: [example.get(name, Value(0, [])) for example in examples.values()] for name in sorted(names)}
    rows = []
    for number, index in enumerate(examples):
        rows.append((index, _digest([values[number].digest for values in columns.values()], num_bytes=2)))
    return DataSample(size, tuple(_column(name, values) for name, values in columns.items()), tuple(rows))


def _digest(digests: list[int], num_bytes: int) -> str:
    return hashlib.blake2b(repr(digests).encode(), digest_size=num_bytes).hexdigest()


def _column(name: str, values: list[Value]) -> ColumnSample:
    column = ColumnSample(name, _digest([value.digest for value in values], num_bytes=6))
    if any(value.truncated_digest for value in values):
        truncated = [value.truncated_digest or value.digest for value in values]
        column = column._replace(truncated_digest=_digest(truncated, num_bytes=6))
    if not any(value.floats for value in values):
        return column
    numbers = np.zeros((len(values), _NUM_FLOATS))
    for row, value in zip(numbers, values, strict=True):
        picked = value.floats[:: math.ceil(len(value.floats) / _NUM_FLOATS) or 1]
        row[: len(picked)] = picked
    numbers[~(np.abs(numbers) < _MAX_MAGNITUDE)] = 0  # NaN, or the fill value of a mask, would hide all other numbers
    bits = np.frombuffer(hashlib.shake_128(b"signs").digest(_NUM_PROJECTIONS * numbers.size), dtype=np.uint8) % 2
    directions = np.where(bits, 1.0, -1.0).reshape(_NUM_PROJECTIONS, -1) / math.sqrt(_NUM_PROJECTIONS)
    return column._replace(
        projections=tuple((directions @ numbers.ravel()).tolist()),
        norm=float(np.linalg.norm(numbers)),
        spread=float(np.linalg.norm(numbers - numbers.mean(axis=0))),
    )
