"""Tests that healthy learners with bf16 and fp32 weights train together at a low learning rate."""

from dataclasses import replace

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.protocol.messages import Hello
from hf_diloco.protocol.traits import Trait
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast

BF16, FP32 = "bfloat16", "float32"


class Drifting:
    """Starts from a bf16 checkpoint, and moves each weight by about the learning rate in a step, as Adam does."""

    shapes = {"weight": (8192,)}  # noqa: RUF012

    def __init__(self, dtype, learning_rate, seed):
        checkpoint, self.direction = torch.randn(2, 8192, generator=torch.Generator().manual_seed(0))
        self.weight = (0.02 * checkpoint).bfloat16().to(getattr(torch, dtype))
        self.learning_rate = learning_rate
        self.generator = torch.Generator().manual_seed(1 + seed)
        self.trait = Trait("precision", "the dtype of the trained weights", dtype)

    def begin_step(self, global_step):
        pass

    def end_step(self):
        noise = torch.randn(8192, generator=self.generator)
        self.weight += self.learning_rate * (0.1 * self.direction + 0.3 * noise)
        return 10

    def read(self, fragment):
        return self.weight.to(torch.float32, copy=True)

    def add_(self, fragment, correction):
        self.weight += correction

    def write_(self, fragment, value):
        self.weight.copy_(value)


class MixedRun(VirtualRun):
    """A run whose learners state their precision, as real ones do."""

    def receive(self, learner, message, payload):
        if isinstance(message, Hello):
            message = replace(message, traits=(learner.model.trait,))
        super().receive(learner, message, payload)


def actions(run_type, dtypes, learning_rate):
    """Return what the syncer does about faults in a run that the last learner joins late."""
    config = SyncerConfig(total_steps=200, num_fragments=1, sync_every=4, expected_learners=1)
    models = [Drifting(dtype, learning_rate, seed) for seed, dtype in enumerate(dtypes)]
    start_seconds = [0.0] * (len(models) - 1) + [120.0]
    run = run_type(config, models, [Speed(step_seconds=1.0)] * len(models), start_seconds=start_seconds)
    run.run()
    return {verdict.action for _, verdict in run.verdicts}


@pytest.mark.parametrize(("dtypes", "learning_rate"), [((FP32, BF16), 1e-6), ((BF16, FP32), 1e-7)])
def test_learner_with_another_precision_is_not_taken_for_faulty(dtypes, learning_rate):
    assert not actions(MixedRun, dtypes, learning_rate)
    assert "exclude" in actions(VirtualRun, dtypes, learning_rate), "the updates must differ enough to look faulty"
