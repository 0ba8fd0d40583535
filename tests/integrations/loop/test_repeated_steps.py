"""Tests that an empty step shows a loop its latest step again, and changes nothing about its training."""

import contextlib
import copy
import pickle
import random
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from test_attached_loop import accelerator, assert_holds_global, coverage
from torch import nn
from torch.utils.data import DataLoader

from hf_diloco import DiLoCo, DiLoCoPlugin
from hf_diloco.integrations.loop.empty_steps.counting import LoopCount
from hf_diloco.protocol.learner.step_budget import Pace, StepBudget

__all__ = ["accelerator"]

pytestmark = pytest.mark.fast

SIZE, BATCH_SIZE = 48, 2
NUM_EMPTY = 2  # after each step that trains


@pytest.fixture(autouse=True)
def always_lagging(monkeypatch):
    monkeypatch.setattr(Pace, "num_due", lambda *_: NUM_EMPTY)
    # The count thus gets ahead of the run, which must not lead to longer steps.
    monkeypatch.setattr(StepBudget, "share_with_reserve", lambda *_: 1.0)
    monkeypatch.setattr(LoopCount, "may_lag", lambda _: True)


@dataclass
class Output:
    sample: torch.Tensor
    loss: torch.Tensor


class Denoiser(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Dropout(0.2), nn.Linear(8, 4))

    def forward(self, inputs):
        sample = self.layers(inputs)
        return Output(sample, sample.square().mean())


class Script:
    """Records the first row of each batch, the loss, and how often the model's first layer has been computed."""

    def __init__(self, accelerator):
        torch.manual_seed(0)
        np.random.seed(0)
        random.seed(0)
        self.accelerator = accelerator
        self.net = Denoiser()
        self.num_computed = 0
        self.net.layers[0].forward = self._first_layer
        rows = [{"index": index, "inputs": torch.randn(4)} for index in range(SIZE)]
        loader = DataLoader(rows, BATCH_SIZE, generator=torch.Generator())
        optimizer = torch.optim.AdamW(self.net.parameters(), lr=0.01)
        self.model, self.optimizer, self.loader = accelerator.prepare(self.net, optimizer, loader)
        self.logs = []

    def _first_layer(self, inputs):
        if not torch.compiler.is_compiling():
            self.num_computed += 1
        return nn.Linear.forward(self.net.layers[0], inputs)

    def train(self, loss_of, after_batch=lambda: None):
        torch.manual_seed(1)
        for batch in self.loader:
            index = int(batch.pop("index")[0])
            with self.accelerator.accumulate(self.model):
                loss = loss_of(self, batch["inputs"])
                self.accelerator.backward(loss)
                if self.accelerator.sync_gradients:
                    norm = self.accelerator.clip_grad_norm_(self.model.parameters(), 0.1)
                    gradient = self.net.layers[0].weight.grad.norm()
                    self.logs.append((index, loss.item(), float(norm), float(gradient > 0)))
                self.optimizer.step()
                self.optimizer.zero_grad()
            after_batch()


def own_loss(script, inputs):
    loss = script.model(inputs.mul_(2)).loss
    loss /= 3
    return loss


def diffusion(script, inputs):
    noise = torch.randn_like(inputs) * random.random() + float(np.random.rand())
    return (script.model(inputs + noise).sample - noise).square().mean()


def two_calls(script, inputs):
    return diffusion(script, inputs) + diffusion(script, inputs)


def hooked_features(script, inputs):
    if not hasattr(script, "features"):
        script.features = []
        script.net.layers[1].register_forward_hook(lambda _, __, output: script.features.append(output))
    return script.model(inputs).loss + script.features.pop().mean()


def gradient_penalty(script, inputs):
    loss = script.model(inputs.requires_grad_()).loss
    (gradient,) = torch.autograd.grad(loss, inputs, create_graph=True)
    return loss + gradient.square().sum()


def only_a_part(script, inputs):
    return script.net.layers(inputs).square().mean()


def compiled(script, inputs):
    if not hasattr(script, "compiled"):
        script.compiled = torch.compile(script.model, backend="eager", fullgraph=True)
    return script.compiled(inputs).loss


def assert_trains_as_alone(script, plain, run):
    assert_holds_global(run, script.model)
    torch.testing.assert_close(script.net.state_dict(), plain.net.state_dict(), atol=1e-5, rtol=0)
    assert coverage(run) == [(SIZE, 0, 0)]
    assert len(script.logs) > len(plain.logs) + 2 * NUM_EMPTY
    assert run.syncer.status()["learners"][0]["steps"] == len(plain.logs)


def assert_repeats(script, plain, run):
    assert_trains_as_alone(script, plain, run)
    expected = {index: values for index, *values in plain.logs}
    for index, *values in script.logs:
        assert values == pytest.approx(expected[index], rel=1e-3)


