"""Stores the runs of speedup.py, each with the stamp of the code that produced it."""

import gc
import json
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

from workloads.methods import base_digest
from workloads.tasks import TASKS

import hf_diloco
from runner.equal_quality import equivalent_share
from runner.recipe_runs import Job, Outcome, Recipe, train_alone, train_together
from runner.records import name_of
from runner.source_stamp import files_used_by, source_stamp


class Record(NamedTuple):
    """A stored run.

    Attributes:
        run: The name of the job, or of the recipe that one machine has trained.
        seed: Its seed.
        release: The version of hf-diloco.
        source: The stamp of the code, or ``None`` if it is unknown.
        base: The digest of the model that was post-trained.
        share: The share of the recipe with which one machine reaches the same loss.
        outcome: The measurements.
    """

    run: str
    seed: int
    release: str
    source: str | None
    base: str | None
    share: float
    outcome: Outcome


@cache
def training_stamp(*, is_baseline: bool) -> str:
    """Return the stamp of the code that trains a run. A baseline does not depend on the simulator."""
    runner = Path(__file__).parent
    folder = runner.parent
    files = {runner / "recipe_runs.py", *folder.glob("workloads/*.py"), folder / "workloads" / "small_llama.c"}
    files |= files_used_by(folder / "workloads" / "learner.py", folder)
    if not is_baseline:
        files |= {runner / "equal_quality.py", *files_used_by(runner / "recipe_runs.py", folder)}
    return source_stamp(files)


class Runs:
    """Keeps records in a JSON Lines file, and trains those that are missing or stale."""

    def __init__(self, path: Path) -> None:
        self._path = path
        lines = map(json.loads, path.read_text().splitlines() if path.exists() else ())
        self._records = [Record(**line | {"outcome": Outcome(**line["outcome"])}) for line in lines]

    def stored(self, run: Recipe | Job) -> dict[int, Record]:
        """Return the records of a run by seed. They are all from the same code, but may be stale."""
        name = name_of(run)
        return {record.seed: record for record in self._records if record.run == name}

    def measure(self, run: Recipe | Job, seed: int) -> Record:
        """Return the record of this checkout's code and base model. A new one replaces the stale ones of all seeds."""
        is_alone = isinstance(run, Recipe)
        recipe = run if is_alone else run.recipe
        origin = training_stamp(is_baseline=is_alone), base_digest(TASKS[recipe.task])
        record = self.stored(run).get(seed)
        if record is not None and (record.source, record.base) == origin:
            return record
        outcome = train_alone(run, seed) if is_alone else train_together(run, seed)
        share = 1.0 if is_alone else self._share(recipe, seed, outcome.loss)
        record = Record(name_of(run), seed, hf_diloco.__version__, *origin, share, outcome)
        kept = [one for one in self._records if one.run != record.run or (one.source, one.base) == origin]
        self._store([*kept, record])
        gc.collect()
        return record

    def _share(self, recipe: Recipe, seed: int, loss: float) -> float:
        def loss_alone(share: float) -> float:
            return self.measure(replace(recipe, num_steps=round(share * recipe.num_steps)), seed).outcome.loss

        return equivalent_share(loss, loss_alone)

    def _store(self, records: list[Record]) -> None:
        self._records = records
        lines = [json.dumps(record._asdict() | {"outcome": record.outcome._asdict()}) for record in records]
        unfinished = self._path.with_suffix(".unfinished")
        unfinished.write_text("\n".join(lines) + "\n")
        unfinished.replace(self._path)
