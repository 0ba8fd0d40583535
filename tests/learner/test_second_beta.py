"""Tests that Adam's second moment spans the examples of the combined batch."""

import copy

import pytest
import torch
from support.quantized_adam import AdamW8bit

from hf_diloco.learner.optimizer.second_beta import num_rescaled_steps
from hf_diloco.learner.optimizer.step_scaling import StepScaling
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast

RAISED_FOR_EIGHT = 0.95 ** (1 / 8)
NUM_RESCALED_STEPS = num_rescaled_steps(RAISED_FOR_EIGHT)


class Lion(torch.optim.Adam):
    """Stands for an optimizer whose betas have another meaning than Adam's."""


def train(kind, betas, schedule=None, **options):
    """Return the weight after a large gradient and several small ones, and the betas that the optimizer then has."""
    weight = torch.zeros(1, dtype=torch.float64, requires_grad=True)
    optimizer = kind([weight], lr=0.1, betas=betas, **options)
    if schedule:
        scaling = StepScaling(optimizer)
        scaling.begin(1.0)
        scaling.schedule = schedule
    for gradient in (2.0, -5.0, *[0.1] * 20):
        weight.grad = torch.full_like(weight, gradient)
        optimizer.step()
    return weight.item(), optimizer.param_groups[0]["betas"]


@pytest.mark.parametrize(
    ("beta", "num_learners", "expected"),
    [
        (0.95, 1, 0.95),
        (0.95, 4, 0.95**0.25),
        (0.95, 16, 0.95**0.0625),
        (0.95, 64, 0.999),
        (0.9985, 2, 0.999),
        (0.999, 4, 0.999),
        (0.9995, 2, 0.9995),
    ],
)
@pytest.mark.parametrize("options", [{}, {"fused": True}, {"amsgrad": True}])
def test_second_beta_is_raised_only_during_a_step_and_up_to_a_limit(beta, num_learners, expected, options):
    weight, betas = train(torch.optim.AdamW, (0.9, beta), Schedule(memory_factor=num_learners), **options)
    assert weight == pytest.approx(train(torch.optim.AdamW, (0.9, expected), **options)[0], rel=1e-5)
    assert betas == (0.9, beta)


def test_both_betas_change_together():
    weight, betas = train(torch.optim.Adam, (0.9, 0.95), Schedule(momentum_power=2, memory_factor=2))
    assert weight == pytest.approx(train(torch.optim.Adam, (0.9**2, 0.95**0.5))[0], rel=1e-5)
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
    optimizer.state[optimizer.param_groups[0]["params"][0]].update(step=1, exp_avg_sq=torch.ones(1))
    scaling.begin(1.0)
    scaling.schedule = Schedule(memory_factor=4)
    for _ in range(2):
        optimizer.param_groups[0]["betas"] = [0.9, 0.95]
        optimizer.step()
    assert optimizer.param_groups[0]["betas"] == expected


class ConstantGradients:
    """A learner whose gradients are all 1, so that each step of Adam is as long as its rate of 1."""

    def __init__(self, kind=torch.optim.AdamW, dtype=torch.float32):
        self.weight = torch.zeros(64, 64, dtype=dtype, requires_grad=True)
        self.optimizer = kind([self.weight], lr=1.0, betas=(0.9, 0.95), weight_decay=0.0)
        self.scaling = StepScaling(self.optimizer)
        self.scaling.begin(1.0)

    def step_lengths(self, *fleet_sizes):
        lengths = []
        for num_learners in fleet_sizes:
            self.scaling.schedule = Schedule(memory_factor=num_learners)
            self.weight.data.zero_()
            self.weight.grad = torch.ones_like(self.weight)
            self.optimizer.step()
            lengths.append(-self.weight.mean().item())
        return lengths


CHANGING_FLEET = [8] * 5 + [1] * 45 + [8] * 10 + [2] * 10 + [1] * 5


def test_steps_keep_their_length_while_learners_come_and_go():
    assert ConstantGradients().step_lengths(*CHANGING_FLEET) == pytest.approx([1] * 75, rel=1e-4)


