"""Trains the fleet and the baseline of a cell."""

import gc
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from workloads.learner import Learner
from workloads.methods import METHODS, base_digest
from workloads.tasks import TASKS, Task

import hf_diloco
from hf_diloco.algorithm import orthogonalize
from hf_diloco.algorithm.matrix_shapes import typical_width
from hf_diloco.algorithm.rules import ARITHMETIC_VERSION
from runner.cells import CELLS, STEP_SECONDS, Combined
from runner.combined_runs import train
from runner.recipe_runs import Job, Recipe, finish_run, global_loss, make_learner, start_run, train_alone
from runner.records import BASELINE, Measures, Record, Results, name_of
from runner.virtual import DampedMerges

_REAL_SIZE, _REAL_WIDTH = 10**9, 2048  # of a Llama
_NUM_CURVE_PARTS = 10


def current_rule() -> str:
    """Return the release and the version of its arithmetic."""
    return f"{hf_diloco.__version__}/{ARITHMETIC_VERSION}"


def measure(cell: str, seed: int, results: Results, rule: str | None = None) -> Record:
    """Train the fleet of a cell, and return its record under the name ``rule``, without storing it.

    The baseline is taken from ``results``, to which another process may add it meanwhile. If it is still missing
    afterwards, it is trained and stored.
    """
    run = CELLS[cell].run
    with real_share_of_rows(run):
        measures = _train(run, seed, has_curve=CELLS[cell].has_curve)
    baseline = measure_baseline(cell, seed, results)
    return Record(cell, seed, rule or current_rule(), name_of(run), measures, baseline)


def measure_baseline(cell: str, seed: int, results: Results) -> Measures:
    """Return the measures of a cell's baseline, after training and storing it if necessary."""
    baseline = CELLS[cell].baseline
    for record in results.find(name_of(baseline), seed, BASELINE):
        if record.measures.base_digest == base_digest(_task_of(baseline)):
            return record.measures
    measures = _train(baseline, seed, has_curve=CELLS[cell].has_curve)
    results.add(Record(cell, seed, BASELINE, name_of(baseline), measures))
    return measures


@contextmanager
def real_share_of_rows(run: Job | Combined) -> Iterator[None]:
    """Shrink the blocks of undamped merges to the share of a matrix that they have with 1 B parameters.

    A virtual run does this by itself only for damped merges. A model that stands for fewer parameters keeps its blocks.
    """
    num_rows = orthogonalize.BLOCK_ROWS
    if isinstance(run, Job) or run.setup.num_parameters == _REAL_SIZE:
        width = typical_width(_learner_of(run).shapes.values())
        orthogonalize.BLOCK_ROWS = max(num_rows * width // _REAL_WIDTH, 1)
    try:
        yield
    finally:
        orthogonalize.BLOCK_ROWS = num_rows


def _task_of(run: Recipe | Combined) -> Task:
    return TASKS[run.task if isinstance(run, Recipe) else run.setup.task]


def _learner_of(run: Job | Combined) -> Learner:
    if isinstance(run, Job):
        return make_learner(run.recipe, seed=0)
    task = _task_of(run)
    return METHODS[task.post_training](task, iter(()), seed=0, lr=run.lr)


def _train(run: Recipe | Job | Combined, seed: int, *, has_curve: bool) -> Measures:
    started = time.process_time()
    if isinstance(run, Recipe):
        measures = _train_recipe(run, seed, has_curve)
    elif isinstance(run, Job):
        measures = _train_job(run, seed, has_curve)
    else:
        measures = train(run.setup, run.lr, seed)
    gc.collect()
    return replace(measures, cpu_seconds=round(time.process_time() - started, 1))


def _train_recipe(recipe: Recipe, seed: int, has_curve: bool) -> Measures:
    curve = []

    def evaluate(step: int, learner: Learner) -> None:
        if has_curve and step % (recipe.num_steps // _NUM_CURVE_PARTS) == 0 and step < recipe.num_steps:
            curve.append([step * STEP_SECONDS, learner.held_out_loss()])

    loss = train_alone(recipe, seed, evaluate).loss
    in_time = {"curve": curve, "seconds": recipe.num_steps * STEP_SECONDS} if has_curve else {}
    return Measures(loss, base_digest=base_digest(_task_of(recipe)), **in_time)


def _train_job(job: Job, seed: int, has_curve: bool) -> Measures:
    merges, curve = DampedMerges(), []
    run = start_run(job, seed, merges.record)
    period_seconds = job.seconds_alone / job.num_machines / _NUM_CURVE_PARTS
    while has_curve and run.saved_at is None:
        seconds = (len(curve) + 1) * period_seconds
        run.run(until=seconds)
        if run.saved_at is None:
            curve.append([seconds, global_loss(run, job.recipe)])
    return Measures(**finish_run(run, job)._asdict(), damped_share=merges.share, curve=curve or None)
