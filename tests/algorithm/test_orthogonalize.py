import pytest
import torch
from support.outer_steps import OuterSteps

from hf_diloco.algorithm.codec import decode, encode
from hf_diloco.algorithm.orthogonalize import orthogonalize_
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import WIRE_FORMATS, SyncerConfig

pytestmark = pytest.mark.fast


def random(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape)))


def fragment_of(tensor):
    return FragmentLayout.build({"layer.weight": tensor.shape}, 1).fragments[0]


def orthogonalized(tensor, wire_format="fp32", skipped=()):
    flat = tensor.flatten().clone()
    orthogonalize_(flat, fragment_of(tensor), wire_format, skipped=skipped)
    return flat.view(tensor.shape)


def by_svd(matrix, rank=None):
    left, _, right = torch.linalg.svd(matrix.double(), full_matrices=False)
    polar = (left[:, :rank] @ right[:rank]).float()
    return polar * matrix.norm() / polar.norm()


@pytest.mark.parametrize("shape", [(32, 100), (8, 768), (2, 64), (70, 90), (33, 64), (96, 4096)])
@pytest.mark.parametrize("scale", [1e-9, 1.0, 1e12])
def test_blocks_become_scaled_polar_factors(shape, scale):
    matrix = random(*shape) * torch.linspace(1, 4, shape[0])[:, None]
    expected = torch.cat([by_svd(block) for block in matrix.split(32)])
    assert torch.allclose(orthogonalized(matrix * scale) / scale, expected, atol=1e-3)
    assert torch.allclose(orthogonalized(matrix.T * scale) / scale, expected.T, atol=1e-3)


@pytest.mark.parametrize("shape", [(8, 4, 3, 3), (8, 20, 3)])
def test_convolution_kernel_is_flattened_per_output_channel(shape):
    kernel = random(*shape)
    assert torch.allclose(orthogonalized(kernel).flatten(1), by_svd(kernel.flatten(1)), atol=1e-4)


def test_stacked_experts_are_orthogonalized_separately():
    experts = random(3, 16, 48) * torch.tensor([1.0, 0.0, 5.0])[:, None, None]
    assert torch.allclose(orthogonalized(experts), torch.stack([by_svd(expert) for expert in experts]), atol=1e-4)


@pytest.mark.parametrize("shape", [(), (7,), (1, 9), (9, 1), (1, 1, 9)])
def test_vectors_are_unchanged(shape):
    assert torch.equal(orthogonalized(random(*shape)), random(*shape))


def test_skipped_matrices_are_unchanged():
    assert torch.equal(orthogonalized(random(50, 8), skipped=["layer.weight"]), random(50, 8))


@pytest.mark.parametrize("scale", [0.0, 1e-30, 1e25])
def test_zero_and_extreme_updates_are_unchanged(scale):
    assert torch.equal(orthogonalized(random(8, 20) * scale), random(8, 20) * scale)


@pytest.mark.parametrize("wire_format", WIRE_FORMATS)
@pytest.mark.parametrize("rank", [1, 3])
def test_rounding_noise_is_not_amplified(wire_format, rank):
    exact = random(32, rank) @ random(rank, 1024)
    sent = decode(encode(exact, wire_format), wire_format, exact.shape)
    error = orthogonalized(sent, wire_format=wire_format) - by_svd(exact, rank)
    assert error.norm() <= 1.1 * (sent - exact).norm() + 1e-5 * exact.norm()


@pytest.mark.parametrize("rank", [1, 3])
def test_rounding_noise_in_the_mean_of_two_even_int4_updates_is_not_amplified(rank):
    updates = random(32, rank) @ (random(rank, 1024) + 0.5 * random(2, rank, 1024))
    exact = updates.mean(0)
    sent = decode(encode(updates, "int4-even"), "int4-even", updates.shape).mean(0)
    error = orthogonalized(sent, wire_format="int4-even") - by_svd(exact, rank)
    assert error.norm() <= 1.1 * (sent - exact).norm()


def test_result_is_independent_of_thread_count():
    before, results = torch.get_num_threads(), []
    try:
        for num_threads in (1, 3):
            torch.set_num_threads(num_threads)
            results.append(orthogonalized(random(32, 16384)))
            assert torch.get_num_threads() == num_threads
    finally:
        torch.set_num_threads(before)
    assert torch.equal(*results)


@pytest.mark.parametrize(
    ("merge", "num_learners", "is_changed"), [("rms", 2, True), ("rms", 1, False), ("rda", 2, False)]
)
def test_merge_rule_selects_orthogonalization(merge, num_learners, is_changed):
    update, value = random(8, 20), torch.zeros(160)
    layout = FragmentLayout.build({"weight": update.shape}, 1)
    OuterSteps(value, layout, SyncerConfig(merge=merge, outer_boost=0)).step(update.flatten().clone(), num_learners)
    cosine = torch.cosine_similarity(-value, update.flatten(), dim=0)
    assert (cosine < 0.999) == is_changed


def test_blocks_whose_rows_are_mostly_zero_keep_their_norm():
    lengths = torch.zeros(32, 1)
    lengths[[2, 7]] = 1e-6
    lengths[[17, 18, 28, 29]] = 1e-2
    for block in random(400, 32, 64) * lengths:
        torch.testing.assert_close(orthogonalized(block, wire_format="bf16").norm(), block.norm(), rtol=1e-3, atol=0)
