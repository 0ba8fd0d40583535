import pytest
import torch
from support.outer_steps import OuterSteps

from hf_diloco.algorithm.codec import decode, encode
from hf_diloco.algorithm.orthogonalize import orthogonalize_
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import WIRE_FORMATS, config_from_stored

pytestmark = pytest.mark.fast


def random(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape)))


def fragment_of(tensor, name="layer.weight"):
    return FragmentLayout.build({name: tensor.shape}, 1).fragments[0]


def orthogonalized(tensor, name="layer.weight", wire_format="fp32"):
    flat = tensor.flatten().clone()
    orthogonalize_(flat, fragment_of(tensor, name), wire_format)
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


@pytest.mark.parametrize(
    "module", ["model.embed_tokens", "transformer.wte", "word_embeddings", "shared", "lm_head.modules_to_save.default"]
)
def test_embeddings_are_unchanged(module):
    assert torch.equal(orthogonalized(random(50, 8), f"{module}.weight"), random(50, 8))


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
    ("settings", "num_learners", "head", "is_orthogonal"),
    [
        ({"merge": "auto"}, 2, "lm_head", True),
        ({"merge": "auto"}, 1, "lm_head", False),
        ({"merge": "rda"}, 2, "lm_head", False),
        ({"merge": "auto"}, 2, "classifier", False),
        ({"merge": "auto"}, 2, "base_model.model.score.modules_to_save.default", False),
        ({"merge": "orthogonal"}, 2, "classifier", True),
    ],
)
def test_merge_rule_selects_orthogonalization(settings, num_learners, head, is_orthogonal):
    update, value = random(8, 20), torch.zeros(160)
    layout = FragmentLayout.build({"a.weight": update.shape, f"{head}.weight": update.shape}, 2)
    OuterSteps(value, layout, config_from_stored({"outer_boost": 0, **settings})).step(update.flatten(), num_learners)
    assert torch.allclose(-value.view(8, 20), by_svd(update) if is_orthogonal else update, atol=1e-4)


@pytest.mark.parametrize(
    ("settings", "num_learners", "head", "factor"),
    [
        ({"merge": "auto"}, 4, "lm_head", 1.5),
        ({"merge": "auto"}, 4, "classifier", 2),
        ({"merge": "auto"}, 2, "classifier", 2),
        ({"merge": "auto"}, 1, "classifier", 1),
        ({"merge": "auto", "outer_boost": 0.5}, 2, "classifier", 1.5),
        ({"merge": "orthogonal"}, 4, "classifier", 1.5),
    ],
)
def test_auto_gives_a_classifier_an_orthogonalized_step_with_the_full_boost(settings, num_learners, head, factor):
    update, value = random(8, 20), torch.zeros(160)
    layout = FragmentLayout.build({"a.weight": update.shape, f"{head}.weight": update.shape}, 2)
    OuterSteps(value, layout, config_from_stored(settings)).step(update.flatten(), num_learners)
    assert torch.allclose(-value.view(8, 20), factor * (by_svd(update) if num_learners > 1 else update), atol=2e-4)


def test_blocks_whose_rows_are_mostly_zero_keep_their_norm():
    lengths = torch.zeros(32, 1)
    lengths[[2, 7]] = 1e-6
    lengths[[17, 18, 28, 29]] = 1e-2
    for block in random(400, 32, 64) * lengths:
        torch.testing.assert_close(orthogonalized(block, wire_format="bf16").norm(), block.norm(), rtol=1e-3, atol=0)
