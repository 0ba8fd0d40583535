"""Tests for the outer step of the `balanced` merge rule."""

import pytest
import torch
from support.outer_steps import OuterSteps

from hf_diloco.algorithm.arithmetic import Arithmetic
from hf_diloco.algorithm.kernels.fused import FusedArithmetic
from hf_diloco.algorithm.kernels.pool import Pool
from hf_diloco.algorithm.rules.retired import measure_balance, relative_rank
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import SyncerConfig

pytestmark = pytest.mark.fast

SINGULAR_VALUES = torch.tensor([10.0] + [1.0] * 31)
LEVEL = float(SINGULAR_VALUES.square().mean().sqrt())  # of all of them after orthogonalization


@pytest.mark.parametrize("arithmetic", [Arithmetic(), FusedArithmetic(Pool(1))], ids=lambda one: one.name)
@pytest.mark.parametrize("name", ["layer.weight", "classifier.weight"])
@pytest.mark.parametrize(
    ("num_learners", "weight", "cosine", "dominant", "weak"),
    [
        pytest.param(4, 100.0, 1, 10, 1.5 * LEVEL, id="small and persistent"),
        pytest.param(4, 100.0, -1, 10, 1.5 * LEVEL, id="small and fluctuating"),
        pytest.param(4, 1.0, 1, 10, LEVEL, id="large and persistent"),
        pytest.param(4, 1.0, -1, 1.5 * LEVEL, 1.5 * LEVEL, id="large and fluctuating"),
        pytest.param(1, 1.0, -1, 10, 1, id="one learner"),
    ],
)
def test_singular_values_of_the_step(arithmetic, name, num_learners, weight, cosine, dominant, weak):
    layout = FragmentLayout.build({name: (32, 32)}, 1)
    value, update = torch.full((1024,), weight), SINGULAR_VALUES.diag().flatten()
    outer = OuterSteps(value, layout, SyncerConfig(merge="balanced"), arithmetic)
    outer.optimizer.load_state_dict({"momentum": 1e-6 * cosine * update})  # too short to change the direction
    outer.step(update, num_learners)
    expected = torch.tensor([dominant] + [weak] * 31).float().diag()
    torch.testing.assert_close(weight - value.view(32, 32), expected, rtol=0, atol=1e-3)


@pytest.mark.parametrize("arithmetic", [Arithmetic(), FusedArithmetic(Pool(1))], ids=lambda one: one.name)
@pytest.mark.parametrize(("size", "boost"), [(0.05, 1.5), (0.5, 1.0)])
def test_all_directions_of_an_adapter_get_the_same_boost(arithmetic, size, boost):
    layout = FragmentLayout.build({"factor": (8, 512)}, 1)
    value, update = torch.ones(4096), (SINGULAR_VALUES[:8, None] * torch.eye(8, 512)).flatten()
    update *= size * value.norm() / update.norm()
    outer = OuterSteps(value, layout, SyncerConfig(merge="balanced"), arithmetic)
    outer.optimizer.load_state_dict({"momentum": update})
    outer.step(update, 4)
    torch.testing.assert_close(1 - value, boost * update)


@pytest.mark.parametrize(
    ("shapes", "expected"),
    [
        pytest.param([(16, 768), (768, 16), (768, 768), (768,)], 1 / 48, id="LoRA and a head"),
        pytest.param([(4, 320, 3, 3), (320, 4, 1, 1)], 1 / 80, id="LoRA of a convolution"),
        pytest.param([(8192, 8192), (1024, 8192)] * 2 + [(8192, 28672)] * 3, 1, id="grouped queries"),
        pytest.param([(64, 64, 3, 3), (128, 64, 3, 3), (2, 128)], 1, id="convolutions"),
        pytest.param([(8, 512, 1024), (8, 1024)], 1, id="experts and a router"),
        pytest.param([(), (5,), (0, 0)], 1, id="no matrix"),
    ],
)
def test_adapters_are_recognized_by_their_shapes(shapes, expected):
    assert relative_rank(shapes) == expected


@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e30])
def test_cases_are_interpolated_from_a_sample_at_any_scale(scale):
    value, momentum, noise = scale * torch.randn(3, 200_000, generator=torch.Generator().manual_seed(0))
    update = 0.02 * (0.1 * momentum + 0.995 * noise)  # half large, with a cosine of 0.1
    assert measure_balance(update, value, momentum) == pytest.approx((0.8, 0.9, 0.55), abs=0.06)


def test_zeros_give_finite_coefficients():
    zeros = torch.zeros(5)
    assert measure_balance(zeros, torch.ones(5), zeros) == (1, 1, 1)
    assert measure_balance(zeros, zeros, zeros) == measure_balance(torch.ones(5), zeros, None) == (1, 1, 0)
