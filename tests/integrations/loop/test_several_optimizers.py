"""Tests a loop that trains the matrices of its model with Muon, and the other parameters with AdamW."""

import pytest
import torch
from test_attached_loop import accelerator, assert_holds_global, assert_rejected, coverage, linear  # noqa: F401
from torch import nn
from torch.utils.data import DataLoader

from hf_diloco.learner.optimizer.joint import JointOptimizer
from hf_diloco.learner.optimizer.step_scaling import StepScaling
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast

NUM_EXAMPLES = 48


def model_and_optimizers(factor=1.0, decay=0.1):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2))
    matrices, vectors = ([one for one in model.parameters() if one.dim() == dim] for dim in (2, 1))
    muon = torch.optim.Muon(matrices, 0.02 * factor, weight_decay=decay)
    return model, [muon, torch.optim.AdamW(vectors, 0.01 * factor, weight_decay=decay)]


def train(own, num_epochs=2, steps_adam=lambda number: True):
    model, optimizers = model_and_optimizers()
    num_steps = 2 * NUM_EXAMPLES // (4 * own.gradient_accumulation_steps)
    schedulers = [linear(optimizer, num_steps) for optimizer in optimizers]
    model, loader = own.prepare(model, DataLoader(torch.randn(NUM_EXAMPLES, 8), 4))
    optimizers, schedulers = own.prepare(*optimizers), own.prepare(*schedulers)
    for _ in range(num_epochs):
        for number, batch in enumerate(loader):
            with own.accumulate(model):
                own.backward((model(batch) - batch[:, :2]).square().mean())
                for optimizer, scheduler in list(zip(optimizers, schedulers, strict=True))[: 1 + steps_adam(number)]:
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
    return model


@pytest.mark.parametrize("accumulation", [1, 2])
def test_one_learner_equals_plain_training(run, accelerator, accumulation):  # noqa: F811
    expected = train(accelerator(gradient_accumulation_steps=accumulation))
    run = run()
    model = train(accelerator(run, length={"num_epochs": 2}, gradient_accumulation_steps=accumulation))
    assert_holds_global(run, model)
    assert coverage(run) == [(2 * NUM_EXAMPLES, 0, 0)]
    # Muon orthogonalizes in bf16, which amplifies the rounding of a merge. One step moves a weight by about 5e-3.
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=1e-3)


def test_steps_after_the_end_of_the_run_change_no_parameter(run, accelerator):  # noqa: F811
    run = run()
    assert_holds_global(run, train(accelerator(run, length={"num_epochs": 2}), num_epochs=3))


def test_optimizers_that_step_unequally_often_are_rejected(run, accelerator, capsys):  # noqa: F811
    own = accelerator(run(), length={"num_epochs": 2})
    assert_rejected(capsys, lambda: train(own, steps_adam=lambda number: number % 2), "Muon takes a second one")


def test_schedule_applies_to_every_member():
    def step(model, optimizers):
        model(torch.ones(1, 8)).sum().backward()
        for optimizer in optimizers:
            optimizer.step()
        return model.state_dict()

    expected = step(*model_and_optimizers(factor=0.25, decay=0.05))
    model, optimizers = model_and_optimizers()
    scaling = StepScaling(JointOptimizer(optimizers))
    scaling.begin(1.0)
    scaling.schedule = Schedule(rate_factor=0.25, decay_factor=0.5)
    torch.testing.assert_close(step(model, optimizers), expected)
    assert scaling.learning_rate == 0.25 * 0.02
    assert [optimizer.param_groups[0]["lr"] for optimizer in optimizers] == [0.02, 0.01]
