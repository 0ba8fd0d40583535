"""Builds the flat vector of a fragment from whole tensors."""

from collections.abc import Mapping

import torch
from torch import Tensor

from hf_diloco.core.fragments import Fragment


def fragment_values(fragment: Fragment, tensors: Mapping[str, Tensor], known: Tensor | None = None) -> Tensor:
    """Return a fragment's values in fp32.

    Args:
        fragment: The fragment.
        tensors: The whole tensors by name.
        known: The fragment's vector from before some additions. Only those are then read from ``tensors``.
    """
    parts = [] if known is None else [known]
    for piece in fragment.slices:
        if known is None or piece.offset >= len(known):
            parts.append(tensors[piece.name].flatten().narrow(0, piece.first_value, piece.num_parameters).float())
    return torch.cat(parts)
