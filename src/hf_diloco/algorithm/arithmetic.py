"""Reference implementation of the tensor arithmetic that learners and the syncer perform for each merge."""

import sys
from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor

from hf_diloco.algorithm import codec
from hf_diloco.algorithm.arrival import write_correction
from hf_diloco.algorithm.codec import Encoded, Slabs, slabs
from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.merge import MergeAccumulator, row_norms, squared_norm
from hf_diloco.algorithm.orthogonalize import orthogonalize_
from hf_diloco.algorithm.whitening import whiten_
from hf_diloco.core.fragments import Fragment
from hf_diloco.core.memory import new_buffer


class Term(NamedTuple):
    """A multiple of a flat vector, which an outer step subtracts from the global value."""

    vector: Tensor
    factor: float


@contextmanager
def exact_denormals() -> Iterator[None]:
    """Suspend ``torch.set_flush_denormal(True)``, which would give this process other bits than the rest of the run.

    The setting belongs to the calling thread, and threads inherit it when they start.
    """
    is_flushing = sys.float_info.min / 2 == 0
    torch.set_flush_denormal(False)
    try:
        yield
    finally:
        torch.set_flush_denormal(is_flushing)


class Arithmetic:
    """PyTorch implementation of the merge operations on flat fp32 tensors. ``kernels.fused`` has a faster subclass."""

    name = "tensor"  # stored with each merge on the event tape

    @exact_denormals()
    def encode_difference(self, left: Tensor, right: Tensor, wire_format: str) -> Tensor:
        """Encode ``left - right``, like :func:`~hf_diloco.algorithm.codec.encode`."""
        return codec.encode(left, wire_format, minus=right)

    @exact_denormals()
    def advance(
        self, anchor: Tensor, difference: Encoded, own: Encoded | None, value: Tensor, correction: Tensor | None
    ) -> str:
        """Write the new global parameters, ``anchor + difference``, to ``value`` and return their checksum.

        If ``correction`` is given, it is filled by :func:`write_correction`. Raises ``MessageError`` for invalid data.
        """
        for new, old, step in zip(slabs(value), slabs(anchor), difference(), strict=True):
            torch.add(old, step, out=new)
        if correction is not None:
            write_correction(value, anchor, own, correction)
        return codec.digest(value)

    def row_norms(self, fragment: Fragment, update: Slabs) -> Tensor:
        """Return the norm of each row, like :func:`~hf_diloco.algorithm.merge.row_norms`."""
        return row_norms(fragment, update)

    def new_accumulator(self, fragment: Fragment, merge: str, buffer: Tensor | None) -> MergeAccumulator:
        """Return a :class:`~hf_diloco.algorithm.merge.MergeAccumulator`."""
        return MergeAccumulator(fragment, merge, buffer)

    def orthogonalize_(
        self,
        step: Tensor,
        fragment: Fragment,
        wire_format: str,
        min_gain: float = 0.0,
        skipped: Container[str] = (),
    ) -> None:
        """Orthogonalize in place, like :func:`~hf_diloco.algorithm.orthogonalize.orthogonalize_`."""
        orthogonalize_(step, fragment, wire_format, min_gain, skipped)

    def whiten_(self, step: Tensor, fragment: Fragment, damping: Damping) -> None:
        """Whiten in place, like :func:`~hf_diloco.algorithm.whitening.whiten_`."""
        whiten_(step, fragment, damping)

    def add_to_momentum_(self, delta: Tensor, buffer: Tensor, momentum: float) -> tuple[float, float]:
        """Compute b ← μ b + Δ in ``buffer``, and return the squared norms of Δ and of Δ + μ b."""
        own_squares = both_squares = 0.0
        scratch = codec.new_slab(delta)
        for step, mean in zip(slabs(delta), slabs(buffer), strict=True):
            mean.mul_(momentum).add_(step)
            own_squares += squared_norm(step)
            both_squares += squared_norm(torch.add(step, mean, alpha=momentum, out=scratch[: len(step)]))
        return own_squares, both_squares

    @exact_denormals()
    def descend_and_publish(
        self, value: Tensor, terms: Sequence[Term], published: Tensor, wire_format: str
    ) -> tuple[Tensor, str]:
        """Subtract ``terms`` from the global ``value``, and update ``published``, the copy that learners have.

        The difference between the new global parameters and ``published`` is quantized and added to ``published``.
        Returns the encoded difference and the new checksum of ``published``.
        """
        scratch = codec.new_slab(published)
        difference = new_buffer(codec.encoded_size(len(published), wire_format), torch.uint8)
        outputs = slabs(value), slabs(published), codec.encoded_slabs(difference, wire_format)
        for true, known, encoded, *vectors in zip(*outputs, *(slabs(term.vector) for term in terms), strict=True):
            for vector, term in zip(vectors, terms, strict=True):
                true.sub_(vector, alpha=term.factor)
            codec.encode_slab(torch.sub(true, known, out=scratch[: len(known)]), wire_format, encoded)
            known.add_(codec.decode_slab(encoded, wire_format, scratch[: len(known)]))
        return difference, codec.digest(published)
