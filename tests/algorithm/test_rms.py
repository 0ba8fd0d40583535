"""Tests for the default merge rule, in the reference implementation and in the kernels."""

import math

import peft
import pytest
import torch
from support.outer_steps import OuterSteps
from torch import nn
from torch.nn.functional import normalize

from hf_diloco.algorithm.arithmetic import Arithmetic
from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.kernels.fused import FusedArithmetic
from hf_diloco.algorithm.kernels.pool import Pool
from hf_diloco.algorithm.rules.base import Context
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.protocol.messages import Hello, Version
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.run_spec import RunSpec

pytestmark = pytest.mark.fast

SINGULAR_VALUES = torch.tensor([10.0] + [1.0] * 31)
FULL_BOOST, ADAPTER_BOOST = 4**0.15, 4**0.22  # of four learners
BOOST_BY_SIZE = [(0.001, FULL_BOOST), (0.05, FULL_BOOST), (0.052, 1.21721), (0.08, 1.02455), (0.085, 1), (0.15, 1)]
ADAPTER_BOOST_BY_SIZE = [(0.01, ADAPTER_BOOST), (0.012, 1.29099), (0.019, 1.02598), (0.021, 1), (1, 1)]


@pytest.fixture(params=[Arithmetic(), FusedArithmetic(Pool(1))], ids=lambda one: one.name)
def arithmetic(request):
    return request.param


def merged(arithmetic, updates, weights=(1, 1, 1, 1)):
    (fragment,) = FragmentLayout.build({"matrix": updates[0].shape}, 1).fragments
    accumulator = arithmetic.new_accumulator(fragment, "rms", None)
    for update, weight in zip(updates, weights, strict=True):
        accumulator.add(update, float(weight))
    return accumulator.result().view_as(updates[0])


def orthogonalized(boost):
    return torch.maximum(min(boost ** (2 / 3), boost) * SINGULAR_VALUES, boost * SINGULAR_VALUES.square().mean().sqrt())


def outer_step(arithmetic, layout, value, update, num_learners=4, num_steps=24, damping=None, **settings):
    """Return a first step, which has no momentum."""
    moved = value.clone()
    outer = OuterSteps(moved, layout, SyncerConfig(**settings), arithmetic)
    outer.step(update, num_learners, num_steps=num_steps, outer_step=num_steps, damping=damping)
    return value - moved


@pytest.mark.parametrize("lengths", [(1, 2, 3, 1000), (0, 1, 0, 2), (0, 0, 0, 0)])
def test_merge_follows_its_equation(arithmetic, lengths):
    lengths, shares = torch.tensor(lengths).view(4, 1, 1), torch.tensor([0.1, 0.2, 0.3, 0.4]).view(4, 1, 1)
    units = normalize(lengths * torch.randn(4, 5, 7, generator=torch.Generator().manual_seed(0)), dim=(1, 2))
    rows = normalize((shares * units.square()).sum((0, 2)).sqrt(), dim=0)
    expected = (shares * lengths).sum() * rows[:, None] * normalize((shares * units).sum(0))
    torch.testing.assert_close(merged(arithmetic, lengths * units, 50 * shares), expected, rtol=1e-4, atol=1e-5)


def test_row_that_one_of_four_learners_changed_keeps_half_of_its_update(arithmetic):
    rare, common, cancelled = torch.eye(4), torch.ones(4, 1), torch.tensor([[1.0], [-1], [1], [-1]])
    updates = torch.cat([rare, common, cancelled, torch.zeros(4, 1)], dim=1)[:, :, None]
    assert merged(arithmetic, updates).flatten().tolist() == pytest.approx([0.5] * 4 + [1, 0, 0])


@pytest.mark.parametrize("name", ["layer.weight", "embed_tokens.weight", "classifier.weight"])
@pytest.mark.parametrize(("num_learners", "expected"), [(1, SINGULAR_VALUES), (4, orthogonalized(FULL_BOOST))])
def test_weak_directions_of_a_thin_matrix_are_lengthened(arithmetic, name, num_learners, expected):
    layout, directions = FragmentLayout.build({name: (512, 32)}, 1), torch.eye(512, 32)
    update = (directions * SINGULAR_VALUES).flatten()
    step = outer_step(arithmetic, layout, torch.full_like(update, 20), update, num_learners)
    torch.testing.assert_close(step.view(512, 32), directions * expected)


