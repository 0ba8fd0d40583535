"""Tells an edit of a weight from its replacement by the weights of other steps.

Pruning, clipping, scaling and rounding keep the order of the values that they change, and a truncation to a low rank
keeps their singular vectors. The weights of another step keep neither.
"""

import math

import torch
from torch import Tensor

_NUM_COMPARED_VALUES = 1 << 18  # of each tensor
_NUM_COMPARED_ROWS = 32
_MAX_ASYMMETRY = 0.1  # It is about 1.4 for the weights of another step. This allows for rounding to bf16.
_GROUP_SIZE = 16  # This divides the usual numbers of weights that share a scale in quantization.


def is_edit(before: Tensor, after: Tensor) -> bool:
    """Return whether a change keeps the order of the values or their singular vectors."""
    return keeps_order(before, after) or keeps_singular_vectors(before, after)


def keeps_singular_vectors(before: Tensor, after: Tensor) -> bool:
    """Return whether an edit changes only the singular values of a matrix W, which makes (W' - W) Wᵀ symmetric."""
    if before.dim() < 2:
        return False
    old, new = (matrix[:_NUM_COMPARED_ROWS].flatten(1).double() for matrix in (before, after))
    products = (new - old) @ old.T
    return bool((products.triu(1) - products.T.triu(1)).norm() < _MAX_ASYMMETRY * products.triu(1).norm())


def keeps_order(before: Tensor, after: Tensor) -> bool:
    """Return whether an edit keeps the order of the values within each row, each column or each small group."""
    before = before.squeeze()
    num_rows = len(before) if before.dim() > 1 else 1
    old_rows, new_rows = before.reshape(num_rows, -1), after.reshape(num_rows, -1)
    layouts = [(old_rows, new_rows)]
    if num_rows > 1:
        layouts.append((old_rows.T, new_rows.T))
    if before.numel() % _GROUP_SIZE == 0:
        layouts.append((before.reshape(-1, _GROUP_SIZE), after.reshape(-1, _GROUP_SIZE)))
    return any(_keeps_order_in_rows(old, new) for old, new in layouts)


def _keeps_order_in_rows(before: Tensor, after: Tensor) -> bool:
    # A mask may prune any value, so zeros are not compared.
    is_compared = (after != before) & (after != 0)
    num_rows = math.ceil(_NUM_COMPARED_VALUES / before.shape[1])
    rows = torch.nonzero(is_compared.any(dim=1))[:num_rows, 0]
    order = before[rows].argsort(dim=1)
    is_compared = is_compared[rows].gather(1, order)
    values = after[rows].gather(1, order).double()
    highest_so_far = values.masked_fill(~is_compared, -math.inf).cummax(dim=1).values
    return not (is_compared & (values < highest_so_far)).any()
