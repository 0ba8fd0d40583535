"""Measures how much sooner several machines reach the result of a one-machine recipe, in virtual time.

The speedup at equal quality is the time that one machine needs for the run's held-out loss, with a whole schedule on as
much of the data as that takes, divided by the run's time from the start until the model is written. It never credits
more than the whole recipe. The small models of quality.py stand for 1 B parameters on accelerators, or for an adapter
of such a model. A step of the recipe takes 3 s, including 66 ms for the optimizer, or 10 ms with an adapter.

    python benchmarks/quality/speedup.py --docs        # measures what is missing, and updates docs/benchmarks.md
    python benchmarks/quality/speedup.py --only LoRA --results new.jsonl
    python benchmarks/quality/speedup.py --search      # compares each best rate with its neighbors, on seed 0

Exits with 1 if the median of a row misses its target. A row ends early once most of its seeds have met the target,
because the others cannot change that. Needs gcc and dict-gcide.
"""

from __future__ import annotations

import argparse
import gc
import json
import statistics
import sys
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from equal_quality import equivalent_share
from quality_results import SEARCH_SEED, markdown, update_page
from quality_runs import use_one_thread
from quality_tasks import TASKS, base_digest
from speedup_runs import Job, Outcome, Recipe, train_alone, train_together

PAGE = Path(__file__).parents[2] / "docs" / "benchmarks.md"
RESULTS = Path(__file__).with_name("speedup_results.jsonl")
SEEDS = (101, 102, 103)
# Each has the best rate for one machine.
RECIPES = {
    "SFT": Recipe("sft", 0.004),
    "LoRA": Recipe("lora", 0.016),
    "DPO with LoRA": Recipe("lora_dpo", 0.004, 400),
    "Pre-training": Recipe("bpe", 0.008),
    "GRPO": Recipe("grpo", 0.004),
    "Muon": Recipe("muon", 0.008, 400),
    "SGD": Recipe("sft", 1.0, 400, uses_sgd=True),
}


class Row(NamedTuple):
    """A job and its target. A row without a target must not be worse with the option than without."""

    name: str
    job: Job
    target: float | None = None


def rows() -> list[Row]:
    """Return the rows of the table."""
    found = []
    for name in ("SFT", "LoRA", "DPO with LoRA", "Pre-training", "GRPO"):
        best = RECIPES[name]
        for label, recipe in (name, best), (f"{name}, low rate", replace(best, lr=best.lr / 10)):
            if name != "GRPO":
                found += [Row(label, Job(recipe, 2), 1.7), Row(label, Job(recipe), 3.2)]
            if name == "LoRA":
                found += [Row(label, Job(recipe, 2, links="home"), 1.7), Row(label, Job(recipe, links="home"), 3.2)]
            found.append(Row(label, Job(recipe, accumulation=1), 2.5))
    return [
        *found,
        Row("SFT", Job(replace(RECIPES["SFT"], num_steps=3200), links="home"), 2.0),
        Row("Muon", Job(RECIPES["Muon"], accumulation=2)),
        Row("SGD", Job(RECIPES["SGD"], accumulation=2)),
        Row("LoRA", Job(RECIPES["LoRA"], 16, accumulation=2)),
        Row("LoRA, three join and leave", Job(RECIPES["LoRA"], accumulation=2, has_visitors=True)),
    ]


class Runs:
    """Trains what a file of results lacks. A result counts only for the base model that this checkout has trained."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def outcome(self, run: Recipe | Job, seed: int) -> Outcome:
        """Return the outcome of a job, or of a recipe on one machine."""
        recipe = run.recipe if isinstance(run, Job) else run
        key = [repr(run), seed, base_digest(TASKS[recipe.task])]
        for line in self._path.read_text().splitlines() if self._path.exists() else ():
            stored = json.loads(line)
            if stored.pop("run") == key:
                return Outcome(**stored)
        outcome = train_together(run, seed) if isinstance(run, Job) else train_alone(run, seed)
        with self._path.open("a") as file:
            print(json.dumps({"run": key, **outcome._asdict()}), file=file)
        gc.collect()
        return outcome

    def speedup(self, job: Job, seed: int) -> float:
        """Return a job's speedup at equal quality."""
        recipe, outcome = job.recipe, self.outcome(job, seed)

        def loss_alone(share: float) -> float:
            return self.outcome(replace(recipe, num_steps=round(share * recipe.num_steps)), seed).loss

        return equivalent_share(outcome.loss, loss_alone) * recipe.seconds / outcome.seconds


def _listed(values: list[float]) -> str:
    return ", ".join(f"{value:.2f}" for value in values)


def measure(row: Row, runs: Runs, seeds: list[int], *, compares: bool) -> tuple[dict[str, str], bool]:
    """Return the cells of a row, and whether it meets its target and is no worse than without the option."""
    job = row.job
    speedups, plain, intervals = [], [], []
    for seed in seeds:
        speedups.append(runs.speedup(job, seed))
        intervals.append(runs.outcome(job, seed).mean_interval)
        if compares or row.target is None:
            # Without the option, the accumulation makes no difference.
            plain.append(runs.speedup(replace(job, accumulation=1, uses_option=False), seed))
        if 2 * len(speedups) > len(seeds) and min(speedups) >= max([row.target or 0, *plain]):
            break
    cells = {
        "Recipe": row.name,
        "Steps": f"{job.recipe.num_steps:,}",
        "Accumulation": str(job.accumulation),
        "Machines": f"{job.num_machines}, {job.links}",
        "Interval": f"{statistics.mean(intervals):.0f}",
        "Speedup of each seed": _listed(speedups),
        "Without the option": _listed(plain),
    }
    return cells, statistics.median(speedups) >= (row.target or 0) and max(speedups) >= min(plain, default=0)


def search(runs: Runs) -> None:
    for name, recipe in RECIPES.items():
        rates = [recipe.lr / 2, recipe.lr, recipe.lr * 2]
        print(name, {lr: round(runs.outcome(replace(recipe, lr=lr), SEARCH_SEED).loss, 3) for lr in rates})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--compare", action="store_true", help="also run every row without --recipe-learners")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", nargs="+", default=[""], help="the rows whose names begin with these words")
    choice.add_argument("--search", action="store_true")
    choice.add_argument("--docs", action="store_true")
    options = parser.parse_args()
    use_one_thread()
    gc.freeze()
    runs = Runs(options.results)
    if options.search:
        search(runs)
        return
    table, num_misses = [], 0
    for row in rows():
        if row.name.startswith(tuple(options.only)):
            cells, is_met = measure(row, runs, options.seeds, compares=options.compare)
            print(" | ".join(cells.values()), "" if is_met else "MISSED", flush=True)
            table.append(cells)
            num_misses += not is_met
    if options.docs:
        update_page({"speedup": markdown(table)}, PAGE)
    sys.exit(num_misses > 0)


if __name__ == "__main__":
    main()
