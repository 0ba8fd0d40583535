"""Tests that another dtype of a base model is told apart from another checkpoint."""

import itertools

import pytest
import torch

from hf_diloco.storage.base_model.digests import hash_tensor
from hf_diloco.storage.base_model.frozen import describe_frozen, frozen_difference

pytestmark = pytest.mark.fast

DTYPES = (torch.float32, torch.bfloat16, torch.float16)


def weights(seed=0, size=200):
    return 0.02 * torch.randn(size, size, generator=torch.Generator().manual_seed(seed))


def describe(tensor):
    shape = tuple(tensor.shape)
    return [describe_frozen("weight", tensor, shape, hash_tensor(tensor, shape))]


def loadings(checkpoint):
    """Load a checkpoint in each dtype, with and without the upcast of FSDP2."""
    return [describe(tensor) for dtype in DTYPES for tensor in (checkpoint.to(dtype), checkpoint.to(dtype).float())]


@pytest.mark.parametrize("saved_as", DTYPES)
def test_every_dtype_of_one_checkpoint_is_accepted(saved_as):
    small = [1 + weights(seed, size=3) for seed in range(10)]
    odd = [torch.tensor(0.1), torch.empty(0), torch.tensor([-1e-12, 0.0, -torch.inf, 0.3])]
    for checkpoint in (weights(), weights() * 1e-4, *small, *odd):
        for own, shared in itertools.permutations(loadings(checkpoint.to(saved_as)), 2):
            assert frozen_difference(own, shared) is None


@pytest.mark.parametrize("saved_as", DTYPES)
def test_one_small_step_of_adam_is_refused_in_every_dtype(saved_as):
    base = weights().to(saved_as)
    tuned = (base.float() + 2e-6 * weights(1).sign()).to(saved_as)
    assert torch.dist(tuned.float(), base.float()) < torch.dist(weights(), weights().bfloat16().float()) / 4
    for own, shared in itertools.product(loadings(tuned), loadings(base)):
        assert frozen_difference(own, shared).startswith("'weight' ")


def test_one_new_row_is_refused_in_every_dtype():
    edited = weights()
    edited[3] = weights(1)[3]
    for own, shared in itertools.product(loadings(edited), loadings(weights())):
        assert "has the digest" in frozen_difference(own, shared)


def test_equal_dtypes_must_agree_exactly():
    edited = weights()
    edited[3, 5] *= 1.01
    for own, shared in zip(loadings(edited), loadings(weights()), strict=True):
        assert "has the digest" in frozen_difference(own, shared)


def test_tolerance_is_half_of_the_spacing():
    shared = describe(torch.ones(1, dtype=torch.bfloat16))
    assert frozen_difference(describe(torch.tensor([1.0039])), shared) is None
    difference = frozen_difference(describe(torch.tensor([1.004])), shared)
    assert difference == "'weight' holds 1.00399995 (float32) instead of 1 (bfloat16)"
