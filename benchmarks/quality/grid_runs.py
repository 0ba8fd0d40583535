"""Trains the fleet and the baseline of a cell."""

from __future__ import annotations

import gc
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import fields
from typing import Any

from grid_cells import CELLS, Combined
from grid_records import BASELINE, Measures, Record, Results
from quality_runs import Setup, train
from quality_tasks import TASKS, base_digest
from speedup_results import name_of
from speedup_runs import Job, Recipe, finish_run, start_run, train_alone

import hf_diloco
from hf_diloco.algorithm import orthogonalize

_REAL_WIDTH = 2048  # of a Llama with 1 B parameters


def current_rule() -> str:
    """Return the release and the revision of the default merge rule."""
    return f"{hf_diloco.__version__}/{hf_diloco.SyncerConfig().revision}"


def measure(cell: str, seed: int, results: Results, rule: str | None = None) -> Record:
    """Train the fleet of a cell, and return its record under the name ``rule``, without storing it.

    The baseline is taken from ``results``. If it is missing, it is trained and stored.
    """
    run = CELLS[cell].run
    baseline = measure_baseline(cell, seed, results)
    with _real_share_of_rows(run):
        measures = _train(run, seed)
    return Record(cell, seed, rule or current_rule(), name_of(run), measures, baseline)


def measure_baseline(cell: str, seed: int, results: Results) -> Measures:
    """Return the measures of a cell's baseline, after training and storing it if necessary."""
    run = CELLS[cell].run
    if isinstance(run, Job):
        baseline = run.recipe
    else:
        baseline = Combined(Setup(run.setup.task, run.setup.num_learners, data_parallel=True), run.lr)
    for record in results.find(name_of(baseline), seed, BASELINE):
        if record.measures.base_digest == base_digest(TASKS[_task_of(run)]):
            return record.measures
    measures = _train(baseline, seed)
    results.add(Record(cell, seed, BASELINE, name_of(baseline), measures))
    return measures


def _task_of(run: Job | Combined) -> str:
    return run.recipe.task if isinstance(run, Job) else run.setup.task


@contextmanager
def _real_share_of_rows(run: Job | Combined) -> Iterator[None]:
    """Shrink the blocks of undamped merges to the share of a matrix that they have with 1 B parameters.

    A virtual run does this by itself only for damped merges. A head has as many rows on any model.
    """
    task, num_rows = TASKS[_task_of(run)], orthogonalize.BLOCK_ROWS
    if task.text != "features":
        orthogonalize.BLOCK_ROWS = max(num_rows * task.llama[1] // _REAL_WIDTH, 1)
    try:
        yield
    finally:
        orthogonalize.BLOCK_ROWS = num_rows


def _train(run: Recipe | Job | Combined, seed: int) -> Measures:
    started = time.process_time()
    if isinstance(run, Recipe):
        measured = {"loss": round(train_alone(run, seed).loss, 5)}
    elif isinstance(run, Job):
        measured = _train_job(run, seed)
    else:
        result = train(run.setup, run.lr, seed)
        measured = {field.name: getattr(result, field.name, None) for field in fields(Measures)}
    gc.collect()
    return Measures(**measured | {"cpu_seconds": round(time.process_time() - started, 1)})


def _train_job(job: Job, seed: int) -> dict[str, Any]:
    are_damped = []

    def record(kind: str, **fields: Any) -> None:
        if kind == "round":
            are_damped.append(fields.get("damping") is not None)

    outcome = finish_run(start_run(job, seed, record), job)
    return {
        "loss": round(outcome.loss, 5),
        "seconds": round(outcome.seconds, 1),
        "bytes_moved": round(outcome.bytes_moved),
        "num_failures": outcome.num_failures,
        "mean_interval": round(outcome.mean_interval, 2),
        "damped_share": round(sum(are_damped) / len(are_damped), 3),
    }