@pytest.mark.parametrize(("size", "boost"), BOOST_BY_SIZE)
def test_boost_falls_with_the_size_of_the_matrices_update(arithmetic, size, boost):
    layout = FragmentLayout.build({"matrix": (32, 128), "norm": (128,)}, 1)
    update = (SINGULAR_VALUES[:, None] * torch.eye(32, 128)).flatten()
    value = torch.cat([update / size, torch.full((128,), 1e4)])
    step = outer_step(arithmetic, layout, value, torch.cat([update, torch.zeros(128)]))
    torch.testing.assert_close(step[:-128].view(32, 128).diag(), orthogonalized(boost), rtol=1e-4, atol=0)


@pytest.mark.parametrize(("size", "boost"), ADAPTER_BOOST_BY_SIZE)
def test_adapter_is_boosted_as_a_whole_by_its_own_size(arithmetic, size, boost):
    layout = FragmentLayout.build({"factor": (32, 128), "head": (32, 128)}, 1, adapters=["factor"])
    update = (SINGULAR_VALUES[:, None] * torch.eye(32, 128)).flatten()
    value = torch.cat([(32 / 128) ** 0.5 * update / size, torch.zeros_like(update)])
    factor, head = outer_step(arithmetic, layout, value, update.repeat(2)).view(2, 32, 128)
    torch.testing.assert_close(factor.diag(), boost * SINGULAR_VALUES, rtol=1e-4, atol=0)
    torch.testing.assert_close(head.diag(), orthogonalized(boost), rtol=1e-4, atol=0)


@pytest.mark.parametrize(
    ("num_learners", "outer_boost", "size", "expected"),
    [
        (4, 0, 0.001, 1),
        (4, 0, 0.5, 1),
        (4, 2, 0.001, 2 * FULL_BOOST - 1),
        (4, 9, 0.5, 1),
        (16, 1, 0.001, 16**0.15),
        (100, 1, 0.001, 1.9),
    ],
)
def test_boost_follows_its_setting_and_stays_below_two(arithmetic, num_learners, outer_boost, size, expected):
    layout, value = FragmentLayout.build({"bias": (8,)}, 1), torch.ones(8)
    step = outer_step(arithmetic, layout, value, size * value, num_learners, outer_boost=outer_boost)
    torch.testing.assert_close(step, expected * size * value)


@pytest.mark.parametrize("num_steps", [0, 1, 6, 24, 96])  # A late update can follow a merge at the same step.
def test_boost_of_a_random_walk_does_not_depend_on_the_interval(arithmetic, num_steps):
    layout, value = FragmentLayout.build({"bias": (8,)}, 1), torch.ones(8)
    update = 0.06 * math.sqrt(max(num_steps, 1) / 24) * value
    torch.testing.assert_close(outer_step(arithmetic, layout, value, update, num_steps=num_steps), 1.14950 * update)


@pytest.mark.parametrize(("rate_factor", "gain"), [(0.999, 1.00125), (0.841, 1.24168), (0.5, 2.37841)])
def test_damped_step_makes_up_for_the_rate(arithmetic, rate_factor, gain):
    """At the script's own rate, each of these updates would have the size that gets no boost."""
    layout = FragmentLayout.build({"matrix": (32, 128), "norm": (128,)}, 1)
    unit = torch.cat([torch.eye(32, 128).flatten(), torch.ones(128)])
    step = outer_step(arithmetic, layout, unit / 0.085, rate_factor * unit, damping=Damping(rate_factor, 32))
    torch.testing.assert_close(step, torch.cat([gain * rate_factor * unit[:-128], unit[-128:]]), rtol=1e-4, atol=0)


