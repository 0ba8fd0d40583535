"""Tests for the upload of a new run's initial values."""

import pytest
import torch
from in_process_world import World, make_model, train
from support.children import wait_until

from hf_diloco.algorithm.codec import as_exact_bf16, decode
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.transfers.traffic import Traffic
from hf_diloco.storage.saved_run import latest_run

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
        if type(message).__name__ in ("SupplyFragment", "SupplyAuxiliary"):
            uploaded.append(payload.numel())
        carry(learner_id, message, payload, up=up)

    monkeypatch.setattr(world.hub, "_carry", record)
    world.start(train, world, 0, steps=2, model=model, lr=0.0)
    world.join()
    assert sum(uploaded) == bytes_per_value * sum(tensor.numel() for tensor in initial.values())
    parameters, auxiliary, _ = world.syncer.model()
    torch.testing.assert_close(parameters | auxiliary, initial, rtol=0, atol=0)


def test_run_begins_again_if_its_first_learner_leaves_during_the_upload(tmp_path, monkeypatch):
    world = World(tmp_path, num_fragments=2)
    carry = world.hub._carry

    def lose_end_of_upload(learner_id, message, payload, *, up):
        if not (learner_id == 0 and isinstance(message, ms.Supplied)):
            carry(learner_id, message, payload, up=up)

    monkeypatch.setattr(world.hub, "_carry", lose_end_of_upload)
    first = world.learner(0, steps=8, resumed_at=5)
    world.start(first.join, interrupted=lambda: bool(world.tape("leave")))
    wait_until(lambda: world.tape("join"), "the first learner")
    world.start(train, world, 1, steps=8)
    wait_until(lambda: len(world.tape("join")) == 2, "the second learner")
    world.hub.cut(0)
    world.join()
    first.close()

    run_spec = latest_run(world.directory).run_spec
    assert (run_spec.learner_id, run_spec.hello.resumed_at) == (1, 0)
    assert [line["learner_id"] for line in world.tape("values")] == [1]
    assert "before it had sent its model of step 5" in world.tape("warning")[0]["text"]
    assert [(row["learner_id"], row["steps"]) for row in world.syncer.status()["learners"]] == [(1, 8)]


def test_slow_first_learner_does_not_hold_up_a_fast_one(tmp_path, monkeypatch):
    world = World(tmp_path, num_fragments=2, expected_learners=2)
    carry, record = world.hub._carry, Traffic.record

    def stall_upload(learner_id, message, payload, *, up):
        if not (up and learner_id == 0 and isinstance(message, ms.SupplyFragment | ms.Supplied)):
            carry(learner_id, message, payload, up=up)

    def measure(self, member, message, now):
        record(self, member, message, now)
        member.upload_meter._usual = 10.0 if member.learner_id == 0 and not member.healed else 0.0

    monkeypatch.setattr(world.hub, "_carry", stall_upload)
    monkeypatch.setattr(Traffic, "record", measure)
    models = make_model(width=16), make_model(width=16)
    world.start(train, world, 0, steps=8, model=models[0])
    wait_until(lambda: world.tape("join"), "the first learner")
    world.start(train, world, 1, steps=8, model=models[1])
    world.join()
    assert [line["learner_id"] for line in world.tape("values")] == [1]
    assert len(world.tape("layout")) == 1
    assert all(row["tokens_merged"] for row in world.syncer.status()["learners"])
