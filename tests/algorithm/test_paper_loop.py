"""Compares `--preset paper` with a plain loop that follows Algorithms 1 and 2 of arXiv 2604.21428.

The loop takes only the assignment of tensors to fragments from the library.
"""

import pytest
import torch
from torch.nn import functional

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.schedule import Schedule, StepSpec
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast

NAMES = ("embed_tokens.weight", "first.weight", "second.weight")
BATCH_SIZES = (8, 12, 16)
INTERVAL = 24  # H
NUM_STEPS = 100


class Learner:
    """A small network with AdamW and its own stream of data. Each fragment is one tensor."""

    shapes = dict.fromkeys(NAMES, (8, 8))
    step_spec = StepSpec(is_scalable=True)
    schedule = Schedule()

    def __init__(self, batch_size):
        initial = torch.Generator().manual_seed(0)
        self.weights = {name: (0.3 * torch.randn(8, 8, generator=initial)).requires_grad_() for name in NAMES}
        self.batch_size = batch_size
        self.optimizer = torch.optim.AdamW(self.weights.values(), lr=3e-3)
        self.data = torch.Generator().manual_seed(batch_size)

    def begin_step(self, global_step):
        self.optimizer.param_groups[0]["lr"] = 3e-3 * self.schedule.rate_factor

    def end_step(self):
        embedding, first, second = self.weights.values()
        tokens, noise = torch.randint(8, (2, self.batch_size), generator=self.data)
        functional.cross_entropy((embedding[tokens] @ first).tanh() @ second, (tokens + noise // 2) % 8).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        return self.batch_size

    def read(self, fragment):
        (part,) = fragment.slices
        return self.weights[part.name].data.flatten().clone()

    def write_(self, fragment, value):
        (part,) = fragment.slices
        self.weights[part.name].data.copy_(value.view(8, 8))


def merge(name, pseudogradients, weights):
    def mean(values):
        return sum(weight * value for weight, value in zip(weights, values, strict=True)) / sum(weights)

    if name == "embed_tokens.weight":
        return mean(pseudogradients)
    direction = mean([delta / delta.norm() for delta in pseudogradients])
    return mean([delta.norm() for delta in pseudogradients]) * direction / direction.norm()


def plain_loop(fragments):
    """Return the global weights. A fragment due at step t is pulled after step t + 1 and arrives after t + 2."""
    learners = [Learner(size) for size in BATCH_SIZES]
    values = {name: weight.detach().clone() for name, weight in learners[0].weights.items()}
    outer = {name: torch.optim.SGD([value], lr=0.7, momentum=0.9, nesterov=True) for name, value in values.items()}
    due = {index * INTERVAL // len(fragments): name for index, name in enumerate(fragments)}
    received_at = dict.fromkeys(fragments, 0)
    in_flight = None
    for step in range(1, NUM_STEPS + 1):
        for learner in learners:  # Algorithm 1
            learner.end_step()
            if in_flight:
                learner.weights[in_flight].data.copy_(values[in_flight])
                received_at[in_flight] = step
        in_flight = name = due.get((step - 1) % INTERVAL) if step > 1 else None
        if name:  # Algorithm 2
            num_steps = step - received_at[name]
            weights = [(num_steps * learner.batch_size) ** 2 / num_steps for learner in learners]
            values[name].grad = merge(name, [values[name] - one.weights[name].data for one in learners], weights)
            outer[name].step()
    return values


def test_paper_preset_matches_a_plain_loop():
    config = SyncerConfig(preset="paper", wire_format="fp32", num_fragments=3, expected_learners=3, total_steps=1000)
    learners = [Learner(size) for size in BATCH_SIZES]
    run = VirtualRun(config, learners, [Speed(link_seconds=0.01)] * 3, shares_steps=True)
    run.run(until=NUM_STEPS + 0.5)
    num_kept = NUM_STEPS * (INTERVAL - 1) / INTERVAL  # An overwritten step does not count toward the recipe.
    assert learners[0].schedule.progress == pytest.approx(num_kept / 1000, abs=0.002)
    assert run.participants == {3: 12}
    expected = plain_loop([fragment.slices[0].name for fragment in run.run_spec.layout.fragments])
    torch.testing.assert_close(run.state.tensors(), expected, rtol=0, atol=1e-5)
