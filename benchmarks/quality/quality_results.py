"""Stores the runs of the quality benchmarks, and formats them as the tables of docs/quality.md."""

from __future__ import annotations

import gc
import json
import math
import re
import statistics
from dataclasses import asdict, replace
from functools import cache
from pathlib import Path

from quality_runs import Result, Setup, train
from quality_tasks import TASKS, base_digest
from source_stamp import files_used_by, source_stamp

PAGE = Path(__file__).parents[2] / "docs" / "quality.md"
SEARCH_SEED = 0  # chooses learning rates and defaults, so the tables leave it out


@cache
def training_stamp(script: str, *, is_baseline: bool) -> str:
    """Return the stamp of the runs that a script of this folder trains. A baseline does not depend on the simulator."""
    folder = Path(__file__).parent
    files = {folder / script, folder / "small_llama.c", *files_used_by(folder / "post_training.py")}
    if not is_baseline:
        files |= {folder / "equal_quality.py", *files_used_by(folder / script)}
    return source_stamp(files)


class Results:
    """Stores the results of training runs in a JSON Lines file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._all = [Result(**json.loads(line)) for line in path.read_text().splitlines()] if path.exists() else []

    def measure(self, setup: Setup, lr: float, seed: int) -> None:
        """Train and record a run, unless it is recorded already. It replaces the stale runs of its setup."""
        kept = [run for run in self._all if not _is_superseded(run, setup)]
        if any((run.setup, run.lr, run.seed) == (setup.name, lr, seed) for run in kept):
            return
        result = replace(train(setup, lr, seed), source=_stamp(setup))
        print(result, flush=True)
        self._store([*kept, result])
        gc.collect()

    def is_stale(self, setup: Setup) -> bool:
        """Return whether other code has produced the runs of a setup that the tables show."""
        shown = [run for run in self._all if run.setup == setup.name and run.seed != SEARCH_SEED]
        return any(run.source != _stamp(setup) for run in shown)

    def _store(self, runs: list[Result]) -> None:
        self._all = runs
        unfinished = self._path.with_suffix(".unfinished")
        unfinished.write_text("".join(map(_line, runs)))
        unfinished.replace(self._path)

    def at(self, setup: Setup, lr: float) -> list[Result]:
        """Return the runs at a learning rate, except for that of the search."""
        return [run for run in self._all if (run.setup, run.lr) == (setup.name, lr) and run.seed != SEARCH_SEED]

    def searched(self, setup: Setup) -> dict[float, float]:
        """Return the loss at each learning rate that the search has tried."""
        return {run.lr: run.loss for run in self._all if (run.setup, run.seed) == (setup.name, SEARCH_SEED)}

    def best_rate(self, setup: Setup) -> float:
        """Return the learning rate with the lowest loss. Before a search, it is that of any run, or the task's."""
        losses = {lr: loss for lr, loss in self.searched(setup).items() if math.isfinite(loss)}
        first = next((run.lr for run in self._all if run.setup == setup.name), TASKS[setup.task].first_lr)
        return min(losses, key=losses.get, default=first)

    def untried_rates(self, setup: Setup) -> list[float]:
        """Return the learning rates that still need to be tried to confirm that the best one is a local optimum."""
        best = self.best_rate(setup)
        return [lr for lr in (best, best * 2, best / 2) if lr not in self.searched(setup)]

    def search(self, setup: Setup) -> None:
        """Halve and double the learning rate until both neighbors of the best one are worse."""
        while rates := self.untried_rates(setup):
            self.measure(setup, rates[0], SEARCH_SEED)


def _stamp(setup: Setup) -> str:
    return training_stamp("quality_runs.py", is_baseline=setup.data_parallel)


def _is_superseded(run: Result, setup: Setup) -> bool:
    """Return whether a new run of ``setup`` would have other code or another base model than a recorded one.

    The runs of the search are kept, because they only choose the learning rate.
    """
    if run.setup != setup.name or run.seed == SEARCH_SEED:
        return False
    return run.source != _stamp(setup) or run.base_digest != base_digest(TASKS[setup.task])


def _line(run: Result) -> str:
    return json.dumps({name: value for name, value in asdict(run).items() if value is not None}) + "\n"


def with_seeds_of(runs: list[Result], others: list[Result]) -> list[Result]:
    """Return the runs whose seed and base model also occur in ``others``."""
    origins = {(other.seed, other.base_digest) for other in others}
    return [run for run in runs if (run.seed, run.base_digest) in origins]


def interval_cell(runs: list[Result]) -> str:
    """Format the mean number of steps between two merges of a fragment."""
    return f"{statistics.mean(run.mean_interval for run in runs):.1f}"


def mean_loss(runs: list[Result]) -> float:
    return statistics.mean(run.loss for run in runs)


def loss_change(runs: list[Result], baseline: list[Result]) -> float:
    """Return the relative change in the mean loss, over the seeds that both were run with."""
    return mean_loss(with_seeds_of(runs, baseline)) / mean_loss(with_seeds_of(baseline, runs)) - 1


def loss_cells(runs: list[Result], baseline: list[Result]) -> dict[str, str]:
    """Format a comparison of two losses."""
    runs, baseline = with_seeds_of(runs, baseline), with_seeds_of(baseline, runs)
    return {
        "Baseline": f"{mean_loss(baseline):.3f}",
        "Loss": f"{mean_loss(runs):.3f}",
        "Change": f"{100 * loss_change(runs, baseline):+.1f} %",
        "Interval": interval_cell(runs),
        "Seeds": str(len(runs)),
    }


def markdown(rows: list[dict[str, str]]) -> str:
    if not rows:
        return ""
    lines = [list(rows[0]), ["---"] + ["--:"] * (len(rows[0]) - 1), *(row.values() for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def update_page(rendered: dict[str, str], path: Path = PAGE) -> None:
    """Replace the given tables in a Markdown file."""
    marked = re.compile(rf"<!-- table: ({'|'.join(rendered)}) -->\n(\|.*\n)*")
    page = marked.sub(lambda at: f"<!-- table: {at[1]} -->\n{rendered[at[1]]}\n", path.read_text("utf-8"))
    path.write_text(page, "utf-8")