@pytest.mark.filterwarnings("ignore:The .grad attribute", "ignore:`torch.jit.script_method`")
@pytest.mark.parametrize("accumulation", [1, 2])
@pytest.mark.parametrize("loss_of", [own_loss, diffusion, two_calls, compiled])
def test_empty_step_computes_nothing_and_logs_the_same(run, accelerator, loss_of, accumulation):
    (plain := Script(accelerator(gradient_accumulation_steps=accumulation))).train(loss_of)
    run = run(wire_format="fp32")
    script = Script(accelerator(run, length={"num_epochs": 1}, gradient_accumulation_steps=accumulation))
    script.train(loss_of)
    assert_repeats(script, plain, run)
    assert script.num_computed == plain.num_computed


@pytest.mark.parametrize("loss_of", [hooked_features, gradient_penalty, only_a_part])
def test_script_that_needs_more_than_the_outputs_gets_its_passes_computed(run, accelerator, loss_of):
    (plain := Script(accelerator())).train(loss_of)
    run = run(wire_format="fp32")
    (script := Script(accelerator(run, length={"num_epochs": 1}))).train(loss_of)
    assert_trains_as_alone(script, plain, run)
    assert script.num_computed == len(script.logs)


def test_call_with_other_arguments_gets_its_own_output(run, accelerator):
    generator, matches = torch.Generator(), []

    def loss_of(script, inputs):
        inputs = inputs + torch.randn(inputs.shape, generator=generator)
        script.net.eval()
        output = script.model(inputs)
        with torch.no_grad():
            matches.append(torch.equal(output.sample, script.net.layers(inputs)))
        return output.loss

    Script(accelerator(run(), length={"num_epochs": 1})).train(loss_of)
    assert len(matches) > SIZE // BATCH_SIZE
    assert all(matches)


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda model: pickle.loads(pickle.dumps(model))])
def test_model_that_is_copied_in_an_empty_step_computes_with_its_own_weights(run, accelerator, duplicate):
    script, samples = Script(accelerator(run(), length={"num_epochs": 1})), []
    del script.net.layers[0].forward

    def loss_of(script, inputs):
        other = duplicate(script.net)
        nn.utils.vector_to_parameters(torch.zeros(1000), other.parameters())
        samples.append(other(inputs).sample)
        return script.model(inputs).loss

    script.train(loss_of)
    assert len(samples) > SIZE // BATCH_SIZE
    assert not torch.cat(samples).any()
    assert "forward" not in vars(script.net)


def test_script_may_unscale_the_gradients_of_an_empty_step(run, accelerator):
    def train(own):
        own.scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        own.unscale_gradients = lambda: None
        script = Script(own)
        for batch in script.loader:
            own.backward(script.model(batch["inputs"]).loss)
            own.scaler.unscale_(script.optimizer.optimizer)
            script.optimizer.step()
            script.optimizer.zero_grad()
            script.logs.append(own.scaler.get_scale())
        return script

    plain = train(accelerator())
    script = train(accelerator(run(wire_format="fp32"), length={"num_epochs": 1}))
    assert len(script.logs) > len(plain.logs)
    assert set(script.logs) == {4.0}
    torch.testing.assert_close(script.net.state_dict(), plain.net.state_dict(), atol=1e-5, rtol=0)


@pytest.mark.parametrize("has_scheduler", [False, True])
def test_explicit_loop_takes_empty_steps_unless_it_has_a_scheduler(run, accelerator, has_scheduler):
    (plain := Script(accelerator())).train(diffusion)
    run, script = run(wire_format="fp32"), Script(accelerator())
    scheduler = torch.optim.lr_scheduler.LambdaLR(script.optimizer.optimizer, lambda _: 1) if has_scheduler else None
    run.thread.start()
    settings = {"plugin": DiLoCoPlugin(syncer="attached:1", learner_id=0), "link": lambda: run.hub.connect(0)}
    objects = script.accelerator, script.model, script.optimizer, scheduler
    with DiLoCo(*objects, dataloader=script.loader, num_epochs=1, **settings) as diloco:
        script.train(diffusion, lambda: (scheduler and scheduler.step(), diloco.step()))
    if has_scheduler:
        assert len(script.logs) == len(plain.logs)
    else:
        assert_repeats(script, plain, run)


@pytest.mark.parametrize("num_ahead", [1, 2, 3, 5])
def test_loop_that_prefetches_skips_no_batch(run, accelerator, num_ahead):
    script, trained = Script(accelerator(run(), length={"num_epochs": 1})), []
    script.optimizer.optimizer.register_step_post_hook(lambda *_: trained.append(script.logs[-1]))
    batches = iter(script.loader)
    queue = [next(batches) for _ in range(num_ahead)]
    while queue:
        with contextlib.suppress(StopIteration):
            queue.append(next(batches))
        batch = queue.pop(0)
        script.logs.append(int(batch["index"][0]))
        script.accelerator.backward(script.model(batch["inputs"]).loss)
        script.optimizer.step()
        script.optimizer.zero_grad()
    # The run ends when its last batch is fetched.
    assert set(trained) >= set(range(0, SIZE - num_ahead * BATCH_SIZE, BATCH_SIZE))
    # A longer queue is at first taken for a pass that only reads, and is filled with the dataloader's own batches.
    assert all(trained.count(index) == 1 for index in trained if index > num_ahead * BATCH_SIZE)
    assert script.logs[:20] != trained[:20], "there are empty steps in the run"
