"""Describes the local shard of a tensor for any combination of DTensor placements."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hf_diloco.core.spans import SpanQueue, Spans, size_of


class Region(NamedTuple):
    """The indices of a rank's shard along each dimension. A 0-dim tensor counts as one row.

    The local tensor stores the Cartesian product of these indices in ascending order.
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
        """Return the region of the rank at ``coordinate`` in a device mesh.

        Placements apply from left to right. ``Shard`` splits a dimension as ``torch.chunk`` does. A strided shard first
        splits it into ``split_factor`` groups and takes one chunk of each. Packed projections use that, and so does
        FSDP2 on a dimension that tensor or expert parallelism has already split.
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
        """The number of values in a local row."""
        return math.prod(self.shape[1:])

    def rows_within(self, first: int, last: int) -> Spans:
        """Return this region's row ranges between ``first`` and ``last`` (exclusive)."""
        clipped = ((max(start, first), min(stop, last)) for start, stop in self.rows)
        return tuple((start, stop) for start, stop in clipped if start < stop)

    def local_row(self, row: int) -> int:
        """Convert a row index of the full tensor to an index into the local tensor."""
        return size_of(self.rows_within(0, row))

    def select(self, full_rows: Tensor) -> Tensor:
        """Select this region's columns from full-width rows, as a view if possible."""
        for dim, spans in enumerate(self.columns, start=1):
            parts = [full_rows.narrow(dim, start, stop - start) for start, stop in spans or ((0, 0),)]
            full_rows = parts[0] if len(parts) == 1 else torch.cat(parts, dim)
        return full_rows

    def place(self, full_rows: Tensor, values: Tensor) -> None:
        """Write flat or shaped local values to their columns in full-width rows. The inverse of :meth:`select`."""
        full_rows = full_rows if full_rows.dim() else full_rows.unsqueeze(0)
        values = values.view(len(full_rows), *self.shape[1:])
        for block in itertools.product(*map(_slice_pairs, self.columns)):
            target: tuple[Any, ...] = (..., *(full for full, _ in block))
            source: tuple[Any, ...] = (..., *(local for _, local in block))
            full_rows[target].copy_(values[source])


def _chunks(spans: Spans, num_chunks: int) -> list[Spans]:
    queue = SpanQueue()
    queue.extend(spans)
    size = -(-len(queue) // num_chunks)
    return [queue.take(size) for _ in range(num_chunks)]


def _slice_pairs(spans: Spans) -> list[tuple[slice, slice]]:
    """Return a ``(global_slice, local_slice)`` pair for each span."""
    ends = itertools.accumulate(stop - start for start, stop in spans)
    return [
        (slice(start, stop), slice(end - stop + start, end)) for (start, stop), end in zip(spans, ends, strict=True)
    ]
