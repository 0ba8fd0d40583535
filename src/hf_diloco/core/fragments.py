"""Splits a model's tensors into fragments of similar size.

This follows appendix C of the Decoupled DiLoCo paper: each tensor, largest first, goes into the smallest of P bins.
In addition, very large tensors such as embeddings are split by rows, so that every outer step has similar traffic.

Tensors that a script unfreezes during a run are *additions*. Each group of them is split in the same way, and appended
to the existing fragments. The number of fragments and the position of every earlier value thus never change.
"""

import hashlib
import heapq
import json
import math
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from hf_diloco.errors import ConfigError, NoTrainableParametersError, Setting

Shape = tuple[int, ...]
Additions = tuple[tuple[str, ...], ...]  # the names in each group, in the order in which the run has added them

# The module names that Transformers and PEFT use. The default merge rule does not depend on them.
_EMBEDDING = re.compile(r"(^|\.)(\w*(embed\w*|_emb)|emb|wte|wpe|shared|lm_head)(\.modules_to_save\.\w+)?(\.weight)?$")


@dataclass(frozen=True, kw_only=True)
class FragmentSlice:
    """A range of rows of one tensor, from ``first_row`` to ``last_row`` (exclusive). A scalar counts as one row."""

    name: str
    first_row: int
    last_row: int
    shape: Shape  # of the slice
    offset: int  # of its first value in the fragment's flat vector

    @property
    def num_parameters(self) -> int:
        return math.prod(self.shape)

    @property
    def first_value(self) -> int:
        """The index at which the slice begins in its flattened tensor."""
        return self.first_row * math.prod(self.shape[1:])

    @property
    def is_embedding(self) -> bool:
        """Whether the tensor's name indicates an input or output embedding."""
        return _EMBEDDING.search(self.name) is not None


@dataclass(frozen=True, kw_only=True)
class Fragment:
    """A group of tensor slices that are synchronized together, as one flat vector in row-major order."""

    index: int
    slices: tuple[FragmentSlice, ...]  # by addition, then by name, then by row

    @cached_property
    def names(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(piece.name for piece in self.slices))

    @cached_property
    def num_parameters(self) -> int:
        return sum(piece.num_parameters for piece in self.slices)


@dataclass(frozen=True, kw_only=True)
class FragmentLayout:
    """The assignment of a model's trainable tensors to fragments, identical on the syncer and all learners."""

    fragments: tuple[Fragment, ...]
    shapes: Mapping[str, Shape]  # of the whole tensors, by name
    adapters: frozenset[str] = frozenset()  # the tensors that the first learner declared as parts of an adapter

    @classmethod
    def build(
        cls,
        shapes: Mapping[str, Sequence[int]],
        num_fragments: int,
        *,
        adapters: Collection[str] = (),
        additions: Additions = (),
    ) -> FragmentLayout:
        """Split tensors into ``num_fragments`` fragments of similar size, independently of the order of ``shapes``.

        Each tensor, largest first, goes into the smallest fragment. It is split by rows if it exceeds the mean fragment
        size, or if the fragment would exceed 1.1 times the mean. The remaining rows are queued again. This greedy
        method keeps every fragment within 1.1 times the mean unless a single row exceeds a tenth of the mean.

        Args:
            shapes: Shape of each trainable tensor by name, with tied tensors listed once. Empty tensors get no slice.
            num_fragments: P in the paper. At most :func:`most_fragments`.
            adapters: Names of the tensors of an adapter. They do not affect the split or the fingerprint.
            additions: The tensors among ``shapes`` that the run did not begin with.

        Raises:
            ConfigError: ``num_fragments`` is out of range, or a shape is negative.
            NoTrainableParametersError: All tensors are empty.
        """
        whole = {name: tuple(int(size) for size in shapes[name]) for name in sorted(shapes)}
        added = added_names(additions)
        initial = {name: shape for name, shape in whole.items() if name not in added}
        _check(initial, num_fragments)
        fragments = [Fragment(index=index, slices=()) for index in range(num_fragments)]
        for group in (initial, *({name: whole[name] for name in names} for names in additions)):
            bins = _split(group, min(num_fragments, most_fragments(group))) if most_fragments(group) else []
            smallest_first = sorted(fragments, key=lambda fragment: fragment.num_parameters)
            for fragment, pieces in zip(smallest_first, bins, strict=False):
                fragments[fragment.index] = _appended(fragment, pieces, whole)
        return cls(fragments=tuple(fragments), shapes=whole, adapters=frozenset(adapters))

    @property
    def num_fragments(self) -> int:
        return len(self.fragments)

    @cached_property
    def num_parameters(self) -> int:
        return sum(fragment.num_parameters for fragment in self.fragments)

    @cached_property
    def fingerprint(self) -> str:
        """A 32-digit hexadecimal hash of all slices and shapes."""
        slices = [
            [(piece.name, piece.first_row, piece.last_row) for piece in fragment.slices] for fragment in self.fragments
        ]
        described = json.dumps([sorted(self.shapes.items()), slices])
        return hashlib.blake2b(described.encode(), digest_size=16).hexdigest()


def added_names(additions: Additions) -> set[str]:
    """Return the names in all groups of additions."""
    return {name for names in additions for name in names}


def most_fragments(shapes: Mapping[str, Sequence[int]]) -> int:
    """Return the largest possible ``num_fragments``, which is the total number of rows."""
    return sum(_num_rows(shape) for shape in shapes.values() if math.prod(shape))


