"""Trains a one-machine recipe on one or several machines in virtual time."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import torch
from workloads.data import Examples, chains, dataset, held_out, long_sequences
from workloads.families import LONG_CONTEXT_FAMILIES, FamilyLearner
from workloads.learner import Learner
from workloads.methods import METHODS, real_size
from workloads.tasks import TASKS

from hf_diloco import SyncerConfig
from hf_diloco.algorithm.part_sizes import part_sizes
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun
from runner.failures import Failures, Period
from runner.virtual import load_global_model

BATCH_SIZE = 8
STEP_SECONDS = 3.0
# AdamW reads and writes 28 bytes per trainable parameter at 500 GB/s, and launching its kernels takes a fixed time.
_OPTIMIZER_SECONDS_PER_PARAMETER = 28 / 500e9
_OPTIMIZER_LAUNCH_SECONDS = 0.01
_STEP = {"step_seconds": STEP_SECONDS, "jitter": 0.05}
LINKS = {
    "fast": Speed(**_STEP, link_seconds=0.01, bytes_per_second=10e9 / 8),
    "regions": Speed(**_STEP, link_seconds=0.02, bytes_per_second=200e6 / 8),
    "home": Speed(**_STEP, link_seconds=0.02, bytes_per_second=100e6 / 8, upload_bytes_per_second=20e6 / 8),
}
# Failures are generated for this many times the time of one machine.
_HORIZON = 10


@dataclass(frozen=True)
class Recipe:
    """What a script trains on one machine: one epoch of a task, with its schedule."""

    task: str
    lr: float
    num_steps: int = 800
    uses_sgd: bool = False
    batch_size: int = BATCH_SIZE
    family: str | None = None  # A model of workloads/families.py replaces the task's. Only that can read chains.
    warmup_share: float | None = None  # It replaces the task's.
    reads_chains: bool = False
    beta2: float | None = None  # It replaces the task's.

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
    step_seconds: float = STEP_SECONDS  # A machine of speed 1 takes this long for a step of the recipe.
    speeds: tuple[float, ...] = ()  # By default, each machine has the speed 1.
    failures: Failures | None = None
    is_ideal: bool = False  # The machines train data-parallel, and their communication takes no time.
    wire_format: str = "auto"
    num_fragments: int | str = "auto"
    preset: str | None = None
    num_syncer_cores: int = 16
    damping: str = "auto"

    @property
    def config(self) -> SyncerConfig:
        return SyncerConfig(
            recipe_learners=1,
            num_fragments=self.num_fragments,
            wire_format=self.wire_format,
            preset=self.preset,
            **({} if self.damping == "auto" else {"damping": self.damping}),
        )

    @property
    def step_spec(self) -> StepSpec:
        """The step that a real learner would declare. GRPO keeps the groups of its device batch."""
        return StepSpec(
            self.recipe.batch_size,
            self.accumulation,
            is_scalable=not self.recipe.uses_sgd,
            device_batch=self.recipe.batch_size // self.accumulation,
            divides_batch=self.recipe.task != "grpo",
        )

    @property
    def seconds_alone(self) -> float:
        """The time in which a reliable machine of speed 1 trains the recipe."""
        return self.recipe.num_steps * self.step_seconds

    def speed(self, machine: int) -> float:
        return self.speeds[machine] if self.speeds else 1.0

    def periods(self, machine: int, seed: int) -> list[Period]:
        """Return when a machine is up."""
        if self.failures:
            return self.failures.periods(machine, seed, until=_HORIZON * self.seconds_alone)
        return [Period()]


class Outcome(NamedTuple):
    """The held-out loss of the saved model, when it was written, and the mean steps between merges."""

    loss: float
    seconds: float
    mean_interval: float = 0.0
    machine_seconds: float = 0.0  # The machines were up for this long in total, weighted by their speeds.
    num_failures: int = 0
    bytes_moved: float = 0.0  # by all machines in both directions, at the size that the model stands for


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
    if recipe.warmup_share is not None:
        task = replace(task, warmup_share=recipe.warmup_share)
    if recipe.beta2 is not None:
        task = replace(task, beta2=recipe.beta2)
    if recipe.reads_chains:
        training, evaluation = chains(task.vocab_size)
    elif recipe.family in LONG_CONTEXT_FAMILIES:
        training, evaluation = long_sequences(task)
    else:
        training, evaluation = dataset(task)[0], held_out(task)
    inputs, targets = training
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(seed))

    def batches() -> Iterator[Examples]:
        num_rows = learner.num_rows_per_example
        while True:
            rows = order.unfold(0, num_rows, num_rows)[learner.positions].flatten()
            yield inputs[rows], targets[rows]

    if recipe.family:
        learner = FamilyLearner(task, batches(), evaluation, family=recipe.family, seed=seed, lr=recipe.lr)
    else:
        kind = SgdLearner if recipe.uses_sgd else METHODS[task.post_training]
        learner = kind(task, batches(), seed=seed, lr=recipe.lr)
    learner.positions = []
    return learner


def train_alone(recipe: Recipe, seed: int, after_step: Callable[[int, Learner], None] = lambda *_: None) -> Outcome:
    """Train a recipe on one machine, without a syncer."""
    learner = make_learner(recipe, seed)
    for step in range(recipe.num_steps):
        learner.positions = list(range(step * recipe.batch_size, (step + 1) * recipe.batch_size))
        learner.begin_step(step)
        learner.end_step()
        after_step(step + 1, learner)
    return Outcome(learner.held_out_loss(), recipe.seconds)


def start_run(job: Job, seed: int, record: Callable[..., object] = lambda kind, **fields: None) -> VirtualRun:
    """Return a run with the settings of the README's commands."""
    recipe = job.recipe
    learners = [make_learner(recipe, seed) for _ in range(job.num_machines)]
    for learner in learners:
        learner.step_spec = job.step_spec
        if job.failures and job.failures.keeps_optimizer:
            learner.forget = lambda: None
    size = replace(real_size(TASKS[recipe.task]), num_syncer_cores=job.num_syncer_cores)
    optimizer_seconds = _OPTIMIZER_LAUNCH_SECONDS + size.num_parameters * _OPTIMIZER_SECONDS_PER_PARAMETER
    fixed_share = optimizer_seconds / job.step_seconds
    machines = range(job.num_machines)
    speeds = [
        replace(LINKS[job.links], step_seconds=job.step_seconds / speed, fixed_share=fixed_share)
        for speed in map(job.speed, machines)
    ]
    run = VirtualRun(
        job.config,
        learners,
        speeds,
        record,
        seed=seed,
        data=DataSpec("text", "sequential", recipe.num_steps * recipe.batch_size, recipe.batch_size, num_epochs=1),
        start_seconds=[job.periods(machine, seed)[0].begins_at for machine in machines],
        stands_for=size,
    )
    notice_seconds = job.failures.notice_seconds if job.failures else 0.0
    for machine in machines:
        fail = partial(run.preempt, machine, notice_seconds) if notice_seconds else partial(run.crash, machine)
        for period, following in pairwise(job.periods(machine, seed)):
            run.at(period.ends_at - notice_seconds, partial(fail, following.begins_at - period.ends_at))
    return run


