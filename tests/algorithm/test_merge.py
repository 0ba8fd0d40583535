import math
from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from hf_diloco.algorithm.codec import Encoded, slabs
from hf_diloco.algorithm.kernels import recorded_arithmetic
from hf_diloco.algorithm.merge import MergeAccumulator
from hf_diloco.algorithm.weighting import token_weight
from hf_diloco.core.fragments import FragmentLayout

pytestmark = pytest.mark.fast

SEEDS = st.integers(0, 2**32 - 1)
WEIGHTS = st.lists(st.floats(1e-3, 1e12), min_size=1, max_size=6)


def updates(seed, num_updates, shape=(5, 7)):
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(shape, generator=generator) * 10.0 ** (index % 3) for index in range(num_updates)]


def merged_by(rule, tensors, weights):
    """Merge as a run does, and check that PyTorch and the kernels agree."""
    (fragment,) = FragmentLayout.build({"weight": tensors[0].shape}, 1).fragments
    results = []
    for name in ("tensor", "fused-1"):
        accumulator = recorded_arithmetic(name).new_accumulator(fragment, rule, None)
        for tensor, weight in zip(tensors, weights, strict=True):
            accumulator.add(Encoded.of_fp32(tensor.flatten()), weight)
        results.append(accumulator.result().view_as(tensors[0]))
    largest = max(float(tensor.abs().max()) for tensor in tensors)
    torch.testing.assert_close(*results, rtol=0, atol=1e-4 * largest)
    return results[0]


radial_directional_average = partial(merged_by, "rda")
weighted_average = partial(merged_by, "average")


def reference_rda(tensors, weights):
    """Compute the RDA equation directly, row by row in fp64."""
    if tensors[0].dim() > 1:
        return torch.stack([reference_rda(rows, weights) for rows in zip(*tensors, strict=True)])
    wide = [tensor.double() for tensor in tensors]
    norm = sum(w * t.norm() for w, t in zip(weights, wide, strict=True)) / sum(weights)
    direction = sum(w * t / t.norm() for w, t in zip(weights, wide, strict=True) if t.norm() > 0) / sum(weights)
    return norm * direction / direction.norm()


def assert_near(got, expected, tolerance=2e-6):
    assert got.shape == expected.shape
    assert (got.double() - expected.double()).norm() <= tolerance * expected.double().norm()


@settings(deadline=None)
@given(SEEDS, WEIGHTS)
def test_averages_match_reference_formulas(seed, weights):
    tensors = updates(seed, len(weights))
    assert_near(radial_directional_average(tensors, weights), reference_rda(tensors, weights))
    plain = sum(w * t.double() for w, t in zip(weights, tensors, strict=True)) / sum(weights)
    scale = max(t.norm() for t in tensors)
    assert (weighted_average(tensors, weights) - plain).norm() <= 2e-6 * scale


def test_orthogonal_updates_keep_their_norm():
    tensors = [3 * row for row in torch.eye(4)]
    merged = radial_directional_average(tensors, [1.0] * 4)
    assert torch.allclose(merged, torch.full((4,), 1.5))  # norm 3; the plain average has 1.5
    assert weighted_average(tensors, [1.0] * 4).norm() == pytest.approx(1.5)


@settings(deadline=None)
@given(SEEDS, WEIGHTS)
def test_merging_identical_updates_returns_the_same_update(seed, weights):
    (update,) = updates(seed, 1)
    assert torch.equal(weighted_average([update] * len(weights), weights), update)
    assert_near(radial_directional_average([update] * len(weights), weights), update, 1e-6)


@settings(deadline=None)
@given(SEEDS, st.floats(1e-3, 1e12))
def test_single_update_is_unchanged(seed, weight):
    (update,) = updates(seed, 1)
    assert torch.equal(weighted_average([update], [weight]), update)
    assert torch.equal(radial_directional_average([update], [weight]), update)


@settings(deadline=None)
@given(SEEDS, WEIGHTS, st.floats(1e-6, 1e6))
def test_merge_is_invariant_to_weight_scale(seed, weights, factor):
    tensors = updates(seed, len(weights))
    scaled = [weight * factor for weight in weights]
    assert_near(radial_directional_average(tensors, scaled), radial_directional_average(tensors, weights))


