"""Describes the local shard of a tensor for any combination of DTensor placements."""

import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hf_diloco.core.spans import SpanQueue, Spans, size_of


class Region(NamedTuple):
    """Describes which part of a tensor a rank stores, as a list of index ranges for each dimension.

    The local shard is the Cartesian product of these ranges in ascending order. A scalar is treated as a single row.
    """

    rows: Spans
    columns: tuple[Spans, ...]  # for each further dimension

    @classmethod
    def whole(cls, shape: Sequence[int]) -> Region:
        """Return a region covering the entire tensor."""
        rows, *columns = (((0, size),) for size in shape or (1,))
        return cls(rows, tuple(columns))

    @classmethod
    def of_shard(
        cls, shape: Sequence[int], placements: Sequence[Any], mesh_shape: Sequence[int], coordinate: Sequence[int]
    ) -> Region:
        """Compute the part of a DTensor that is stored on the rank at ``coordinate`` in the device mesh.

        Placements are applied from left to right. ``Shard`` splits a dimension like ``torch.chunk``. ``_StridedShard``
        first splits it into ``split_factor`` groups and selects one chunk from each. It is used for packed projections,
        and by FSDP2 on dimensions that are already split by tensor or expert parallelism.
        """
        whole = cls.whole(shape)
        indices = [whole.rows, *whole.columns]
        for placement, num_ranks, position in zip(placements, mesh_shape, coordinate, strict=True):
            if not placement.is_replicate():
                own = SpanQueue()
                for group in _chunks(indices[placement.dim], getattr(placement, "split_factor", 1)):
                    own.extend(_chunks(group, num_ranks)[position])
                indices[placement.dim] = tuple(own)
        return cls(indices[0], tuple(indices[1:]))

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the local tensor."""
        return tuple(size_of(spans) for spans in (self.rows, *self.columns))

    @property
    def row_size(self) -> int:
        """The number of elements in one row of the local shard."""
        return math.prod(self.shape[1:])

    def rows_within(self, first: int, last: int) -> Spans:
        """Return the row ranges of this shard, clipped to ``[first, last)``."""
        clipped = ((max(start, first), min(stop, last)) for start, stop in self.rows)
        return tuple((start, stop) for start, stop in clipped if start < stop)

    def local_row(self, row: int) -> int:
        """Convert a row index of the full tensor to an index into the local tensor."""
        return size_of(self.rows_within(0, row))

    def select(self, full_rows: Tensor) -> Tensor:
        """Select the columns of this shard from rows of the full tensor. Returns a view if possible."""
        for dim, spans in enumerate(self.columns, start=1):
            parts = [full_rows.narrow(dim, start, stop - start) for start, stop in spans or ((0, 0),)]
            full_rows = parts[0] if len(parts) == 1 else torch.cat(parts, dim)
        return full_rows

    def place(self, full_rows: Tensor, values: Tensor) -> None:
        """Copy the values of this shard into rows of the full tensor. This is the inverse of :meth:`select`."""
        full_rows = full_rows if full_rows.dim() else full_rows.unsqueeze(0)
        values = values.view(len(full_rows), *self.shape[1:])
        for block in itertools.product(*map(slice_pairs, self.columns)):
            target: tuple[Any, ...] = (..., *(full for full, _ in block))
            source: tuple[Any, ...] = (..., *(local for _, local in block))
            full_rows[target].copy_(values[source])


def _chunks(spans: Spans, num_chunks: int) -> list[Spans]:
    queue = SpanQueue(spans)
    size = -(-len(queue) // num_chunks)
    return [queue.take(size) for _ in range(num_chunks)]


def slice_pairs(spans: Spans) -> list[tuple[slice, slice]]:
    """Return a ``(global_slice, local_slice)`` pair for each index range."""
    ends = itertools.accumulate(stop - start for start, stop in spans)
    return [
        (slice(start, stop), slice(end - stop + start, end)) for (start, stop), end in zip(spans, ends, strict=True)
    ]