@pytest.mark.long
@pytest.mark.parametrize("name", ["AdamW8bit", "AdamW32bit"])
def test_steps_of_bitsandbytes_keep_their_length(name):
    bitsandbytes = pytest.importorskip("bitsandbytes", reason="not installed: pip install -e '.[dev-long]'")
    learner = ConstantGradients(getattr(bitsandbytes.optim, name))
    assert learner.step_lengths(*CHANGING_FLEET) == pytest.approx([1] * 75, rel=1e-2)


def test_steps_keep_their_length_when_the_rescaling_ends_or_a_larger_fleet_needs_it_again():
    lengths = ConstantGradients().step_lengths(*[8] * (NUM_RESCALED_STEPS + 1), 1, 64, 64, 8, 1)
    assert lengths == pytest.approx([1] * len(lengths), rel=1e-3)


def test_rounding_of_16_bit_state_does_not_accumulate():
    def last_lengths(num_learners, beta):
        learner = ConstantGradients(dtype=torch.bfloat16)
        learner.optimizer.param_groups[0]["betas"] = 0.9, beta
        return learner.step_lengths(*[num_learners] * 100)[-1]

    assert last_lengths(8, 0.95) == pytest.approx(last_lengths(1, RAISED_FOR_EIGHT), rel=0.03)


@pytest.mark.parametrize("num_learners", [1, 2, 8])
def test_checkpoint_resumes_with_any_number_of_learners(num_learners):
    old, new = ConstantGradients(), ConstantGradients()
    old.step_lengths(*[8] * 10)
    new.optimizer.load_state_dict(copy.deepcopy(old.optimizer.state_dict()))
    assert new.step_lengths(*[num_learners] * 3) == pytest.approx([1] * 3, rel=1e-4)


def test_step_that_raises_an_exception_leaves_the_state_consistent():
    learner = ConstantGradients()
    learner.step_lengths(*[8] * 10)
    with pytest.raises(ZeroDivisionError):
        learner.optimizer.step(lambda: 1 / 0)
    assert learner.step_lengths(8, 1) == pytest.approx([1, 1], rel=1e-4)


def test_state_that_cannot_be_rescaled_waits_for_the_end_of_the_bias_correction():
    betas = []

    class PagedAdamW8bit(AdamW8bit):
        def step(self):
            betas.append(self.param_groups[0]["betas"][1])
            super().step()

    weight = torch.zeros(2, 2, requires_grad=True)
    weight.grad = torch.ones_like(weight)
    optimizer = PagedAdamW8bit([weight], lr=0.1)
    optimizer.param_groups[0]["betas"] = 0.9, 0.95
    scaling = StepScaling(optimizer)
    scaling.begin(1.0)
    scaling.schedule = Schedule(memory_factor=8)
    for _ in range(NUM_RESCALED_STEPS + 2):
        optimizer.step()
    assert betas == [0.95] * (NUM_RESCALED_STEPS + 1) + [RAISED_FOR_EIGHT]  # The hook misses the first step.


@pytest.mark.parametrize(("num_restored", "num_rescaled"), [(NUM_RESCALED_STEPS - 3, 3), (50_000, 0)])
def test_restored_state_is_rescaled_only_for_the_rest_of_its_bias_correction(num_restored, num_rescaled):
    weight = torch.zeros(2, 2, requires_grad=True)
    weight.grad = torch.ones_like(weight)
    optimizer = torch.optim.AdamW([weight], betas=(0.9, 0.95), foreach=False)
    optimizer.step()
    state = optimizer.state[weight]
    state["step"].fill_(num_restored)
    scaling = StepScaling(optimizer)
    scaling.begin(1.0)
    scaling.schedule = Schedule(memory_factor=8)
    num_writes = []
    for _ in range(6):
        before = state["exp_avg_sq"]._version
        optimizer.step()
        num_writes.append(state["exp_avg_sq"]._version - before)
    assert sum(count > num_writes[-1] for count in num_writes) == num_rescaled
    assert num_writes[-1] == 2, "Adam itself writes it twice"