@pytest.mark.parametrize("factor", [1e-42, 1e-30, 1e30, 1e36])
def test_merge_handles_tiny_and_huge_updates(factor):
    tensors = [tensor * factor for tensor in updates(0, 3)]
    assert_near(
        radial_directional_average(tensors, [1.0, 2.0, 3.0]),
        reference_rda(tensors, [1.0, 2.0, 3.0]),
        1e-3 if factor < 1e-37 else 2e-6,
    )


def test_norm_of_a_large_tensor_is_exact():
    # In fp32, adding the squares of 1e-4 to that of 1 one by one would lose them all.
    update = torch.full((3_000_000,), 1e-4)
    update[0] = 1.0
    merged = radial_directional_average([update, torch.zeros_like(update)], [1.0, 1.0])
    assert merged[0] == pytest.approx(0.5, rel=1e-6)
    merged = radial_directional_average([update, -0.5 * update, update], [1.0, 1.0, 1.0])
    assert merged.double().norm() == pytest.approx(update.double().norm().item() * 2.5 / 3, rel=1e-6)


def test_opposing_updates_merge_to_zero():
    (update,) = updates(0, 1, (1000,))
    for factors, weights in (([1, -3], [1.0, 1.0]), ([1, 1, -2, -3], [0.1, 0.2, 0.2, 0.1])):
        merged = radial_directional_average([factor * update for factor in factors], weights)
        assert torch.equal(merged, torch.zeros(1000))


def test_zero_update_only_scales_down_the_result():
    (update,) = updates(0, 1)
    assert_near(radial_directional_average([torch.zeros(5, 7), update], [3.0, 1.0]), update / 4)
    assert torch.equal(radial_directional_average([torch.zeros(3), torch.zeros(3)], [1.0, 2.0]), torch.zeros(3))


def test_update_with_zero_weight_is_ignored():
    tensors = updates(0, 3)
    expected = radial_directional_average(tensors[1:], [1.0, 2.0])
    assert torch.equal(radial_directional_average(tensors, [0.0, 1.0, 2.0]), expected)


def test_scalar_parameters_are_merged():
    scalars = [torch.tensor(2.0), torch.tensor(-6.0)]
    assert weighted_average(scalars, [7.0, 1.0]) == pytest.approx(1.0)
    assert radial_directional_average(scalars, [7.0, 1.0]) == pytest.approx(2.5)


def test_inputs_are_not_changed():
    tensors = updates(0, 3)
    before = [tensor.clone() for tensor in tensors]
    radial_directional_average(tensors, [1.0, 2.0, 3.0])[0] = 7.0
    weighted_average(tensors[:1], [1.0])[0] = 7.0
    assert all(torch.equal(now, then) for now, then in zip(tensors, before, strict=True))


def test_token_weight_is_squared_tokens_over_steps():
    assert token_weight(100, 4) == 2500.0
    assert token_weight(0, 4) == 0.0
    assert token_weight(7, 0) == 0.0
    assert token_weight(10**12, 24) == pytest.approx(1e24 / 24)
    with pytest.raises(ValueError, match="must not be negative, got tokens=-1, steps=2"):
        token_weight(-1, 2)


# ------------------------------------------------------------------------------------------------ MergeAccumulator


LAYOUT = FragmentLayout.build({"a": (6, 5), "b": (), "embed": (9, 4)}, 1)
(FRAGMENT,) = LAYOUT.fragments


def add(accumulator, flat, weight):
    return accumulator.add(partial(slabs, flat), weight)


def merged(flat_updates, weights, merge="rda", fragment=FRAGMENT):
    accumulator = MergeAccumulator(fragment, merge)
    for update, weight in zip(flat_updates, weights, strict=True):
        add(accumulator, update, weight)
    return accumulator.result()


@settings(deadline=None)
@given(SEEDS, WEIGHTS)
def test_accumulator_matches_per_slice_functions(seed, weights):
    flat = updates(seed, len(weights), (FRAGMENT.num_parameters,))
    got, plain = merged(flat, weights), merged(flat, weights, "average")
    for piece in FRAGMENT.slices:
        where = slice(piece.offset, piece.offset + piece.num_parameters)
        parts = [update[where].view(piece.shape) for update in flat]
        assert torch.equal(got[where].view(piece.shape), radial_directional_average(parts, weights))
        assert torch.equal(plain[where].view(piece.shape), weighted_average(parts, weights))


