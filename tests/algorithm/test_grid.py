"""Tests the rounding and the exact download of the final parameters."""

import pytest
import torch

from hf_diloco.algorithm.grid import decode_exactly, encode_exactly, round_to_grid_
from hf_diloco.errors import MessageError

pytestmark = pytest.mark.fast


def fine_tuned(size):
    """Return a base model, the same after training, and an approximation that lacks a fifth of the change."""
    base, change, lag = torch.randn(3, size, generator=torch.Generator().manual_seed(0))
    return 0.02 * base, 0.02 * base + 1e-4 * change, 0.02 * base + 1e-4 * (change + 0.2 * lag)


def download(value, held, base):
    payload, found = encode_exactly(value, held, base), torch.empty_like(value)
    decode_exactly(payload, held, found)
    assert torch.equal(found.view(torch.int32), value.view(torch.int32))
    return 8 * len(payload) / len(value)


def test_rounded_parameters_take_about_six_bits():
    base, value, held = fine_tuned(65_536)
    before = value.clone()
    round_to_grid_(value, base)
    assert (value - before).norm() < 0.01 * (before - base).norm()
    assert download(value, held, base) < 6.5
    assert download(value, before, base) < 0.5


def test_untrained_weights_are_not_rounded():
    base, value, _ = fine_tuned(512)
    value[100:400] = base[100:400]
    round_to_grid_(value, base)
    assert torch.equal(value[100:400], base[100:400])


@pytest.mark.parametrize("size", [1, 129])
@pytest.mark.parametrize("factor", [0.0, -0.0, 1.0, 1e-40, 1e38])
def test_download_is_exact_for_any_values(size, factor):
    base, value, held = fine_tuned(size)
    download(value * factor, held, base)
    download(value, held * factor, base)


def test_truncated_download_is_rejected():
    base, value, held = fine_tuned(256)
    with pytest.raises(MessageError, match="cannot be decoded"):
        decode_exactly(encode_exactly(value, held, base)[:-3], held, value)
