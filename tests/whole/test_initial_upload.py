"""Tests that initial values are uploaded in bf16 when the conversion is lossless."""

from __future__ import annotations

import pytest
import torch
from in_process_world import World, make_model, train

from hf_diloco.core.codec import as_exact_bf16, decode

pytestmark = pytest.mark.fast


def test_bf16_encoding_is_lossless():
    values = torch.randn(600_000, 2).bfloat16().float()[:, 0]
    values[:3] = torch.tensor([-0.0, 2.0**-133, -torch.inf])
    assert torch.equal(decode(as_exact_bf16(values), "bf16", values.shape).view(torch.int32), values.view(torch.int32))
    values[-1] = 1 + 2.0**-23
    assert as_exact_bf16(values) is None
    assert as_exact_bf16(torch.zeros(4, dtype=torch.int32)) is None


@pytest.mark.parametrize(("dtype", "bytes_per_value"), [(torch.bfloat16, 2), (torch.float32, 4)])
def test_upload_size_depends_on_value_precision(tmp_path, monkeypatch, dtype, bytes_per_value):
    world = World(tmp_path, num_fragments=2)
    model = make_model(frozen=0.3).to(dtype).float()
    initial = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    uploaded = []
    carry = world.hub._carry

    def record(learner_id, message, payload, *, up):
        if type(message).__name__ in ("SupplyFragment", "SupplyConstant"):
            uploaded.append(payload.numel())
        carry(learner_id, message, payload, up=up)

    monkeypatch.setattr(world.hub, "_carry", record)
    world.start(train, world, 0, steps=2, model=model, lr=0.0)
    world.join()
    assert sum(uploaded) == bytes_per_value * sum(tensor.numel() for tensor in initial.values())
    parameters, constants, _ = world.syncer.model()
    torch.testing.assert_close(parameters | constants, initial, rtol=0, atol=0)
