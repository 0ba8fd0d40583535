"""Trains a one-machine recipe on one or several machines in virtual time, for speedup.py."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import torch
from post_training import METHODS
from quality_runs import Setup
from quality_tasks import TASKS, Examples, Learner, dataset

from hf_diloco import SyncerConfig
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.simulate.virtual_run import Speed, VirtualRun

BATCH_SIZE = 8
STEP_SECONDS = 3.0
# AdamW reads and writes 28 bytes per trainable parameter at 500 GB/s, and launching its kernels takes a fixed time.
_OPTIMIZER_SECONDS_PER_PARAMETER = 28 / 500e9
_OPTIMIZER_LAUNCH_SECONDS = 0.01
_STEP = {"step_seconds": STEP_SECONDS, "jitter": 0.05}
LINKS = {
    "fast": Speed(**_STEP, link_seconds=0.01, bytes_per_second=10e9 / 8),
    "home": Speed(**_STEP, link_seconds=0.02, bytes_per_second=100e6 / 8, upload_bytes_per_second=20e6 / 8),
}
# The other machines of a run that grows and shrinks are present between these shares of one machine's time.
_VISIT = 0.2, 0.35


@dataclass(frozen=True)
class Recipe:
    """What a script trains on one machine: one epoch, with a warm-up of 5 % and a linear decay."""

    task: str
    lr: float
    num_steps: int = 800
    uses_sgd: bool = False

    @property
    def seconds(self) -> float:
        return self.num_steps * STEP_SECONDS


@dataclass(frozen=True)
class Job:
    """A recipe, and the machines that share it."""

    recipe: Recipe
    num_machines: int = 4
    accumulation: int = 4
    links: str = "fast"
    has_visitors: bool = False  # All machines but the first join late and leave early.
    uses_option: bool = True


class Outcome(NamedTuple):
    """The held-out loss of the saved model, when it was written, and the mean steps between merges."""

    loss: float
    seconds: float
    mean_interval: float = 0.0


class SgdLearner(Learner):
    """Trains with Trainer's SGD, which has no momentum, and for which each learner clips by its own norm."""

    def __init__(self, *args, **kwargs) -> None:
        super().__init__(*args, **kwargs)
        self._optimizers = [torch.optim.SGD(self.weights.values(), foreach=True)]

    def _clipping_correction(self, norm: torch.Tensor) -> float:
        return 1.0


def make_learner(recipe: Recipe, seed: int) -> Learner:
    """Return a learner whose next step trains on the examples at its ``positions``."""
    task = replace(TASKS[recipe.task], num_steps=recipe.num_steps, num_held_out=1024)
    inputs, targets = dataset(task)[0]
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(seed))

    def batches() -> Iterator[Examples]:
        while True:
            rows = order[learner.positions]
            yield inputs[rows], targets[rows]

    kind = SgdLearner if recipe.uses_sgd else METHODS.get(task.post_training, Learner)
    learner = kind(task, batches(), seed=seed, lr=recipe.lr, muon=task.muon)
    learner.positions = []
    return learner


def train_alone(recipe: Recipe, seed: int, after_step: Callable[[int, Learner], None] = lambda *_: None) -> Outcome:
    """Train a recipe on one machine, without a syncer."""
    learner = make_learner(recipe, seed)
    for step in range(recipe.num_steps):
        learner.positions = list(range(step * BATCH_SIZE, (step + 1) * BATCH_SIZE))
        learner.begin_step(step)
        learner.end_step()
        after_step(step + 1, learner)
    return Outcome(learner.held_out_loss(), recipe.seconds)


def start_run(job: Job, seed: int) -> VirtualRun:
    """Return a run with the settings of the README's commands."""
    recipe = job.recipe
    learners = [make_learner(recipe, seed) for _ in range(job.num_machines)]
    for learner in learners:
        learner.step_spec = StepSpec(BATCH_SIZE, job.accumulation, is_scalable=not recipe.uses_sgd)
    joins_at, leaves_at = (share * recipe.seconds for share in _VISIT)
    size = Setup(recipe.task).size
    optimizer_seconds = _OPTIMIZER_LAUNCH_SECONDS + size.num_parameters * _OPTIMIZER_SECONDS_PER_PARAMETER
    run = VirtualRun(
        SyncerConfig(recipe_learners=1 if job.uses_option else None),
        learners,
        [replace(LINKS[job.links], optimizer_seconds=optimizer_seconds)] * job.num_machines,
        seed=seed,
        data=DataSpec("text", "sequential", recipe.num_steps * BATCH_SIZE, BATCH_SIZE, num_epochs=1),
        start_seconds=[0.0] + [joins_at] * (job.num_machines - 1) if job.has_visitors else (),
        stands_for=size,
    )
    for learner_id in range(1, job.num_machines) if job.has_visitors else ():
        run.at(leaves_at, partial(run.preempt, learner_id, notice_seconds=30, away_seconds=math.inf))
    return run


def global_loss(run: VirtualRun, recipe: Recipe) -> float:
    """Return the held-out loss of the syncer's model."""
    judge = make_learner(recipe, run.seed)
    for name, value in run.state.tensors().items():
        judge.weights[name].data.copy_(value)
    return judge.held_out_loss()


def train_together(job: Job, seed: int) -> Outcome:
    """Train a recipe on the machines of a job."""
    run = start_run(job, seed)
    run.run()
    return Outcome(global_loss(run, job.recipe), run.saved_at, run.mean_interval)
