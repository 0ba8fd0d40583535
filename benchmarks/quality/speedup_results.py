"""Stores the runs of speedup.py, each with the stamp of the code that produced it."""

from __future__ import annotations

import gc
import json
from dataclasses import fields, is_dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from equal_quality import equivalent_share
from quality_results import training_stamp
from quality_tasks import TASKS, base_digest
from speedup_runs import Job, Outcome, Recipe, train_alone, train_together

import hf_diloco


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


def name_of(value: Any) -> str:
    """Describe a job or a recipe without its defaults, so that a new field does not rename the stored runs."""
    if not is_dataclass(value):
        return repr(value)
    given = [field.name for field in fields(value) if getattr(value, field.name) != field.default]
    arguments = ", ".join(f"{name}={name_of(getattr(value, name))}" for name in given)
    return f"{type(value).__name__}({arguments})"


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
        origin = training_stamp("speedup_runs.py", is_baseline=is_alone), base_digest(TASKS[recipe.task])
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
