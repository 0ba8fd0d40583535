r"""Use IsoLoCo (arXiv 2607.03011) as the merge rule. From the root of the repository:

    hf-diloco launch --num-learners 2 --merge examples.isoloco:isotropic \
        --outer-lr 0.9 --outer-momentum 0.8 examples/quickstart.py

The outer settings are a starting point and have not been tuned. See docs/extending.md for a fair comparison.
"""

import torch


def isotropic(updates: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Average the updates of one tensor, and set all singular values of a matrix to their mean."""
    mean = torch.tensordot(weights, updates, dims=1)
    if mean.dim() < 2:
        return mean
    left, values, right = torch.linalg.svd(mean.flatten(1), full_matrices=False)
    return (values.mean() * left @ right).view_as(mean)