@pytest.mark.parametrize(("rate_factor", "gain"), [(1, 0.6**-1.25), (0.707, 0.6**-1.25), (0.5, 0.5**-1.25)])
def test_run_from_scratch_is_whitened_even_at_its_own_rate(arithmetic, rate_factor, gain):
    layout = FragmentLayout.build({"matrix": (32, 128), "norm": (128,)}, 1)
    unit = torch.cat([torch.eye(32, 128).flatten(), torch.ones(128)])
    damping = Damping(rate_factor, 32, is_from_scratch=True)
    step = outer_step(arithmetic, layout, unit / 0.085, rate_factor * unit, damping=damping)
    torch.testing.assert_close(step, torch.cat([gain * rate_factor * unit[:-128], unit[-128:]]), rtol=1e-4, atol=0)


@pytest.mark.parametrize(
    ("size", "rate_share", "is_from_scratch", "boost"),
    [
        (0.031, 1, True, 1),
        (0.025, 1, True, 1.2),
        (0.001, 1, True, 0.6**-1.25),
        (0.0031, 0.1, True, 1),  # A usual rate has decayed.
        (0.0025, 0.1, True, 1.2),
        (0.001, 0, True, 1),
        (0.001, 1, False, 1),
    ],
)
def test_very_low_peak_rate_gets_longer_steps_from_scratch(arithmetic, size, rate_share, is_from_scratch, boost):
    layout, value = FragmentLayout.build({"bias": (8,)}, 1), torch.ones(8)
    step = outer_step(arithmetic, layout, value, size * value, damping=Damping(1.0, 32, is_from_scratch, rate_share))
    torch.testing.assert_close(step, FULL_BOOST * boost * size * value)


@pytest.mark.parametrize(("size", "boost"), [(0.085, 1), (0.14, 0.81906), (0.16, 0.5 ** (1 / 3))])
def test_noisy_damped_step_is_shortened(arithmetic, size, boost):
    layout, value = FragmentLayout.build({"bias": (8,)}, 1), torch.ones(8)
    step = outer_step(arithmetic, layout, value, 0.5 * size * value, damping=Damping(0.5, 32))
    torch.testing.assert_close(step, boost * size * value)


@pytest.mark.parametrize(
    ("num_learners", "is_from_scratch", "power"),
    [(2, True, 1 / 3), (4, True, 1 / 3), (5, True, 5 / 12), (11, True, 11 / 12), (13, True, 1), (13, False, 1 / 3)],
)
def test_only_a_large_fleet_from_scratch_shortens_a_step_further(arithmetic, num_learners, is_from_scratch, power):
    layout, value = FragmentLayout.build({"bias": (8,)}, 1), torch.ones(8)
    step = outer_step(arithmetic, layout, value, 0.5 * value, num_learners, damping=Damping(0.5, 32, is_from_scratch))
    torch.testing.assert_close(step, 0.5**power * value)


@pytest.mark.parametrize(("at_step", "boost"), [(143, 1), (144, FULL_BOOST)])
def test_large_updates_that_agree_are_boosted_only_after_six_intervals(arithmetic, at_step, boost):
    value = torch.ones(8)
    outer = OuterSteps(value, FragmentLayout.build({"bias": (8,)}, 1), SyncerConfig(), arithmetic)
    outer.optimizer.load_state_dict({"momentum": torch.full((8,), 1e-6)})
    outer.step(torch.full((8,), 0.1), 4, num_steps=24, outer_step=at_step)
    nesterov = 1.35 / math.sqrt(1.35**2 + 0.35**4 / (1 - 0.35**2))
    assert (1 - value).tolist() == pytest.approx([0.1 * boost * nesterov] * 8, rel=1e-4)


@pytest.mark.parametrize(
    ("num_steps", "cosine", "share"),
    [(24, -1, 1), (24, 0.24, 1), (24, 0.4, 0.64), (24, 0.85, 0.04), (8, 0.49, 1), (8, 0.75, 0.25), (0, 1, 1e-6)],
)
def test_only_the_noise_of_an_update_counts_for_its_size(arithmetic, num_steps, cosine, share):
    layout = FragmentLayout.build({"bias": (2,)}, 1)
    optimizer = OuterSteps(torch.tensor([6.0, 8]), layout, SyncerConfig(), arithmetic).optimizer
    optimizer.load_state_dict({"momentum": torch.tensor([3.0, 0])})
    update = torch.tensor([cosine, math.sqrt(1 - cosine**2)])
    descent = optimizer.step(arithmetic, update, Context(num_learners=4, num_steps=num_steps))
    assert descent.update_size == pytest.approx(share / 10, rel=1e-5)


