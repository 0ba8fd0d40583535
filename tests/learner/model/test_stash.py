"""Tests that tensors stashed in memory or on disk are restored exactly."""

import tempfile

import pytest
import torch

from hf_diloco.learner.model import stash

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("is_writable", [True, False])
def test_stashed_tensors_are_restored_exactly(is_writable, monkeypatch, tmp_path, caplog):
    monkeypatch.setattr(stash, "_MAX_MEMORY_BYTES", 16)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path if is_writable else tmp_path / "missing"))
    tensors = [torch.rand(4), torch.rand(3, 5).bfloat16().T, torch.empty(0, 2), torch.tensor(0.1, dtype=torch.float64)]
    expected = [tensor.clone() for tensor in tensors]
    with stash.Stash() as stored:
        loaders = [stored.put(tensor) for tensor in tensors]
        for tensor in tensors:
            tensor.zero_()
        torch.testing.assert_close([load() for load in reversed(loaders)], expected[::-1], rtol=0, atol=0)
    assert caplog.text.count("Set TMPDIR") == (0 if is_writable else 1)
    assert not list(tmp_path.iterdir())
    if is_writable:
        with pytest.raises(ValueError, match="closed file"):  # so it was not kept in memory
            loaders[1]()
