"""Tests for detecting missing optimizer state and warming up the learning rate in that case."""

from collections.abc import Callable

import pytest
import torch
from torch import nn
from transformers import Adafactor

from hf_diloco.errors import UnsupportedError
from hf_diloco.learner.optimizer.step_scaling import StepScaling
from hf_diloco.learner.optimizer.warm_up import MOST_STEPS, has_optimizer_state, warm_up, warm_up_steps
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast

KINDS: dict[str, Callable[..., torch.optim.Optimizer]] = {
    "adamw fused": lambda params: torch.optim.AdamW(params, lr=0.01, fused=True),
    "adamw foreach": lambda params: torch.optim.AdamW(params, lr=0.01, foreach=True, weight_decay=0.1),
    "adamw amsgrad": lambda params: torch.optim.AdamW(params, lr=0.01, amsgrad=True),
    "adam, lr a tensor": lambda params: torch.optim.Adam(params, lr=torch.tensor(0.01), weight_decay=0.1),
    "momentum": lambda params: torch.optim.SGD(params, lr=0.01, momentum=0.9, nesterov=True),
    "rmsprop": lambda params: torch.optim.RMSprop(params, lr=0.01, centered=True, momentum=0.9),
    "adagrad": lambda params: torch.optim.Adagrad(params, lr=0.01),
    "nadam": lambda params: torch.optim.NAdam(params, lr=0.01),
    "radam": lambda params: torch.optim.RAdam(params, lr=0.01),
    "adafactor": lambda params: torch.optim.Adafactor(params, lr=0.01),
    "rprop": lambda params: torch.optim.Rprop(params, lr=0.01),
}


class Trained:
    """A small model and its optimizer, with a ``step`` method that runs one training step."""

    def __init__(self, make: Callable[..., torch.optim.Optimizer]) -> None:
        self.model = nn.Linear(4, 2)
        self.optimizer = make(self.model.parameters())

    def step(self) -> None:
        self.model(torch.randn(8, 4)).square().sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_optimizer_state_is_detected(make: Callable[..., torch.optim.Optimizer]) -> None:
    trained = Trained(make)
    assert not has_optimizer_state(trained.optimizer), "Adagrad begins with sums of zero"
    trained.step()
    assert has_optimizer_state(trained.optimizer)


def test_state_of_custom_optimizer_is_detected() -> None:
    model = nn.Linear(4, 2)
    optimizer = Adafactor(model.parameters(), lr=0.01, relative_step=False, scale_parameter=False)
    assert not has_optimizer_state(optimizer)
    model(torch.ones(1, 4)).sum().backward()
    optimizer.step()
    assert has_optimizer_state(optimizer)
    assert not has_optimizer_state(None)


def test_warm_up_reaches_scheduled_learning_rate() -> None:
    trained = Trained(lambda params: torch.optim.Adam(params, lr=1.0, betas=(0.5, 0.75)))
    # each rate derives from the previous one
    scheduler = torch.optim.lr_scheduler.ExponentialLR(trained.optimizer, 0.5)
    seen: list[float] = []
    assert warm_up(trained.optimizer) == 4
    trained.optimizer.register_step_pre_hook(lambda optimizer, *_: seen.append(optimizer.param_groups[0]["lr"]))
    trained.optimizer.register_step_post_hook(lambda *_: None)  # other hooks may follow the warm-up's
    for number in range(6):
        trained.step()
        assert trained.optimizer.param_groups[0]["lr"] == 0.5**number
        scheduler.step()
    assert seen == [0.25, 0.5 * 0.5, 0.25 * 0.75, 0.125, 0.0625, 0.03125]


def test_second_warm_up_replaces_first() -> None:
    trained = Trained(lambda params: torch.optim.Adam(params, lr=1.0, betas=(0.5, 0.75)))
    seen: list[float] = []
    for num_steps in (1, 0, 6):
        warm_up(trained.optimizer)
        for _ in range(num_steps):
            with trained.optimizer.register_step_pre_hook(
                lambda optimizer, *_: seen.append(optimizer.param_groups[0]["lr"])
            ):
                trained.step()
            assert trained.optimizer.param_groups[0]["lr"] == 1.0
    assert seen == [0.25, 0.25, 0.5, 0.75, 1.0, 1.0, 1.0]


@pytest.mark.parametrize(("beta2", "steps"), [(0.9, 10), (0.95, 20), (0.999, MOST_STEPS), (1.0, MOST_STEPS), (0.0, 1)])
def test_warm_up_length_depends_on_beta2(beta2: float, steps: int) -> None:
    parameter = nn.Parameter(torch.zeros(1))
    if beta2 < 1:
        assert warm_up_steps(torch.optim.AdamW([parameter], betas=(0.9, beta2))) == steps
    assert warm_up_steps(torch.optim.RMSprop([parameter])) == MOST_STEPS


def test_warm_up_combines_with_the_rate_factor_of_the_run():
    weight = torch.zeros(1, requires_grad=True)
    weight.grad = torch.ones(1)
    optimizer = torch.optim.SGD([weight], lr=1.0)
    scaling = StepScaling(optimizer)
    scaling.begin(1.0)
    scaling.schedule = Schedule(rate_factor=0.5)
    num_steps = warm_up(optimizer)
    optimizer.step()
    assert weight.item() == pytest.approx(-0.5 / num_steps)
    assert (optimizer.param_groups[0]["lr"], scaling.learning_rate) == (1.0, 0.5)