@pytest.mark.parametrize(
    ("first_step", "num_steps", "rate_factor", "momentum"),
    [
        (500, 0, 1, 0),
        (500, 6, 1, 0.0875),
        (500, 24, 1, 0.35),
        (500, 100, 1, 0.35),
        (500, 24, 0.5, 0.525),
        (47, 24, 1, 0),
        (48, 24, 1, 0.35),
    ],
)
def test_momentum_grows_with_the_interval_and_the_damping(first_step, num_steps, rate_factor, momentum):
    state = GlobalState(FragmentLayout.build({"bias": (2,)}, 1), SyncerConfig(num_fragments=1, outer_boost=0), 1)
    state.set_initial(0, torch.zeros(2))
    updates, damping = dict.fromkeys(range(4), ""), Damping(rate_factor, 32) if rate_factor < 1 else None
    state.merge(0, torch.tensor([1.0, 0]), Version(1, first_step), updates)
    before = state.values[0].clone()
    state.merge(0, torch.tensor([0, rate_factor * 1.0]), Version(1, first_step + num_steps), updates, damping=damping)
    step = before - state.values[0]
    torch.testing.assert_close(normalize(step, dim=0), normalize(torch.tensor([momentum**2, 1.0 + momentum]), dim=0))


@pytest.mark.parametrize(
    ("settings", "noise_gain", "lasting_gain"),
    [({}, FULL_BOOST, 1.1343 * FULL_BOOST), ({"outer_boost": 0}, 0.9352, 1.0608)],  # The latter keeps a length of √2.
)
def test_momentum_lengthens_only_a_lasting_direction(arithmetic, settings, noise_gain, lasting_gain):
    value = torch.full((21,), 100.0)
    outer = OuterSteps(value, FragmentLayout.build({"bias": (21,)}, 1), SyncerConfig(**settings), arithmetic)
    for noise in torch.eye(20):
        before = value.clone()
        outer.step(torch.cat([noise, torch.ones(1)]), 4, num_steps=24)
    step = before - value
    assert (float(step[:-1].norm()), float(step[-1])) == pytest.approx((noise_gain, lasting_gain), abs=2e-4)


def test_adapter_does_not_follow_its_earlier_updates(arithmetic):
    layout = FragmentLayout.build({"factor": (2, 64)}, 1, adapters=["factor"])
    value = torch.ones(128)
    outer = OuterSteps(value, layout, SyncerConfig(), arithmetic)
    for update in torch.eye(2, 128):
        outer.step(update / 100, 4)
    assert value[:3].tolist() == pytest.approx([1 - ADAPTER_BOOST / 100] * 2 + [1])


@pytest.mark.parametrize("rank", [1, 16])
def test_declared_adapter_is_stored_with_the_run(rank):
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 1))
    assert ModelParameters(model).adapters == ()
    config = peft.LoraConfig(r=rank, target_modules=["0"], modules_to_save=["1"], bias="lora_only")
    parameters = ModelParameters(peft.get_peft_model(model, config))
    hello = Hello(
        incarnation="0",
        host="",
        shapes=tuple(parameters.shapes.items()),
        adapters=parameters.adapters,
        constants_digest="",
        total_steps=1,
        num_shards=None,
        library_version="",
        global_step=0,
        held=(),
    )
    spec = RunSpec.from_first(SyncerConfig(), 0, hello)
    factors = {f"base_model.model.0.lora_{side}.default.weight" for side in "AB"}
    assert spec.layout.adapters == RunSpec.from_dict(spec.to_dict()).layout.adapters == factors
    assert set(spec.layout_event().adapters) == factors
