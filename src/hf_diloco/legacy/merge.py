"""Merges whole tensors. Runs use :class:`~hf_diloco.algorithm.merge.MergeAccumulator` instead."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from hf_diloco.algorithm.codec import slabs
from hf_diloco.algorithm.merge import MergeAccumulator
from hf_diloco.core.fragments import FragmentLayout


def pseudogradient(global_value: Tensor, local_value: Tensor) -> Tensor:
    """Return ``global_value - local_value`` in fp32, the paper's Δ. Raises ``ValueError`` if the shapes differ."""
    if global_value.shape != local_value.shape:
        raise ValueError(
            f"global value of shape {tuple(global_value.shape)}, local value of shape {tuple(local_value.shape)}"
        )
    return global_value.to(torch.float32) - local_value.to(torch.float32)


def weighted_average(tensors: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """Return Σ w_m Δ_m / Σ w_m. See :func:`radial_directional_average` for the arguments and errors."""
    return _merge(tensors, weights, directional=False)


def radial_directional_average(tensors: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """Return the row-wise RDA of the tensors. Unlike a plain average, it does not shrink when their directions differ.

    Args:
        tensors: One tensor per learner, all of the same shape.
        weights: One weight per tensor. The weights need not sum to 1.

    Returns:
        A new fp32 tensor of the same shape (fp64 for fp64 inputs). Rows whose directions cancel out are zero.

    Raises:
        ValueError: Lengths or shapes differ, a weight is negative, all weights are zero, or an input is not finite.
    """
    return _merge(tensors, weights, directional=True)


def _merge(tensors: Sequence[Tensor], weights: Sequence[float], *, directional: bool) -> Tensor:
    if len(tensors) != len(weights):
        raise ValueError(f"{len(tensors)} tensors, but {len(weights)} weights")
    if sum(weights) <= 0.0:
        raise ValueError("nothing to merge: the weights sum to zero")
    shape = tensors[0].shape
    (fragment,) = FragmentLayout.build({"tensor": shape}, 1).fragments
    buffer = torch.empty(shape.numel(), dtype=torch.promote_types(tensors[0].dtype, torch.float32))
    accumulator = MergeAccumulator(fragment, "rda" if directional else "average", buffer)
    for tensor, weight in zip(tensors, weights, strict=True):
        if tensor.shape != shape:
            raise ValueError(f"tensors of shape {tuple(shape)} and {tuple(tensor.shape)} cannot be merged")
        accumulator.add(partial(slabs, tensor.detach().reshape(-1).to(buffer.dtype)), weight)
    return accumulator.result().reshape(shape)
