"""Tests that Adam's second moment spans the examples of the combined batch."""

import pytest
import torch

from hf_diloco.learner.step_scaling import StepScaling
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast


class Lion(torch.optim.Adam):
    """Stands for an optimizer whose betas have another meaning than Adam's."""


def train(kind, betas, schedule=None):
    """Return the weight after a large gradient and several small ones, and the betas that the optimizer then has."""
    weight = torch.zeros(1, dtype=torch.float64, requires_grad=True)
    optimizer = kind([weight], lr=0.1, betas=betas)
    if schedule:
        scaling = StepScaling(optimizer)
        scaling.begin(1.0)
        scaling.schedule = schedule
    # The first step only moves the learner's hook behind all others.
    for gradient in (0.0, -5.0, *[0.1] * 20):
        weight.grad = torch.full_like(weight, gradient)
        optimizer.step()
    return weight.item(), optimizer.param_groups[0]["betas"]


@pytest.mark.parametrize(
    ("beta", "num_learners", "expected"),
    [(0.95, 1, 0.95), (0.95, 4, 0.95**0.25), (0.95, 16, 0.99), (0.989, 2, 0.99), (0.991, 2, 0.991), (0.999, 4, 0.999)],
)
def test_second_beta_is_raised_only_during_a_step_and_up_to_a_limit(beta, num_learners, expected):
    weight, betas = train(torch.optim.AdamW, (0.9, beta), Schedule(memory_factor=num_learners))
    assert weight == train(torch.optim.AdamW, (0.9, expected))[0]
    assert betas == (0.9, beta)


def test_both_betas_change_together():
    weight, betas = train(torch.optim.Adam, (0.9, 0.95), Schedule(momentum_power=2, memory_factor=2))
    assert weight == train(torch.optim.Adam, (0.9**2, 0.95**0.5))[0]
    assert betas == (0.9, 0.95)


def test_other_optimizers_keep_their_betas():
    assert train(Lion, (0.9, 0.95), Schedule(memory_factor=4)) == train(Lion, (0.9, 0.95))


def test_betas_that_are_tensors_stay_as_they_are():
    betas = torch.tensor(0.9), torch.tensor(0.95)
    assert train(torch.optim.Adam, betas, Schedule(memory_factor=4))[0] == train(torch.optim.Adam, betas)[0]


@pytest.mark.parametrize("is_first", [True, False], ids=["before the learner", "after it"])
def test_hooks_of_a_script_see_and_set_its_own_betas(is_first):
    optimizer = torch.optim.AdamW([torch.zeros(1, requires_grad=True)], betas=(0.5, 0.95))
    (group,) = optimizer.param_groups
    scaling, seen = StepScaling(optimizer), []

    def warm_up_momentum(*_):
        seen.append(group["betas"][1])
        group["betas"] = (group["betas"][0] + 0.125, group["betas"][1])

    def add_hooks():
        optimizer.register_step_pre_hook(warm_up_momentum)
        optimizer.register_step_post_hook(lambda *_: seen.append(group["betas"][1]))

    for action in [add_hooks, lambda: scaling.begin(1.0)][:: 1 if is_first else -1]:
        action()
    scaling.schedule = Schedule(memory_factor=4)
    for _ in range(3):
        optimizer.step()
    assert (group["betas"], seen) == ((0.875, 0.95), [0.95] * 6)


@pytest.mark.parametrize(("position", "expected"), [(0, [0.5, 0.95]), (1, [0.9, 0.5])])
def test_optimizer_keeps_a_beta_that_it_sets_itself(position, expected):
    class AdamW(torch.optim.Optimizer):
        def step(self):
            self.param_groups[0]["betas"][position] = 0.5

    optimizer = AdamW([torch.zeros(1, requires_grad=True)], {"lr": 0.1, "betas": [0.9, 0.95]})
    scaling = StepScaling(optimizer)
    scaling.begin(1.0)
    scaling.schedule = Schedule(memory_factor=4)
    optimizer.step()
    assert optimizer.param_groups[0]["betas"] == expected