@pytest.mark.parametrize("register", ["register_step_pre_hook", "register_step_post_hook"])
@pytest.mark.parametrize("position", [0, 1, 2], ids=["before training", "before the first step", "in mid-run"])
@pytest.mark.parametrize("other_factor", [1.0, 2.0])
def test_hook_that_changes_the_rate_does_not_notice_damping(register, position, other_factor):
    def train(factor):
        weight = torch.zeros(1, requires_grad=True)
        weight.grad = torch.zeros(1)
        optimizer = torch.optim.SGD([weight], lr=1.0)
        (group,), seen = optimizer.param_groups, []

        def decay(*_):
            seen.append(group["lr"])
            group["lr"] /= 4

        def begin():
            scaling.begin(1.0)
            scaling.schedule = Schedule(rate_factor=other_factor * factor, damping_factor=factor)

        scaling = StepScaling(optimizer)
        calls = [begin, optimizer.step, optimizer.step]
        calls.insert(position, lambda: getattr(optimizer, register)(decay))
        for call in calls:
            call()
        weight.grad += 1
        optimizer.step()
        return seen, group["lr"], weight.item() / factor

    assert train(0.5) == train(1.0)
    assert train(0.5)[2] < 0


class Decaying(torch.optim.SGD):
    def step(self, closure=None):
        self.param_groups[0]["lr"] /= 4
        return super().step(closure)


def test_optimizer_that_decays_its_rate_keeps_doing_so_under_damping():
    weight, optimizer = halved(Decaying, damping_factor=0.5, lr=1.0)
    optimizer.step()
    weight.data.zero_()
    optimizer.step()
    optimizer.step()
    assert (optimizer.param_groups[0]["lr"], weight.item()) == (1 / 64, -0.5 * (1 / 16 + 1 / 64))


class Subclass(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


class Delegating(torch.optim.Optimizer):
    def __init__(self, weights, lr):
        self.inner = torch.optim.SGD(weights, lr=lr)
        self.param_groups = self.inner.param_groups

    def step(self, closure=None):
        self.inner.step()


def halved(kind, damping_factor=1.0, **options):
    weight = torch.zeros(1, requires_grad=True)
    weight.grad = torch.ones(1)
    torch.optim.SGD([weight])  # makes PyTorch run the hooks in the base class too
    optimizer = kind([weight], **options)
    scaling = StepScaling(optimizer)
    scaling.begin(1.0)
    scaling.schedule = Schedule(rate_factor=0.5, damping_factor=damping_factor)
    return weight, optimizer


@pytest.mark.parametrize("kind", [torch.optim.SGD, Subclass, Delegating])
@pytest.mark.parametrize("damping_factor", [1.0, 0.707, 0.5])
def test_step_of_custom_optimizer_is_scaled_once(kind, damping_factor):
    weight, optimizer = halved(kind, damping_factor, lr=1.0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 1.0)
    num_steps = warm_up(optimizer)
    moves = []
    for _ in range(3):
        weight.data.zero_()
        optimizer.step()
        scheduler.step()
        moves.append(-weight.item() * num_steps)
    first = 0.5 if kind is Delegating else 0.5 / damping_factor  # The first step of a new hook is not damped.
    assert moves == pytest.approx([first, 0.5 * 2, 0.5 * 3])


def test_warm_up_of_an_earlier_learner_does_not_make_damping_accumulate():
    weight = torch.zeros(1, requires_grad=True)
    weight.grad = torch.ones(1)
    optimizer = Delegating([weight], lr=1.0)
    num_steps = warm_up(optimizer)
    scaling = StepScaling(optimizer)
    scaling.begin(1.0)
    scaling.schedule = Schedule(rate_factor=0.25, damping_factor=0.5)
    optimizer.step()
    assert (optimizer.param_groups[0]["lr"], weight.item()) == (1.0, pytest.approx(-0.25 / num_steps))


def test_optimizer_of_an_earlier_learner_is_damped():
    weight = torch.zeros(1, requires_grad=True)
    weight.grad = torch.ones(1)
    optimizer = torch.optim.SGD([weight], lr=1.0)
    for _ in range(2):
        scaling = StepScaling(optimizer)
        scaling.begin(1.0)
        optimizer.step()
        weight.data.zero_()
        scaling.schedule = Schedule(rate_factor=0.5, damping_factor=0.5)
        optimizer.step()
        scaling.end()
        assert weight.item() == -0.5


@pytest.mark.parametrize(
    ("options", "rate"),
    [({}, 1 / 200), ({"warmup_init": True}, 1 / 200), ({"lr": 0.1, "relative_step": False}, 0.1)],
)
def test_adafactor_continues_its_own_schedule_at_the_runs_step(options, rate):
    weight, unused = torch.zeros(1, requires_grad=True), torch.zeros(1, requires_grad=True)
    weight.grad = torch.ones(1)
    optimizer = Adafactor([weight, unused], scale_parameter=False, **options)
    for _ in range(warm_up(optimizer, global_step=39_979)):
        optimizer.step()
    weight.data.zero_()
    optimizer.step()  # This is step 40,000 of the run.
    assert -weight.item() == pytest.approx(rate)
    assert unused not in optimizer.state


def test_optimizer_with_its_own_rate_is_refused_before_it_ignores_a_factor():
    weight, optimizer = halved(Adafactor)
    with pytest.raises(UnsupportedError, match=r"Adafactor computes its own rate.*relative_step=False"):
        optimizer.step()
    assert weight.item() == 0
    weight, optimizer = halved(Adafactor, lr=0.1, relative_step=False, scale_parameter=False)
    optimizer.step()
    assert weight.item() == pytest.approx(-0.05)
