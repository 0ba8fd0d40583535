"""Tests that merged updates are not overwritten by optimizers that keep their own copy of the weights."""

from functools import partial

import pytest
import torch
from support.quantized_adam import AdamW8bit, OpaqueMoment
from torch import nn

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.learner.model.copies import Copies
from hf_diloco.learner.model.parameters import ModelParameters

pytestmark = pytest.mark.fast


class AdamWithMasters(torch.optim.Optimizer):
    """Trains fp32 copies of bf16 weights and writes them back at each step."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                state = self.state[parameter]
                if not state:
                    state["master"] = parameter.float()
                    state["exp_avg"], state["exp_avg_sq"] = (torch.zeros_like(state["master"]) for _ in range(2))
                gradient = parameter.grad.float()
                state["exp_avg"].lerp_(gradient, 0.1)
                state["exp_avg_sq"].lerp_(gradient.square(), 0.01)
                state["master"].addcdiv_(state["exp_avg"], state["exp_avg_sq"].sqrt() + 1e-8, value=-group["lr"])
                parameter.copy_(state["master"])


def schedule_free(kind):
    def make(parameters, lr):
        import schedulefree

        optimizer = getattr(schedulefree, kind)(parameters, lr=lr)
        optimizer.train()
        return optimizer

    return make


OPTIMIZERS = {
    "masters": AdamWithMasters,
    **{kind: schedule_free(kind) for kind in ("AdamWScheduleFree", "RAdamScheduleFree", "SGDScheduleFree")},
    "Adam": torch.optim.Adam,
    "Adagrad": torch.optim.Adagrad,
    "quantized": AdamW8bit,
    "opaque": partial(AdamW8bit, moment=OpaqueMoment),
}


class Trained:
    """A model trained with gradients that do not depend on its weights."""

    def __init__(self, kind):
        torch.manual_seed(0)
        dtype = torch.bfloat16 if kind == "masters" else torch.float32
        self.model = nn.Sequential(nn.Linear(8, 64), nn.Linear(64, 4)).to(dtype)
        nn.init.zeros_(self.model[1].weight)  # like a new adapter
        self.optimizer = OPTIMIZERS[kind](self.model.parameters(), lr=1e-2)
        self.parameters = ModelParameters(self.model, optimizer=self.optimizer)
        self.fragments = FragmentLayout.build(self.parameters.shapes, 3).fragments
        self.generator = torch.Generator().manual_seed(0)

    def train(self, num_steps=3):
        for _ in range(num_steps):
            for parameter in self.model.parameters():
                parameter.grad = torch.randn(parameter.shape, generator=self.generator).to(parameter.dtype)
            self.optimizer.step()
        return self

    def values(self):
        return torch.cat([self.parameters.read(fragment).result() for fragment in self.fragments])

    def live(self):
        return torch.cat([parameter.detach().float().flatten() for parameter in self.model.parameters()])

    def shown(self):
        """Switch the optimizer to eval mode, if it has one, and return the model weights."""
        getattr(self.optimizer, "eval", lambda: None)()
        return self.live()


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_merged_update_persists_across_optimizer_steps(kind):
    """The same offset is added to every copy of the weights, so it must still be present after more steps."""
    trained, alone = Trained(kind).train(), Trained(kind).train()
    for fragment in trained.fragments:
        trained.parameters.add_(fragment, torch.full((fragment.num_parameters,), 0.5))
    trained.train(20), alone.train(20)
    precision = 1e-2 if kind == "masters" else 1e-5
    assert torch.allclose(trained.shown(), alone.shown() + 0.5, atol=precision)


@pytest.mark.parametrize("kind", ["AdamWScheduleFree", "RAdamScheduleFree", "SGDScheduleFree"])
def test_schedule_free_optimizer_sends_averaged_weights(kind):
    trained = Trained(kind).train(10)
    shipped, live = trained.values(), trained.live()
    shown = trained.shown()
    assert torch.allclose(shipped, trained.values(), atol=1e-6)
    assert torch.equal(trained.values().sort().values, shown.sort().values)  # fragments reorder the values
    assert not torch.allclose(live, shown, atol=1e-4)


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_weight_reset_persists_across_train_and_eval_modes(kind):
    trained = Trained(kind).train(10)
    for fragment in trained.fragments:
        value = torch.randn(fragment.num_parameters, generator=trained.generator).bfloat16().float()
        trained.parameters.reset_(fragment, value)
        assert trained.parameters.holds(fragment, value)
        assert torch.equal(trained.parameters.read(fragment).result(), value)
    final = [parameter.detach().clone() for parameter in trained.model.parameters()]
    for mode in ("eval", "train", "eval"):
        getattr(trained.optimizer, mode, lambda: None)()
        assert all(torch.equal(*pair) for pair in zip(final, trained.model.parameters(), strict=True))


def test_step_counter_is_not_mistaken_for_weight_copy():
    """With a learning rate of 0, a scale parameter stays at 1, which equals the optimizer's first step count."""
    model = nn.Linear(8, 64)
    model.scale = nn.Parameter(torch.tensor(1.0))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.0)
    parameters = ModelParameters(model, optimizer=optimizer)
    (fragment,) = FragmentLayout.build(parameters.shapes, 1).fragments
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    parameters.add_(fragment, torch.ones(fragment.num_parameters))
    assert optimizer.state[model.scale]["step"] == 1


def test_sparse_momentum_is_no_copy():
    model = nn.Embedding(8, 4, sparse=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    model(torch.tensor([1, 2])).sum().backward()
    optimizer.step()
    assert Copies(optimizer).of(model.weight) == []