@settings(deadline=None)
@given(SEEDS, WEIGHTS, st.randoms(use_true_random=False))
def test_arrival_order_affects_only_rounding(seed, weights, rng):
    generator = torch.Generator().manual_seed(seed)
    common = torch.randn(FRAGMENT.num_parameters, generator=generator)
    flat = [common + torch.randn(common.shape, generator=generator) for _ in weights]
    order = list(range(len(weights)))
    rng.shuffle(order)
    assert_near(
        merged([flat[index] for index in order], [weights[index] for index in order]), merged(flat, weights), 1e-5
    )


@pytest.mark.parametrize("slab", [1, 7, 12, 66])
def test_accumulator_handles_rows_split_across_chunks(slab):
    flat, accumulator = updates(0, 3, (FRAGMENT.num_parameters,)), MergeAccumulator(FRAGMENT, "rda")
    for update, weight in zip(flat, [1.0, 2.0, 3.0], strict=True):
        accumulator.add(partial(torch.split, update, slab), weight)
    assert_near(accumulator.result(), merged(flat, [1.0, 2.0, 3.0]))


def test_accumulator_handles_fragments_with_multiple_chunks():
    (fragment,) = FragmentLayout.build({"a": (300_001,), "b": (7,)}, 1).fragments
    flat = updates(0, 3, (300_008,))
    assert_near(
        merged(flat, [1.0, 2.0, 3.0], fragment=fragment)[:300_001],
        reference_rda([u[:300_001] for u in flat], [1.0, 2.0, 3.0]),
    )


def test_accumulator_does_not_count_zero_weight_updates():
    flat = updates(0, 2, (FRAGMENT.num_parameters,))
    accumulator = MergeAccumulator(FRAGMENT, "rda")
    add(accumulator, flat[0], 2.0)
    add(accumulator, flat[1], 0.0)
    assert (accumulator.num_updates, accumulator.total_weight) == (1, 2.0)
    assert torch.equal(accumulator.result(), flat[0])


def test_accumulator_does_not_retain_or_modify_updates():
    update = updates(0, 1, (FRAGMENT.num_parameters,))[0]
    before = update.clone()
    accumulator = MergeAccumulator(FRAGMENT, "rda")
    add(accumulator, update, 1.0)
    assert torch.equal(update, before)
    update.zero_()
    assert torch.equal(accumulator.result(), before)


@pytest.mark.parametrize("bad", [math.nan, math.inf])
@pytest.mark.parametrize("name", ["a", "embed"])
def test_non_finite_update_leaves_accumulator_unchanged(name, bad):
    good, poisoned = updates(0, 2, (FRAGMENT.num_parameters,))
    poisoned[next(piece.offset for piece in FRAGMENT.slices if piece.name == name)] = bad
    accumulator = MergeAccumulator(FRAGMENT, "rda")
    add(accumulator, good, 1.0)
    with pytest.raises(ValueError, match=f"update of fragment 0 has NaN or infinity in '{name}'"):
        add(accumulator, poisoned, 1.0)
    assert torch.equal(accumulator.result(), good)
    assert accumulator.num_updates == 1


def test_accumulator_raises_on_invalid_use():
    with pytest.raises(
        ValueError,
        match="merge must be one of rms, rda, rda-per-tensor, average, got 'median'",
    ):
        MergeAccumulator(FRAGMENT, "median")
    accumulator = MergeAccumulator(FRAGMENT, "rda")
    with pytest.raises(ValueError, match="update of fragment 0 must be 67 values, got 3"):
        add(accumulator, torch.ones(3), 1.0)
    with pytest.raises(ValueError, match="a weight must be finite and not negative, got -2"):
        add(accumulator, torch.ones(67), -2.0)
    add(accumulator, torch.ones(67), 0.0)
    with pytest.raises(ValueError, match="nothing to merge: the weights sum to zero"):
        accumulator.result()


@pytest.mark.parametrize("rule", ["rda", "rda-per-tensor", "average"])
@pytest.mark.parametrize("scales", [(1, 1, 1), (1e-20, 1e15, 0)], ids=["usual", "fp64 factors"])
def test_in_place_add_is_bitwise_identical(rule, scales):
    (fragment,) = FragmentLayout.build({"weight": (5, 7)}, 1).fragments
    copying, overwriting = MergeAccumulator(fragment, rule), MergeAccumulator(fragment, rule)
    for update, scale, weight in zip(updates(0, 3), scales, (1.0, 2.0, 3.0), strict=True):
        update.mul_(scale)
        copying.add(update, weight)
        overwriting.add(update, weight, in_place=True)
    assert torch.equal(copying.result(), overwriting.result())