def global_loss(run: VirtualRun, recipe: Recipe) -> float:
    """Return the held-out loss of the syncer's model."""
    judge = make_learner(recipe, run.seed)
    load_global_model(run, judge)
    return judge.held_out_loss()


def _train_ideally(job: Job, seed: int) -> Outcome:
    """Train on the smallest batch that gives each machine work, and return the best result of three rates."""
    num_slices = job.step_spec.num_slices
    num_smallest_parts = job.accumulation * num_slices // part_sizes(num_slices)[0]
    growth = max(job.num_machines // num_smallest_parts, 1)
    recipe = replace(job.recipe, batch_size=job.recipe.batch_size * growth, num_steps=job.recipe.num_steps // growth)
    rates = {recipe.lr * growth**power for power in (0, 0.5, 1)}
    loss = min(train_alone(replace(recipe, lr=lr), seed).loss for lr in rates)
    return Outcome(loss, job.seconds_alone / job.num_machines, mean_interval=1, machine_seconds=job.seconds_alone)


def train_together(job: Job, seed: int) -> Outcome:
    """Train a recipe on the machines of a job."""
    if job.is_ideal:
        return _train_ideally(job, seed)
    return finish_run(start_run(job, seed), job)


def finish_run(run: VirtualRun, job: Job) -> Outcome:
    """Continue the run of a job to its end."""
    run.run()
    machine_seconds, num_failures = 0.0, 0
    for machine in range(job.num_machines):
        for begins_at, ends_at in job.periods(machine, run.seed):
            machine_seconds += job.speed(machine) * max(min(ends_at, run.saved_at) - begins_at, 0)
            num_failures += ends_at < run.saved_at
    loss = global_loss(run, job.recipe)
    return Outcome(loss, run.saved_at, run.mean_interval, machine_seconds, num_failures, run.bytes_moved)
