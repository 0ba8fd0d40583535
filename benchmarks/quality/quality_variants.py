"""Alternative implementations of the orthogonalized outer step, which are compared in the quality benchmark.

These variants are not library options. Each one temporarily patches the PyTorch implementation of the outer step, which
is the one used for the benchmark's small fragments.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from unittest.mock import patch

import torch
from torch import Tensor

from hf_diloco.core import fragments, orthogonalize
from hf_diloco.core.codec import slabs
from hf_diloco.core.outer import OuterOptimizer


def _newton_schulz_(group: list[Tensor], wire_format: str) -> None:
    """Orthogonalize each block in place with Muon's five Newton-Schulz iterations, preserving its norm.

    Unlike the default implementation, this applies no noise floor.
    """
    for blocks in group:
        norms = blocks.norm(dim=(1, 2), keepdim=True).clamp(min=1e-20)
        result = blocks / norms
        for _ in range(5):
            gram = result @ result.mT
            result = 3.4445 * result + (2.0315 * gram @ gram - 4.775 * gram) @ result
        blocks.copy_(result * norms / result.norm(dim=(1, 2), keepdim=True).clamp(min=1e-20))


def _step_after_momentum(self: OuterOptimizer, merged: Mapping[str, Tensor], num_learners: int) -> Iterator[Tensor]:
    step, momentum = merged["value"], 1 - num_learners**-0.5
    buffer = self._buffers.setdefault("value", torch.zeros_like(step)).mul_(momentum).add_(step)
    direction = step + momentum * buffer
    if self._orthogonalize and num_learners > 1:
        self._orthogonalize(direction)
    return slabs(self._values["value"].sub_(direction * step.norm() / direction.norm().clamp(min=1e-20)))


VARIANTS: dict[str, AbstractContextManager[object]] = {
    "": nullcontext(),
    "after-momentum": patch.object(OuterOptimizer, "moved_slabs", _step_after_momentum),
    "newton-schulz": patch.object(orthogonalize, "equalize_", _newton_schulz_),
    "8-rows": patch.object(orthogonalize, "BLOCK_ROWS", 8),
    "whole-slices": patch.object(orthogonalize, "BLOCK_ROWS", 1 << 20),
    "embeddings": patch.object(fragments.FragmentSlice, "is_embedding", False),
}
