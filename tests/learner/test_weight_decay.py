"""Tests for the scaling of a learner's weight decay."""

from types import SimpleNamespace

import pytest
import torch
from whole.in_process_world import World, make_model, parameters

from hf_diloco.core.settings import SyncerConfig, config_from_dict, config_to_dict
from hf_diloco.integrations.shared.training_spec import describe_training
from hf_diloco.learner.optimizer.weight_decay import scale_weight_decay

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(("kind", "used"), [(torch.optim.AdamW, 0.1), (torch.optim.Adam, 0.2), (torch.optim.SGD, 0.2)])
def test_only_decoupled_decay_is_scaled_and_only_during_steps(kind, used):
    ours, expected = torch.ones(3), torch.ones(3)
    ours.grad = expected.grad = torch.tensor([-0.15, 0.0, 1.0])
    optimizer, reference = kind([ours], lr=0.1, weight_decay=0.2), kind([expected], lr=0.1, weight_decay=used)
    end = scale_weight_decay(optimizer, 0.5)
    for decay in (used, 0.2):
        reference.param_groups[0]["weight_decay"] = decay
        optimizer.step()
        reference.step()
        assert torch.equal(ours, expected)
        assert optimizer.state_dict()["param_groups"][0]["weight_decay"] == 0.2
        end()


@pytest.mark.parametrize(
    ("settings", "factor"),
    [({}, 0.5), ({"expected_learners": 1}, 1), ({"preset": "paper"}, 1), ({"weight_decay_exponent": 0}, 1)],
)
def test_factor_follows_the_number_of_learners_and_is_stored(settings, factor):
    config = SyncerConfig(**{"expected_learners": 4, **settings})
    assert config.weight_decay_factor == config_from_dict(config_to_dict(config)).weight_decay_factor == factor


def deepspeed_adam(weights, *, adam_w_mode):
    """Return an optimizer with the attributes of FusedAdam, which needs CUDA."""
    optimizer = torch.optim.Optimizer(weights, {"betas": (0.9, 0.99), "weight_decay": 0.1})
    optimizer.adam_w_mode = adam_w_mode
    return optimizer


@pytest.mark.parametrize(
    ("build", "used"),
    [
        (lambda weights: torch.optim.Muon(weights, weight_decay=0.1), 0.05),
        (lambda weights: torch.optim.Optimizer(weights, {"use_muon": True, "weight_decay": 0.1}), 0.05),
        (lambda weights: deepspeed_adam(weights, adam_w_mode=1), 0.05),
        (lambda weights: deepspeed_adam(weights, adam_w_mode=0), 0.1),
    ],
)
def test_wrapped_muon_is_scaled_and_an_l2_penalty_is_not(build, used):
    inner = build([torch.ones(2, 2)])
    groups = inner.param_groups
    wrapper = SimpleNamespace(optimizer=inner, param_groups=groups, step=lambda: groups[0]["weight_decay"])
    scale_weight_decay(wrapper, 0.5)
    assert wrapper.step() == used


def test_muon_may_name_its_decay_wd():
    class Muon(torch.optim.Optimizer):
        def step(self):
            return self.param_groups[0]["wd"]

    optimizer = Muon([torch.ones(2, 2)], {"wd": 0.1, "adamw_betas": (0.9, 0.95)})
    scale_weight_decay(optimizer, 0.5)
    assert optimizer.step() == 0.05
    assert optimizer.param_groups[0]["wd"] == 0.1
    assert "weight_decay" not in optimizer.param_groups[0]


@pytest.mark.parametrize(
    ("build", "expected"),
    [
        (torch.optim.Muon, True),
        (lambda weights: torch.optim.Optimizer(weights, {"use_muon": True}), True),
        (lambda weights: torch.optim.Optimizer(weights, {"use_muon": False}), False),
        (torch.optim.AdamW, False),
    ],
)
def test_learner_declares_muon(build, expected):
    inner = build([torch.ones(2, 2)])
    wrapper = SimpleNamespace(optimizer=inner, param_groups=inner.param_groups)
    assert describe_training(wrapper, None, 10).uses_muon == expected


def test_learner_uses_the_factor_of_its_run(tmp_path):
    world, model = World(tmp_path, expected_learners=4, start_timeout_seconds=0), make_model()
    initial = parameters(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1.0, weight_decay=0.5)
    for weight in model.parameters():
        weight.grad = torch.zeros_like(weight)
    learner = world.learner(0, model=model, steps=1, optimizer=optimizer)
    learner.join()
    optimizer.step()
    trained = parameters(model)
    learner.step(tokens=8)
    learner.finish()
    world.join()
    torch.testing.assert_close(trained, 0.75 * initial)
