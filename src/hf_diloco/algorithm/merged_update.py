"""The merged update of one fragment, with the stages that a merge rule can apply to it."""

import math
from collections.abc import Container, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hf_diloco.algorithm.arithmetic import Arithmetic
from hf_diloco.algorithm.damping import Damping
from hf_diloco.core.fragments import Fragment, FragmentSlice
from hf_diloco.core.memory import new_buffer

_NUM_SAMPLES = 8192  # estimates a norm without a pass over the fragment


@dataclass
class MergedUpdate:
    """A merged pseudogradient Δ, which the stages change in place. All tensors are flat and in fp32.

    Attributes:
        fragment: The shapes of the tensors within the flat vectors.
        delta: Δ, which points from the learners' parameters back to those that they started from.
        value: The global value Θ. Only the step that the rule returns changes it.
        momentum: The buffer b of the outer momentum, or None if it is empty.
        arithmetic: The implementation of the costly stages.
    """

    fragment: Fragment
    delta: Tensor
    value: Tensor
    momentum: Tensor | None
    arithmetic: Arithmetic

    def relative_norm(self, parts: Sequence[FragmentSlice] = ()) -> float:
        """Estimate ‖Δ‖ / ‖Θ‖ over some tensors, by default the matrices. The result is finite and positive."""
        parts = parts or self._matrices()
        return math.sqrt(_squares(_sample(self.delta, parts)) / _squares(_sample(self.value, parts)))

    def cosine_with_momentum(self) -> float:
        """Estimate the cosine between Δ and b over the matrices. It is 0 if either of them is zero."""
        if self.momentum is None:
            return 0.0
        matrices = self._matrices()
        delta, momentum = _sample(self.delta, matrices), _sample(self.momentum, matrices)
        return float((delta * momentum).sum()) / math.sqrt(_squares(delta) * _squares(momentum))

    def _matrices(self) -> Sequence[FragmentSlice]:
        """Leave out the vectors if possible, because the weights of normalization layers would outweigh the rest."""
        matrices = [part for part in self.fragment.slices if len(part.shape) > 1 and part.num_parameters]
        return matrices or self.fragment.slices

    def orthogonalize(self, encoding: str, min_gain: float = 0.0, skipped: Container[str] = ()) -> None:
        """Equalize the singular values of each matrix, but multiply none by less than ``min_gain``.

        See :func:`~hf_diloco.algorithm.orthogonalize.orthogonalize_`.
        """
        self.arithmetic.orthogonalize_(self.delta, self.fragment, encoding, min_gain, skipped)

    def whiten(self, damping: Damping) -> None:
        """Lengthen the weak directions of each matrix, and shorten the dominant ones. See whitening.py."""
        self.arithmetic.whiten_(self.delta, self.fragment, damping)

    def scale_vectors(self, factor: float) -> None:
        """Multiply the vectors and scalars, which the two stages above leave unchanged."""
        for part in self.fragment.slices:
            if len(part.shape) < 2:
                self.delta[part.offset : part.offset + part.num_parameters].mul_(factor)

    def add_to_momentum(self, momentum: float) -> float:
        """Compute b ← μ b + Δ, and return ‖Δ‖ / ‖Δ + μ b‖, which gives a Nesterov step the length of Δ."""
        own_squares, both_squares = self.arithmetic.add_to_momentum_(self.delta, self._buffer(), momentum)
        return math.sqrt(own_squares / max(both_squares, np.finfo(np.float64).tiny))

    def drop_momentum(self) -> None:
        """Free the momentum buffer."""
        self.momentum = None

    def _buffer(self) -> Tensor:
        if self.momentum is None:
            self.momentum = new_buffer(len(self.value), device=self.value.device).zero_()
        return self.momentum


def _sample(flat: Tensor, parts: Sequence[FragmentSlice]) -> NDArray[np.float64]:
    # An even stride would keep hitting the same few columns of a matrix.
    stride = (sum(part.num_parameters for part in parts) // _NUM_SAMPLES) | 1
    sampled = np.concatenate([part.offset + np.arange(0, part.num_parameters, stride) for part in parts])
    return np.asarray(flat.numpy(force=True)[sampled], dtype=np.float64)


def _squares(values: NDArray[np.float64]) -> float:
    """Return a squared norm that is never zero. It avoids BLAS, whose rounding depends on the number of threads."""
    return max(float(np.square(values).sum()), 1e-100)
