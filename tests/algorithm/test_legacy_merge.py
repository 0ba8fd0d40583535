"""Tests for released functions and options that no run uses."""

import math

import pytest
import torch

from hf_diloco.algorithm.merge import MergeAccumulator
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.legacy.merge import pseudogradient, radial_directional_average, weighted_average

pytestmark = pytest.mark.fast


def test_averages_support_other_dtypes_and_scalars():
    assert weighted_average([torch.tensor(1.0, dtype=torch.bfloat16)], [2.0]).dtype == torch.float32
    wide = radial_directional_average([torch.tensor([3.0, 4.0], dtype=torch.float64)] * 2, [1.0, 1.0])
    assert wide.dtype == torch.float64
    assert radial_directional_average([torch.tensor(2.0), torch.tensor(4.0)], [1.0, 1.0]) == pytest.approx(3.0)


@pytest.mark.parametrize("average", [weighted_average, radial_directional_average])
@pytest.mark.parametrize(
    ("tensors", "weights", "message"),
    [
        ([torch.ones(2)], [1.0, 2.0], "1 tensors, but 2 weights"),
        ([], [], "nothing to merge: the weights sum to zero"),
        ([torch.ones(2)] * 2, [0.0, 0.0], "nothing to merge: the weights sum to zero"),
        ([torch.ones(2)] * 2, [2.0, -1.0], "a weight must be finite and not negative, got -1.0"),
        ([torch.ones(2)], [math.nan], "a weight must be finite and not negative, got nan"),
        ([torch.ones(2), torch.ones(2, 1)], [1.0, 1.0], r"shape \(2,\) and \(2, 1\) cannot be merged"),
        ([torch.tensor([1.0, math.nan])], [1.0], "NaN or infinity"),
        ([torch.tensor([1.0, -math.inf])], [1.0], "NaN or infinity"),
    ],
)
def test_invalid_arguments_raise(average, tensors, weights, message):
    with pytest.raises(ValueError, match=message):
        average(tensors, weights)


def test_pseudogradient_is_global_minus_local():
    assert torch.equal(pseudogradient(torch.tensor([3.0, 1.0]), torch.tensor([1.0, 2.0])), torch.tensor([2.0, -1.0]))
    low = pseudogradient(torch.tensor(1.0 + 2**-20), torch.tensor(1.0, dtype=torch.bfloat16))
    assert low == 2**-20  # computed in fp32
    with pytest.raises(ValueError, match=r"global value of shape \(2,\), local value of shape \(1,\)"):
        pseudogradient(torch.ones(2), torch.ones(1))


def test_tensors_marked_as_averaged_skip_rda():
    (fragment,) = FragmentLayout.build({"a": (2,), "b": (2,)}, 1, averaged=["a"]).fragments
    accumulator = MergeAccumulator(fragment, "rda")
    accumulator.add(torch.tensor([7.0, 0.0, 7.0, 0.0]), 3.0)
    accumulator.add(torch.tensor([0.0, 7.0, 0.0, 7.0]), 4.0)
    assert accumulator.result().tolist() == pytest.approx([3.0, 4.0, 4.2, 5.6])