def first_difference(ours: Mapping[str, Sequence[int]], theirs: Mapping[str, Sequence[int]]) -> str | None:
    """Describe the first mismatch between the tensors of the run and of a learner, or return ``None`` if they match.

    Args:
        ours: Shapes of the run's trainable tensors by name.
        theirs: Shapes of the learner's trainable tensors.
    """
    for name in sorted(ours.keys() | theirs.keys()):
        if name not in theirs:
            return f"the run trains {name!r} of shape {tuple(ours[name])}, the learner does not"
        if name not in ours:
            return f"the learner trains {name!r} of shape {tuple(theirs[name])}, the run does not"
        if tuple(ours[name]) != tuple(theirs[name]):
            return f"{name!r} has shape {tuple(ours[name])} in the run and {tuple(theirs[name])} at the learner"
    return None


def _check(shapes: Mapping[str, Shape], num_fragments: int) -> None:
    for name, shape in shapes.items():
        if any(size < 0 for size in shape):
            raise ConfigError(f"tensor {name!r} has shape {shape}; sizes must not be negative")
    most = most_fragments(shapes)
    if most == 0:
        raise NoTrainableParametersError(
            "there is nothing to sync: the model has no parameter with requires_grad=True. "
            "Unfreeze some of them, or attach an adapter, before training starts."
        )
    if num_fragments < 1:
        raise ConfigError(f"num_fragments must be at least 1, got {num_fragments}")
    if num_fragments > most:
        raise ConfigError(
            Setting("num_fragments", num_fragments),
            f", but the trainable tensors can be split into {most} pieces at most (one a row); set ",
            Setting("num_fragments"),
            f" to {most} or less",
        )


# Greedy bin packing


@dataclass(frozen=True, order=True)
class _Piece:
    """A range of consecutive rows of one tensor. The sort order determines which piece is placed first."""

    rank: tuple[int, ...]
    name: str
    first_row: int
    num_rows: int
    row_size: int

    @property
    def num_parameters(self) -> int:
        return self.num_rows * self.row_size

    def cut(self, num_rows: int, by_row: bool) -> tuple[_Piece, _Piece]:
        rest = (self.first_row + num_rows, self.num_rows - num_rows)
        head = _piece(self.name, self.first_row, num_rows, self.row_size, by_row)
        return head, _piece(self.name, *rest, self.row_size, by_row)


def _piece(name: str, first_row: int, num_rows: int, row_size: int, by_row: bool) -> _Piece:
    size = num_rows * row_size
    return _Piece((-row_size, -size) if by_row else (-size,), name, first_row, num_rows, row_size)


def _num_rows(shape: Sequence[int]) -> int:
    return shape[0] if len(shape) else 1


def _split(shapes: Mapping[str, Shape], num_bins: int) -> list[list[_Piece]]:
    """Distribute the tensors over bins, largest first. If the result is unbalanced, retry with longest rows first."""
    total = sum(math.prod(shape) for shape in shapes.values())
    by_size = _fill(shapes, num_bins, total, by_row=False)
    if not _too_large(_largest(by_size), num_bins, total):
        return by_size
    by_row = _fill(shapes, num_bins, total, by_row=True)
    return min(by_size, by_row, key=_largest)


def _fill(shapes: Mapping[str, Shape], num_bins: int, total: int, *, by_row: bool) -> list[list[_Piece]]:
    """Place each piece into the smallest bin, splitting pieces that do not fit. No bin is left empty."""
    queue = [
        _piece(name, 0, _num_rows(shape), math.prod(shape[1:]), by_row)
        for name, shape in shapes.items()
        if math.prod(shape)
    ]
    heapq.heapify(queue)
    rows_left = sum(piece.num_rows for piece in queue)
    num_empty_bins = num_bins
    smallest = [(0, index) for index in range(num_bins)]  # already a valid heap
    bins: list[list[_Piece]] = [[] for _ in range(num_bins)]
    while queue:
        piece = heapq.heappop(queue)
        load, index = smallest[0]
        num_empty_bins -= not bins[index]
        fits = piece.num_parameters * num_bins <= total and not _too_large(load + piece.num_parameters, num_bins, total)
        num_rows = piece.num_rows if fits else max(1, (total // num_bins - load) // piece.row_size)
        num_rows = min(num_rows, piece.num_rows, rows_left - num_empty_bins)  # leave a row for each empty bin
        if num_rows < piece.num_rows:
            piece, rest = piece.cut(num_rows, by_row)
            heapq.heappush(queue, rest)
        bins[index].append(piece)
        rows_left -= num_rows
        heapq.heapreplace(smallest, (load + piece.num_parameters, index))
    return bins


def _largest(bins: list[list[_Piece]]) -> int:
    return max(sum(piece.num_parameters for piece in pieces) for pieces in bins)


def _too_large(load: int, num_bins: int, total: int) -> bool:
    """Return whether a bin exceeds 1.1 times the mean, in integer arithmetic so that rounding has no effect."""
    return 10 * load * num_bins > 11 * total


def _appended(fragment: Fragment, pieces: list[_Piece], shapes: Mapping[str, Shape]) -> Fragment:
    """Append a bin to a fragment, sorting its pieces by name and row and joining adjacent ones."""
    joined: list[tuple[str, int, int]] = []
    for piece in sorted(pieces, key=lambda piece: (piece.name, piece.first_row)):
        first_row = piece.first_row
        if joined and joined[-1][0] == piece.name and joined[-1][2] == first_row:
            first_row = joined.pop()[1]
        joined.append((piece.name, first_row, piece.first_row + piece.num_rows))
    slices = list(fragment.slices)
    offset = fragment.num_parameters
    for name, first, last in joined:
        shape = (last - first, *shapes[name][1:]) if shapes[name] else ()
        slices.append(FragmentSlice(name=name, first_row=first, last_row=last, shape=shape, offset=offset))
        offset += slices[-1].num_parameters
    return Fragment(index=fragment.index, slices=tuple(slices))
