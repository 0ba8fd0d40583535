"""Tests that the learners of a run clip their gradients like one combined batch."""

from types import SimpleNamespace

import pytest
import torch
from accelerate import Accelerator
from torch.nn.utils import clip_grad_norm_
from trainers import Run
from transformers import TrainerCallback

from hf_diloco.integrations.shared.clipping import GradientClipping
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast


class Norms(TrainerCallback):
    def __init__(self):
        self.clipped = []

    def on_pre_optimizer_step(self, args, state, control, model=None, **kwargs):
        self.clipped.append(float(torch.nn.utils.get_total_norm([weight.grad for weight in model.parameters()])))


@pytest.mark.parametrize(
    ("settings", "optim", "expected"),
    [
        ({}, "adamw_torch", [0.02, 0.04]),
        ({}, "sgd", [0.01, 0.01]),
        ({"outer_lr": 0.7}, "adamw_torch", [0.01, 0.01]),
    ],
)
def test_trainer_clips_a_hard_batch_for_four_learners(tmp_path, settings, optim, expected):
    run, norms = Run(tmp_path, expected_learners=4, recipe_learners=1, start_timeout_seconds=0, **settings), Norms()
    trainer = run.trainer(0, norms, max_steps=2, per_device_train_batch_size=1, max_grad_norm=0.01, optim=optim)
    for weight in trainer.model.parameters():
        weight.register_hook(lambda gradient: gradient * 1e4**trainer.state.global_step)
    # With tensor parallelism, Trainer clips without the accelerator.
    trainer._clip_grad_norm = lambda model: clip_grad_norm_(model.parameters(), trainer.args.max_grad_norm)
    try:
        run.train(trainer)
    finally:
        run.end()
    assert norms.clipped == pytest.approx(expected, rel=1e-4)
    assert trainer.args.max_grad_norm == 0.01
    assert "clip_grad_norm_" not in vars(trainer.accelerator)


def test_overflowing_norm_clips_the_gradients_to_zero(tmp_path):
    run, norms = Run(tmp_path, expected_learners=4, start_timeout_seconds=0), Norms()
    trainer = run.trainer(0, norms, max_steps=3, max_grad_norm=0.01)
    weight = next(trainer.model.parameters())
    weight.register_hook(lambda gradient: gradient + (1e25 if len(norms.clipped) == 1 else 0))
    # Before release 1.16, Accelerate passes any limit to PyTorch.
    trainer._clip_grad_norm = lambda model: clip_grad_norm_(model.parameters(), trainer.args.max_grad_norm)
    try:
        run.train(trainer)
    finally:
        run.end()
    assert norms.clipped[1] == 0
    assert norms.clipped[2] == pytest.approx(0.02, rel=0.5)


def test_loop_can_clip_parts_of_the_model_separately():
    accelerator, weights = Accelerator(cpu=True), [torch.zeros(1), torch.zeros(1)]
    learner = SimpleNamespace(schedule=Schedule(num_clipped_together=4))
    hooks = Hooks()
    _clipping = GradientClipping(accelerator, torch.optim.AdamW(weights), learner, hooks)
    for weight, norm in zip(weights, (10.0, 1000.0), strict=True):
        weight.grad = torch.tensor([norm])
        assert accelerator.clip_grad_norm_(iter([weight]), max_norm=1.0) == norm
        assert float(weight.grad) == pytest.approx(2)
    hooks.close()


def test_partial_offload_corrects_the_partitions_of_both_optimizers():
    weights = [torch.zeros(1), torch.zeros(1)]
    offloaded, kept = (torch.optim.AdamW([weight]) for weight in weights)
    zero = SimpleNamespace(optimizer=offloaded, backup_optimizer=kept, clip_grad=1.0, _global_grad_norm=10.0)
    with Hooks() as hooks:
        GradientClipping(None, zero, SimpleNamespace(schedule=Schedule(num_clipped_together=4)), hooks)
        for weight, optimizer in zip(weights, (offloaded, kept), strict=True):
            weight.grad = torch.ones(1)
            optimizer.step()
            assert float(weight.grad) == pytest.approx(2)
