"""Tests for buffers that change during training, such as running statistics."""

import threading
from pathlib import Path

import pytest
import torch
from in_process_world import World
from peft import LoraConfig, PeftModel, get_peft_model
from support.children import DEADLINE_SECONDS
from torch import nn

from hf_diloco.integrations.shared.saving.model_files import model_files
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.syncer.export.model_directory import export_model
from hf_diloco.syncer.status.completeness import is_incomplete

pytestmark = pytest.mark.fast


class Counting(nn.Module):
    """A model with a batch norm, a buffer that training changes and a constant buffer."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.norm, self.head = nn.BatchNorm1d(4), nn.Linear(4, 2)
        self.register_buffer("seen", torch.zeros(()))
        self.register_buffer("scale", torch.ones(2))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.seen += 1
        return self.head(self.norm(inputs)) * self.scale


def train_some(
    world: World,
    learner_id: int,
    num_steps: int,
    *,
    ends: str = "leaves",
    steps: int = 10_000,
    model: nn.Module | None = None,
    num_shards: int = 4,
) -> None:
    model = Counting() if model is None else model
    learner = world.learner(learner_id, model=model, steps=steps, num_shards=num_shards)
    learner.join()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for _ in range(num_steps):
        inputs = torch.randn(8, 4) + learner_id + 1
        nn.functional.mse_loss(model(inputs), inputs[:, :2]).backward()
        optimizer.step()
        optimizer.zero_grad()
        threading.Event().wait(0.003)
        if not learner.step(tokens=8):
            break
    if ends == "finishes":
        assert learner.finish()
    elif ends == "leaves":
        learner.leave("enough", drain_seconds=DEADLINE_SECONDS)
    else:
        learner.close()


def between(value: torch.Tensor, ends: list[torch.Tensor]) -> bool:
    """Return whether a value lies strictly between the learners' values."""
    low, high = torch.stack(ends).min(0).values, torch.stack(ends).max(0).values
    return bool(((low < value) & (value < high)).all())


def test_buffers_are_averaged_when_all_learners_leave(tmp_path: Path) -> None:
    world = World(tmp_path, expected_learners=2, num_fragments=2, sync_every=4)

    # With more steps, the values of a learner that leaves long before the other one would expire.
    world.start(train_some, world, 0, 2)
    world.start(train_some, world, 1, 3)
    world.join()
    _, auxiliary, _ = world.syncer.model()
    for name in ("norm.running_mean", "seen"):
        assert between(auxiliary[name], [world.models[who].get_buffer(name) for who in (0, 1)]), name
    assert auxiliary["norm.num_batches_tracked"] == 2, "of the first learner"
    assert torch.equal(auxiliary["scale"], torch.ones(2))
    assert not world.tape("warning")


def test_final_learner_buffers_match_exported_model(tmp_path: Path) -> None:
    world = World(tmp_path, expected_learners=2, num_fragments=2, sync_every=4)
    for learner_id in (0, 1):
        world.start(train_some, world, learner_id, 20, steps=20, ends="finishes")
    world.join()
    _, auxiliary, _ = world.syncer.model()
    assert auxiliary["norm.running_mean"].all()
    for learner_id in (0, 1):
        torch.testing.assert_close(dict(world.models[learner_id].named_buffers()), dict(auxiliary), rtol=0, atol=0)


def test_buffers_of_finished_learners_take_precedence(tmp_path: Path) -> None:
    world = World(tmp_path, expected_learners=2, num_fragments=2, sync_every=4)
    world.start(train_some, world, 0, 10, steps=60)
    world.start(train_some, world, 1, 60, steps=60, ends="finishes")
    world.join()
    _, auxiliary, _ = world.syncer.model()
    for name in ("norm.running_mean", "norm.num_batches_tracked", "seen"):
        assert torch.equal(auxiliary[name], world.models[1].get_buffer(name)), name


def normalized() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))


def test_exported_adapter_has_the_statistics_that_it_was_trained_with(tmp_path: Path) -> None:
    world = World(tmp_path, num_fragments=2, sync_every=4)
    model = get_peft_model(normalized(), LoraConfig(r=2, target_modules=["1"]))
    world.start(train_some, world, 0, 8, steps=8, ends="finishes", model=model)
    world.join()
    values, auxiliary, _ = world.syncer.model()
    export_model(values, auxiliary, model_files(ModelParameters(model)), tmp_path / "adapter")
    loaded = PeftModel.from_pretrained(normalized(), tmp_path / "adapter")
    assert loaded.get_base_model()[0].num_batches_tracked == 8
    inputs = torch.ones(2, 4)
    torch.testing.assert_close(loaded(inputs), model.eval()(inputs))


@pytest.mark.parametrize("is_persistent", [True, False])
def test_resized_buffer_makes_the_run_incomplete_unless_it_is_a_cache(tmp_path: Path, is_persistent: bool) -> None:
    def grow(module: nn.Module, *_: object) -> None:
        module.history = torch.cat([module.history, torch.ones(1)])

    model = Counting()
    model.register_buffer("history", torch.ones(1), persistent=is_persistent)
    model.register_forward_hook(grow)
    world = World(tmp_path, num_fragments=2, sync_every=4)
    world.start(train_some, world, 0, 8, steps=8, ends="finishes", model=model, num_shards=1)
    world.join()
    status = world.directory.load_status()
    assert status.state == "finished"
    assert status.outdated_tensors == ({"history": 0} if is_persistent else {})
    assert is_incomplete(status) == is_persistent


@pytest.mark.parametrize("is_persistent", [True, False])
def test_buffer_of_the_last_step_makes_the_run_incomplete_unless_it_is_a_cache(
    tmp_path: Path, is_persistent: bool
) -> None:
    def create(module: nn.Module, *_: object) -> None:
        if module.seen == 7:
            module.register_buffer("center", torch.ones(1), persistent=is_persistent)

    model = Counting()
    model.register_forward_hook(create)
    world = World(tmp_path, num_fragments=2, sync_every=4)
    world.start(train_some, world, 0, 7, steps=7, ends="finishes", model=model, num_shards=1)
    world.join()
    status = world.directory.load_status()
    assert (status.state, status.tokens.lost) == ("finished", 0)
    assert status.outdated_tensors == ({"center": 0} if is_persistent else {})
    assert is_incomplete(status) == is_persistent


def test_warns_if_no_learner_uploads_buffers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hf_diloco.core.auxiliary.MAX_FOLLOWED_BYTES", 0)
    world = World(tmp_path, num_fragments=2, sync_every=4)
    learner = world.start(train_some, world, 0, 30, ends="is gone")
    learner.join(DEADLINE_SECONDS)
    world.syncer.stop()
    world.join()
    (warning,) = world.tape("warning")
    assert "norm.num_batches_tracked, norm.running_mean, norm.running_var" in warning["text"]
    _, auxiliary, _ = world.syncer.model()
    assert torch.equal(auxiliary["norm.running_mean"], torch.zeros(4))
