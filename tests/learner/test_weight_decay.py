"""Tests for the scaling of a learner's weight decay."""

import pytest
import torch
from whole.in_process_world import World, make_model, parameters

from hf_diloco.core.settings import SyncerConfig, config_from_dict, config_to_dict
from hf_diloco.learner.weight_decay import scale_weight_decay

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


def test_run_of_an_earlier_release_keeps_its_decay():
    stored = config_to_dict(SyncerConfig(expected_learners=4))
    del stored["weight_decay_exponent"]
    assert config_from_dict(stored).weight_decay_factor == 1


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
