"""Tests for detecting optimizers that overwrite merged weights, without false positives."""

import pytest
import torch
from torch import nn
from transformers.optimization import Adafactor

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.optimizer.overwrite_check import OverwriteCheck

pytestmark = pytest.mark.fast


class WritesBack(torch.optim.AdamW):
    """An optimizer that keeps fp32 master weights and copies them to the model on each step, as bf16 optimizers do."""

    def __init__(self, parameters):
        self.live = list(parameters)
        super().__init__([parameter.detach().float() for parameter in self.live], lr=1e-3)

    @torch.no_grad()
    def step(self):
        copies = self.param_groups[0]["params"]
        for copy, parameter in zip(copies, self.live, strict=True):
            copy.grad = parameter.grad.float()
        super().step()
        for copy, parameter in zip(copies, self.live, strict=True):
            parameter.copy_(copy)


def schedule_free(parameters):
    import schedulefree

    optimizer = schedulefree.AdamWScheduleFree(parameters, lr=1e-2)
    optimizer.train()
    return optimizer


OPTIMIZERS = {
    "AdamW": lambda parameters: torch.optim.AdamW(parameters, lr=1e-2),
    "AdamW fused": lambda parameters: torch.optim.AdamW(parameters, lr=1e-3, fused=True),
    "SGD": lambda parameters: torch.optim.SGD(parameters, lr=0.3),
    "SGD with momentum": lambda parameters: torch.optim.SGD(parameters, lr=0.05, momentum=0.9, nesterov=True),
    "RMSprop": lambda parameters: torch.optim.RMSprop(parameters, lr=1e-2),
    "Muon": lambda parameters: torch.optim.Muon([one for one in parameters if one.dim() == 2], lr=1e-2),
    "Adafactor": lambda parameters: Adafactor(parameters, lr=1e-2, relative_step=False, scale_parameter=False),
    "schedule-free": schedule_free,
    "that does nothing": lambda parameters: torch.optim.SGD(parameters, lr=0.0),
}


class Learner:
    def __init__(self, make_optimizer, number, dtype):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 8)).to(dtype)
        self.optimizer = make_optimizer(self.model.parameters())
        self.parameters = ModelParameters(self.model, optimizer=self.optimizer)
        self.check = OverwriteCheck(self.parameters.trainable)
        self.generator = torch.Generator().manual_seed(number)

    def step(self):
        inputs = torch.randn(8, 16, generator=self.generator)
        outputs = self.model(inputs.to(self.model[0].weight.dtype)).float()
        self.model.zero_grad()
        nn.functional.mse_loss(outputs, inputs[:, :8].sin()).backward()
        self.optimizer.step()


def merges_are_undone(make_optimizer, *, every, dtype=torch.float32, steps=100):
    """Train two learners with periodic fragment averaging, and return whether an overwritten merge was detected."""
    learners = [Learner(make_optimizer, number, dtype) for number in range(2)]
    fragments = FragmentLayout.build(learners[0].parameters.shapes, 3).fragments
    for step in range(steps):
        for learner in learners:
            learner.step()
            seen = learner.check.after_step()
            if seen is not None and learner.check.are_merges_reverted(seen):
                return True
        if step % every == 0:
            fragment = fragments[step // every % len(fragments)]
            values = [learner.parameters.read(fragment).result() for learner in learners]
            for learner, value in zip(learners, values, strict=True):
                learner.check.before_merge(fragment)
                learner.parameters.add_(fragment, (values[0] + values[1]) / 2 - value)
                learner.check.after_merges()
    return False


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_standard_optimizer_is_not_flagged(kind):
    """Merge at every step, the case most prone to false positives because merges are then as small as inner steps."""
    assert not merges_are_undone(OPTIMIZERS[kind], every=1)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["AdamW8bit", "Lion8bit"])
def test_8bit_optimizer_is_not_flagged(kind):
    bitsandbytes = pytest.importorskip("bitsandbytes", reason="not installed: pip install -e '.[dev-long]'")
    make = getattr(bitsandbytes.optim, kind)
    assert not merges_are_undone(lambda parameters: make(parameters, lr=3e-3, min_8bit_size=1), every=1)


def test_bf16_weights_are_not_flagged():
    assert not merges_are_undone(OPTIMIZERS["AdamW"], every=1, dtype=torch.bfloat16)


@pytest.mark.parametrize("every", [1, 8])
def test_overwriting_optimizer_is_detected(every):
    assert merges_are_undone(WritesBack, every=every, dtype=torch.bfloat16)


@pytest.mark.parametrize("masks_before_step", [False, True])
def test_pruning_mask_is_not_flagged(masks_before_step):
    """Another learner keeps some weights that this one prunes, so each merge sets them again."""
    weight, is_pruned = torch.zeros(128), torch.arange(128) < 8
    (fragment,) = FragmentLayout.build({"weight": weight.shape}, 1).fragments
    check = OverwriteCheck({"weight": weight})
    verdicts = []
    for step in range(60):
        weight[is_pruned & masks_before_step] = 0
        check.before_step()
        weight += 1
        weight[is_pruned & (not masks_before_step)] = 0
        if (seen := check.after_step()) is not None:
            verdicts.append(check.are_merges_reverted(seen))
        if step % 6 == 0:
            check.before_merge(fragment)
            weight += 1 + 100 * is_pruned
        check.after_merges()
    assert verdicts == [False] * 10


@pytest.mark.parametrize("num_steps_back", [0.75, 1, 1.5, 3])
def test_merge_that_sets_a_learner_back_is_not_flagged(num_steps_back):
    """A restarted peer warms up, so each merge takes back some progress, which the next step makes again."""
    weight = torch.zeros(128)
    (fragment,) = FragmentLayout.build({"weight": weight.shape}, 1).fragments
    check = OverwriteCheck({"weight": weight})
    verdicts = []
    for step in range(60):
        weight += 1
        if (seen := check.after_step()) is not None:
            verdicts.append(check.are_merges_reverted(seen))
        if step % 6 == 0:
            check.before_merge(fragment)
            weight -= num_steps_back
        check.after_merges()
    assert verdicts == [False] * 10
