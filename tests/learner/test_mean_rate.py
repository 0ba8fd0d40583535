"""Tests for the mean learning rate, which tells the syncer how large a script intends its steps to be."""

import pytest
import torch
from torch import nn

from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.optimizer.mean_rate import MeanRate

pytestmark = pytest.mark.fast


@pytest.fixture
def model():
    """A layer that is never trained, a body with three quarters of the other values, and a head."""
    return nn.Sequential(nn.Linear(3, 3).requires_grad_(False), nn.Linear(3, 3, False), nn.Linear(3, 1, False))


@pytest.mark.parametrize(
    ("is_body_frozen", "rates", "expected"),
    [
        (False, (0.1, 0.1), 1),
        (False, (0.001, 0.001), 0.01),
        (False, (torch.tensor(0.05), torch.tensor(0.05)), 0.5),
        (True, (0.1, 0.1), 0.5),
        (False, (0, 0.1), 0.5),
        (False, (None, None), 1),
    ],
)
def test_mean_follows_the_rates_and_the_frozen_layers(model, is_body_frozen, rates, expected):
    optimizer = torch.optim.SGD([{"params": layer.parameters()} for layer in model[1:]], lr=0.1)
    mean_rate = MeanRate(ModelParameters(model).stored.values(), optimizer)
    model[1].requires_grad_(not is_body_frozen)
    for group, rate in zip(optimizer.param_groups, rates, strict=True):
        group["lr"] = rate
    assert mean_rate.read() == pytest.approx(expected)


@pytest.mark.parametrize(("rate", "expected"), [(0.03, 0.3), (0.0, 0)])
def test_optimizer_may_step_copies_of_the_parameters(model, rate, expected):
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(12))], lr=0.1)
    optimizer.param_groups[0]["lr"] = rate
    found = MeanRate(ModelParameters(model).stored.values(), optimizer).read()
    assert found == pytest.approx(expected, abs=1e-9)
    assert found > 0


@pytest.mark.parametrize("key", ["lr", "initial_lr", "max_lr"])
@pytest.mark.parametrize(("rate", "expected"), [(0.40001, 4.0001), (0.41, 0)])
def test_rate_above_the_peak_at_the_start_explains_nothing(model, key, rate, expected):
    optimizer = torch.optim.SGD([{"params": model.parameters(), key: 0.4}], lr=0.1)
    mean_rate = MeanRate(ModelParameters(model).stored.values(), optimizer)
    optimizer.param_groups[0]["lr"] = rate
    assert mean_rate.read() == pytest.approx(expected, abs=1e-9)
