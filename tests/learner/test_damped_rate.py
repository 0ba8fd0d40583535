"""Tests that a learner knows which damping its steps had, and that a failed step leaves the optimizer as it was."""

from types import SimpleNamespace

import pytest
import torch

from hf_diloco.learner.optimizer.damped_rate import obstacle_of
from hf_diloco.learner.optimizer.step_hooks import around_steps
from hf_diloco.learner.optimizer.step_scaling import StepScaling
from hf_diloco.learner.optimizer.warm_up import warm_up
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast


class Wrapper:
    """Delegates to another optimizer. With ``rate_at``, it sets the rate inside ``step``, as Noam wrappers do."""

    def __init__(self, optimizer, rate_at=None):
        self.optimizer, self.param_groups = optimizer, optimizer.param_groups
        self._rate_at, self._num_steps = rate_at, 0

    def step(self, closure=None):
        self._num_steps += 1
        if self._rate_at:
            self.param_groups[0]["lr"] = self._rate_at(self._num_steps)
        self.optimizer.step(closure)


def new_weight(*shape):
    weight = torch.zeros(shape or 1, requires_grad=True)
    weight.grad = torch.ones_like(weight)
    return weight


def scaled(optimizer, damping_factor, other_factor=1.0, **schedule):
    scaling = StepScaling(optimizer)
    scaling.begin(1.0)
    scaling.schedule = Schedule(damping_factor * other_factor, damping_factor=damping_factor, **schedule)
    return scaling


def rate_of_step(optimizer):
    """Take a step of SGD with a gradient of 1, and return the rate that it has used."""
    (weight,) = optimizer.param_groups[0]["params"]
    weight.data.zero_()
    optimizer.step()
    return -weight.item()


@pytest.mark.parametrize("wrap", [Wrapper, lambda optimizer: optimizer], ids=["wrapper", "plain"])
@pytest.mark.parametrize("rate", [1.0, torch.tensor(1.0)], ids=["float", "tensor"])
def test_learner_reports_the_rate_that_each_step_has_used(wrap, rate):
    optimizer = wrap(torch.optim.SGD([new_weight()], lr=rate))
    scaling = scaled(optimizer, 0.5, other_factor=2.0)
    for number in range(6):
        if number == 3 and hasattr(optimizer, "register_step_pre_hook"):
            optimizer.register_step_pre_hook(lambda *_: None)
        assert rate_of_step(optimizer) == scaling.learning_rate == 2 * scaling.damping.applied_factor
        assert scaling.damping.obstacle is None
    assert scaling.damping.applied_factor == 0.5


@pytest.mark.parametrize("damping_factor", [1.0, 0.5])
@pytest.mark.parametrize("other_factor", [1.0, 3.0])
def test_noam_wrapper_is_found_at_its_first_step(damping_factor, other_factor):
    optimizer = Wrapper(torch.optim.SGD([new_weight()], lr=0.0), lambda step: step / 8)
    scaling = scaled(optimizer, damping_factor, other_factor)
    for step in (1, 2, 3):
        assert rate_of_step(optimizer) == step / 8
        assert (scaling.damping.applied_factor, scaling.damping.obstacle) == (1, DampingObstacle.RATE_SET_IN_STEP)


def test_wrapper_that_sets_a_constant_rate_is_found_at_its_first_damped_step():
    optimizer = Wrapper(torch.optim.SGD([new_weight()], lr=0.25), lambda _: 0.25)
    scaling = scaled(optimizer, 0.5)
    assert rate_of_step(optimizer) == optimizer.param_groups[0]["lr"] == 0.25
    assert (scaling.damping.applied_factor, scaling.damping.obstacle) == (1, DampingObstacle.RATE_SET_IN_STEP)


def test_new_pre_hooks_are_an_obstacle_while_every_step_has_one():
    optimizer = torch.optim.SGD([new_weight()], lr=1.0)
    scaling = scaled(optimizer, 0.5)
    for _ in range(4):
        with optimizer.register_step_pre_hook(lambda *_: None):
            assert rate_of_step(optimizer) == scaling.damping.applied_factor == 1
    assert scaling.damping.obstacle is DampingObstacle.NEW_HOOKS
    assert (rate_of_step(optimizer), scaling.damping.obstacle) == (0.5, None)


def test_optimizer_must_hold_all_trainable_weights():
    matrix, bias, frozen = new_weight(4, 4), new_weight(4), torch.zeros(100)
    assert obstacle_of(torch.optim.AdamW([matrix, bias]), [matrix, bias]) is None
    assert obstacle_of(torch.optim.AdamW([new_weight(20)]), [matrix, bias]) is None, "a flat master copy"
    assert obstacle_of(torch.optim.AdamW([bias, frozen]), [matrix, bias]) is DampingObstacle.OTHER_WEIGHTS
    assert obstacle_of(Wrapper(torch.optim.AdamW([matrix])), [matrix, bias]) is DampingObstacle.OTHER_WEIGHTS


@pytest.mark.parametrize("attribute", ["backup_optimizer", "superoffload_cpu_optimizer", "zenflow"])
def test_zero_is_damped_unless_it_reads_the_rate_outside_its_step(attribute):
    weight = new_weight(4)
    weight.ds_id = 0
    optimizer = SimpleNamespace(param_groups=[{"params": []}], zenflow=False)
    assert obstacle_of(optimizer, [weight]) is None
    setattr(optimizer, attribute, object())
    assert obstacle_of(optimizer, [weight]) is DampingObstacle.OFFLOAD


@pytest.mark.parametrize("wrap", [Wrapper, lambda optimizer: optimizer], ids=["wrapper", "plain"])
@pytest.mark.parametrize("error", [torch.OutOfMemoryError, KeyboardInterrupt])
def test_failed_step_restores_all_settings_and_does_not_count(wrap, error):
    def train(fails):
        weight, completed = new_weight(), []
        optimizer = wrap(torch.optim.AdamW([weight], lr=0.5, weight_decay=0.1))
        (group,) = optimizer.param_groups
        scaled(optimizer, 0.5, other_factor=3.0, decay_factor=0.5, momentum_power=2.0)
        warm_up(optimizer)
        around_steps(optimizer, after=lambda: completed.append(weight.item()))
        for rate in (0.5, 0.25, 0.125):
            group["lr"] = rate
            optimizer.step()
            if fails:
                with pytest.raises(error):
                    optimizer.step(fail)
            assert (group["lr"], group["weight_decay"], group["betas"]) == (rate, 0.1, (0.9, 0.999))
        return completed

    def fail():
        raise error

    assert train(fails=True) == train(fails=False)
