"""Tests whitening with 8-bit products against the fp32 implementation, which tests/algorithm compares with an SVD."""

import numpy as np
import pytest
import torch

from hf_diloco.algorithm import whitening as reference
from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.kernels import fused, whitening
from hf_diloco.algorithm.kernels.compiler import has_avx2
from hf_diloco.algorithm.kernels.inverse import negative_inverse_
from hf_diloco.algorithm.kernels.pool import Pool
from hf_diloco.algorithm.kernels.products import CHUNK, Codes, add_product_
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Shares, Version
from hf_diloco.storage.global_model.state import GlobalState

pytestmark = [pytest.mark.fast, pytest.mark.skipif(not has_avx2(), reason="needs AVX2")]


def noise(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def update(num_rows, num_columns):
    """Return a matrix whose singular values fall as those of a merged update do."""
    rank = min(num_rows, num_columns)
    return 1e-3 * noise(num_rows, rank) * torch.arange(1, rank + 1) ** -0.6 @ noise(rank, num_columns, seed=1)


def whitened(tensors, block_rows=10**6, num_threads=None):
    """Whiten a fragment, in fp32 unless it gets threads."""
    (fragment,) = FragmentLayout.build({name: tensor.shape for name, tensor in tensors.items()}, 1).fragments
    step = torch.cat([tensors[part.name].flatten() for part in fragment.slices])
    if num_threads is None:
        reference.whiten_(step, fragment, Damping(0.42, block_rows))
    else:
        whitening.whiten_(step, fragment, Damping(0.42, block_rows), Pool(num_threads))
    return step


def error(tensor, block_rows=10**6):
    found, expected = (whitened({"weight": tensor}, block_rows, num_threads).double() for num_threads in (1, None))
    return float((found - expected).norm() / expected.norm())


def codes_of(matrix):
    codes = Codes.empty(*matrix.shape)
    codes.fill(matrix.numpy())
    return codes


def decoded(codes):
    panels = torch.from_numpy(codes.panels)
    integers = panels[..., : 8 * CHUNK].unflatten(2, (32, 8, 4)).double() - 64
    scales = panels[..., -32:].contiguous().view(torch.float32).double()
    return (integers * scales[:, :, None, :, None]).permute(0, 3, 1, 2, 4).reshape(codes.shape)


OPERANDS = {
    "noise": noise(128, 256),
    "equal values, whose sums are the largest": torch.ones(128, 256) * noise(128, 1),
    "signs": noise(1, 256).sign() * noise(128, 1),
    "eight equal outliers": (torch.arange(256) % 32 < 2) * noise(128, 1),
    "heavy tails": noise(128, 256) ** 5,
}


@pytest.mark.parametrize("name", OPERANDS)
@pytest.mark.parametrize("is_transposed", [False, True])
def test_product_of_the_codes_never_overflows(name, is_transposed):
    matrix = OPERANDS[name].T.contiguous().T if is_transposed else OPERANDS[name]
    codes, product = codes_of(matrix), torch.ones(128, 128)
    add_product_(product.numpy(), codes, codes, factor=-2)
    rounded = decoded(codes)
    assert (rounded - matrix).norm() < 0.03 * matrix.norm()
    lengths = rounded.norm(dim=1)
    assert ((product - (1 - 2 * rounded @ rounded.T)).abs() <= 1e-6 * (1 + 2 * lengths * lengths[:, None])).all()


@pytest.mark.parametrize(
    "shape", [(1, 9), (2, 700), (40, 70), (70, 40), (128, 128), (333, 601), (601, 333), (640, 640)]
)
def test_odd_shapes_are_close_to_fp32(shape):
    assert error(update(*shape)) < 0.06


def test_blocks_experts_and_convolutions_are_close_to_fp32():
    assert error(update(300, 400), block_rows=150) < 0.05
    assert error(update(400, 301), block_rows=76) < 0.05
    assert error(torch.stack([update(20, 130), 100 * update(20, 130), torch.zeros(20, 130)])) < 0.05
    assert error(update(24, 36).view(24, 4, 3, 3)) < 0.05


def test_tied_embedding_with_rare_and_unused_tokens():
    """It is larger than a slab, and its rows are the columns that the products sum over."""
    embedding = update(40_000, 130) * torch.arange(1, 40_001)[noise(40_000).argsort(), None] ** -0.5
    embedding[::3] = 0
    found, expected = (whitened({"embed_tokens.weight": embedding}, num_threads=n).view(-1, 130) for n in (1, None))
    assert not found[::3].any()
    row_errors = (found - expected).norm(dim=1) / expected.norm(dim=1)
    assert row_errors.nanmedian() < 0.04
    assert row_errors.nan_to_num().max() < 0.15


@pytest.mark.parametrize("factor", [30, 1e4])
@pytest.mark.parametrize(
    "where", [np.s_[5, 7], np.s_[5], np.s_[:, 7], np.s_[:3]], ids=["value", "row", "column", "rows"]
)
def test_outliers_are_close_to_fp32(where, factor):
    matrix = update(300, 500)
    matrix[where] *= factor
    assert error(matrix) < 0.08


@pytest.mark.parametrize("scale", [0, 1e-30, 1e-12, 1, 1e17, 1e19])
def test_degenerate_update_stays_bounded_and_keeps_its_zero_rows(scale):
    matrix = torch.zeros(300, 310)
    matrix[::100] = scale
    result = whitened({"weight": matrix}, num_threads=1).view_as(matrix)
    assert torch.equal(result != 0, matrix != 0)
    assert result.max() <= 2.4 * scale
    assert result[::100].min() >= 0.3 * scale


def test_bits_depend_neither_on_the_threads_nor_on_the_other_matrices():
    tensors = {"up": update(900, 400), "down": update(400, 900), "key": update(128, 400), "norm": noise(400)}
    expected = whitened(tensors, num_threads=1)
    assert torch.equal(whitened(tensors, num_threads=5), expected)
    assert torch.equal(whitened(tensors, num_threads=2), expected)


def test_inverse_needs_only_the_lower_tiles():
    rows = update(640, 700)
    gram = rows @ rows.T / rows.square().sum(1).mean() + 0.2 * torch.eye(640)
    expected = torch.linalg.inv(gram)
    for stage in negative_inverse_(gram.add_(torch.full_like(gram, torch.nan).triu_(CHUNK))):
        for task in stage:
            task()
    assert (gram + expected).tril().norm() < 0.01 * expected.tril().norm()


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.parametrize("rank", [1, 64])
def test_width_of_8192_with_the_worst_condition(rank):
    """With a known spectrum, the expected result needs no inverse."""
    left, right = (torch.linalg.qr(noise(8192, rank, seed=seed)).Q for seed in (0, 1))
    matrix = left @ right.T
    gain = 0.42 + (1 / 0.42 - 0.42) * 1.2 / (8192 / rank + 0.2)
    found = whitened({"weight": matrix}, num_threads=2).view_as(matrix)
    assert float((left.T @ found @ right).diagonal().mean()) == pytest.approx(gain, rel=0.05)
    assert (found - gain * matrix).norm() < 0.15 * matrix.norm()


@pytest.mark.parametrize(("has_avx2", "name"), [(False, "fused-1-fp32"), (True, "fused-1")])
def test_name_tells_whether_the_processor_whitens_in_fp32(monkeypatch, has_avx2, name):
    def step(arithmetic):
        state = GlobalState(FragmentLayout.build({"weight": (64, 96)}, 1), SyncerConfig())
        state.arithmetic = arithmetic
        state.merge(0, update(64, 96).flatten(), Version(1, 24), {0: ""}, Shares(4), damping=Damping(0.5, 64))
        return state.values[0]

    monkeypatch.setattr(fused, "has_avx2", lambda: has_avx2)
    arithmetic = fused.FusedArithmetic(Pool(1))
    found, expected = step(arithmetic), step(fused.FusedArithmetic(Pool(1), may_quantize=False))
    assert (arithmetic.name, torch.equal(found, expected)) == (name, not has_avx2)
    assert (found - expected).norm() < 0.05 * expected.norm()


@pytest.mark.parametrize("fault", [None, "wrong kernel", "edited reference"])
def test_syncer_whitens_in_fp32_if_the_kernels_fail_its_startup_check(monkeypatch, caplog, fault):
    monkeypatch.setenv("HF_DILOCO_KERNELS", "always")
    if fault == "wrong kernel":
        monkeypatch.setattr(whitening, "add_product_", lambda out, *_, **__: out.fill(0))
    elif fault == "edited reference":
        monkeypatch.setattr(reference, "RIDGE", 2 * reference.RIDGE)
    state = GlobalState(FragmentLayout.build({"weight": (64, 96)}, 1), SyncerConfig())
    state.compile_kernels()
    assert state.arithmetic.name == ("fused-1-fp32" if fault else "fused-1")
    assert ("8-bit kernels disagree" in caplog.text) == bool(fault)
