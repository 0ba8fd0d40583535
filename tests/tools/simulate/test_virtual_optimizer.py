"""Tests for the optimizer summary in whole runs, in virtual time."""

from functools import partial

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast

NUM_STEPS = 100


class Walking:
    """A model whose gradients are noise. A restart multiplies its rate by ``factor``."""

    def __init__(self, seed, kind=torch.optim.AdamW, factor=1, resumes=False):
        self.weights = torch.nn.ParameterDict({"weight": torch.zeros(64, 64)})
        self.optimizer = kind(self.weights.values())
        self.optimizers = [self.optimizer]
        self.parameters = ModelParameters(self.weights)
        self.shapes, self.add_, self.write_ = self.parameters.shapes, self.parameters.add_, self.parameters.write_
        self.generator = torch.Generator().manual_seed(seed)
        self.factor, self.resumes = factor, resumes
        self.step_counts = []

    def begin_step(self, global_step):
        if state := self.optimizer.state.get(self.weights["weight"]):
            self.step_counts.append(int(state["step"]))

    def end_step(self):
        self.weights["weight"].grad = torch.randn(64, 64, generator=self.generator)
        self.optimizer.step()
        return 1

    def read(self, fragment):
        return self.parameters.read(fragment).result()

    def forget(self):
        self.step_counts.clear()
        self.optimizer.param_groups[0]["lr"] *= self.factor
        if not self.resumes:
            self.optimizer.state.clear()


def start(models):
    config = SyncerConfig(total_steps=NUM_STEPS, num_fragments=2, sync_every=4, expected_learners=len(models))
    return VirtualRun(config, models, [Speed(step_seconds=1)] * len(models))


@pytest.mark.parametrize("has_notice", [False, True])
def test_summary_outlives_all_learners(has_notice):
    models = [Walking(0), Walking(1)]
    run = start(models)
    for who in range(2):
        run.at(40.5, partial(run.preempt, who, 10, 5) if has_notice else partial(run.crash, who, 5))
    run.run()
    num_steps = run.processes[0].state.counters.steps
    for model in models:
        num_inherited = model.step_counts[0] - 1
        assert num_inherited == num_steps if has_notice else num_steps / 2 < num_inherited <= num_steps
    assert not run.verdicts


def test_summaries_do_not_change_a_run_without_restarts():
    silent = [Walking(0), Walking(1)]
    for model in silent:
        model.optimizers = []
    runs = start([Walking(0), Walking(1)]), start(silent)
    for run in runs:
        run.run()
    assert torch.equal(*(run.state.tensors()["weight"] for run in runs))


@pytest.mark.parametrize(
    ("kind", "resumes", "is_excluded"),
    [
        (torch.optim.AdamW, True, True),
        (torch.optim.AdamW, False, True),
        (torch.optim.NAdam, True, True),
        (torch.optim.NAdam, False, False),
    ],
)
def test_only_an_empty_optimizer_may_take_steps_of_eight_times_the_size(kind, resumes, is_excluded):
    run = start([Walking(seed, kind, 8, resumes) for seed in range(3)])
    run.at(30.5, partial(run.crash, 2, 1))
    run.run()
    verdicts = {(who, verdict.action) for who, verdict in run.verdicts}
    assert verdicts == ({(2, "reject"), (2, "reset"), (2, "exclude")} if is_excluded else set())
