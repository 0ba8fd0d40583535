"""Measures how much sooner several machines reach the result of a one-machine recipe, in virtual time.

The speedup at equal quality is the time that one machine needs for the run's held-out loss, with a whole schedule on as
much of the data as that takes, divided by the run's time from the start until the model is written. It never credits
more than the whole recipe. The small models of workloads/ stand for 1 B parameters on accelerators, or for an adapter
of such a model. A step of the recipe takes 3 s, including 66 ms for the optimizer, or 10 ms with an adapter.

A fleet pre-trains with steps of 60 s, on machines that fail or differ. Its efficiency at equal quality divides the same
time of one machine by the time for which the fleet's machines were up, weighted by their speeds.

    python benchmarks/quality/speedup.py --docs     # measures what is missing or stale, and updates the page
    python benchmarks/quality/speedup.py --only "LoRA: 4 home" Fleet --results new.jsonl
    python benchmarks/quality/speedup.py --report   # prints the stored results, and checks nothing
    python benchmarks/quality/speedup.py --search   # compares each best rate with its neighbors, on seed 0

Exits with 1 unless most seeds of each row meet its target. All rows count their seeds from the same one.
Needs gcc and dict-gcide.
"""

import argparse
import atexit
import gc
import statistics
import sys
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from runner.failures import Failures
from runner.recipe_runs import Job, Recipe
from runner.speedup_records import Record, Runs
from runner.tables import markdown, update_page
from runner.virtual import use_one_thread

PAGE = Path(__file__).with_name("README.md")
RESULTS = Path(__file__).with_name("speedup_results.jsonl")
SEARCH_SEED, FIRST_SEED = 0, 101
# Each has the best rate for one machine.
RECIPES = {
    "SFT": Recipe("sft", 0.004),
    "LoRA": Recipe("lora", 0.016),
    "DPO with LoRA": Recipe("lora_dpo", 0.004, 400, batch_size=4),  # pairs
    "Pre-training": Recipe("bpe", 0.008),
    "GRPO": Recipe("grpo", 0.004),
    "Muon": Recipe("muon", 0.008, 400),
    "SGD": Recipe("sft", 1.0, 400, uses_sgd=True),
}


class Row(NamedTuple):
    """A job and its target."""

    name: str
    job: Job
    target: float | None = None
    is_fleet: bool = False
    num_seeds: int = 1

    @property
    def seeds(self) -> list[int]:
        return list(range(FIRST_SEED, FIRST_SEED + self.num_seeds))

    @property
    def label(self) -> str:
        """The text by which ``--only`` selects the row."""
        if self.is_fleet:
            return f"Fleet: {self.name}, {self.job.links}"
        return f"{self.name}: {self.job.num_machines} {self.job.links}, accumulation {self.job.accumulation}"

    def speedup(self, record: Record) -> float:
        return record.share * self.job.seconds_alone / record.outcome.seconds

    def efficiency(self, record: Record) -> float:
        return record.share * self.job.seconds_alone / record.outcome.machine_seconds

    def score(self, record: Record) -> float:
        """Return the figure to which the target applies."""
        return self.efficiency(record) if self.is_fleet else self.speedup(record)


def _recipe(name: str, target: float | None, num_seeds: int = 1, **job: object) -> Row:
    return Row(name, Job(RECIPES[name], **job), target, num_seeds=num_seeds)


def _low_rate(name: str, target: float, **job: object) -> Row:
    best = RECIPES[name]
    return Row(f"{name}, low rate", Job(replace(best, lr=best.lr / 10), **job), target)


def _fleet(name: str, target: float, num_seeds: int = 1, **fleet: object) -> Row:
    job = Job(RECIPES["Pre-training"], accumulation=8, step_seconds=60, **fleet)
    return Row(name, job, target, is_fleet=True, num_seeds=num_seeds)


# Four machines take a step in 15 s.
_CRASHES = Failures(mean_up_seconds=3000, away_seconds=300)
_ZONE = Failures(mean_up_seconds=1500, away_seconds=600, notice_seconds=120, are_shared=True, start_spread_seconds=30)
_PART_TIME = Failures(mean_up_seconds=3000, away_seconds=3000, notice_seconds=120, num_reliable=2)
ROWS = [
    _recipe("SFT", 3.2),
    Row("SFT", Job(replace(RECIPES["SFT"], num_steps=3200), links="home"), 2.0, num_seeds=3),
    _recipe("LoRA", 3.2, num_seeds=3, links="home"),
    _recipe("LoRA", None, num_machines=16, accumulation=2),
    _recipe("DPO with LoRA", 1.7, num_seeds=5, num_machines=2),
    _recipe("DPO with LoRA", 3.2, num_seeds=5),
    _low_rate("GRPO", 2.5, accumulation=1),
    _recipe("Muon", None, accumulation=2),
    _fleet("4 reliable machines", 0.9, num_seeds=3),
    _fleet("4 reliable machines", 0.85, links="regions"),
    _fleet("4 that each crash every 200 steps", 0.85, num_seeds=3, links="regions", failures=_CRASHES),
    _fleet("4 in a zone that is reclaimed every 100 steps", 0.84, failures=_ZONE),
    _fleet("3 with speeds of 1, 1/2 and 1/4", 0.9, num_machines=3, speeds=(1, 0.5, 0.25)),
    _fleet("16 reliable machines", 0.7, num_seeds=3, num_machines=16),
    _fleet("16 with ideal data-parallel training", 0, num_seeds=3, num_machines=16, is_ideal=True),
]
# These rows run only if --only selects them, and --docs leaves them out.
FURTHER_ROWS = [
    _fleet("4 that each crash every 200 steps", 0.92, failures=_CRASHES),
    _fleet("4 in a zone, resuming the optimizer", 0.79, failures=replace(_ZONE, keeps_optimizer=True)),
    _fleet("2, and 2 more for half of the time", 0.85, failures=_PART_TIME),
    _recipe("Pre-training", 3.2),
    _recipe("LoRA", 1.7, num_machines=2, links="home"),
    _recipe("LoRA", 2.5, accumulation=1),
    _low_rate("LoRA", 3.2, links="home"),
    _recipe("DPO with LoRA", 2.5, accumulation=1),
    _recipe("Pre-training", 1.7, num_machines=2),
    _recipe("GRPO", 2.5, accumulation=1),
    _recipe("SGD", None, accumulation=2),
]


def meets_target(row: Row, runs: Runs, seeds: list[int]) -> bool:
    """Measure a row, and return whether most seeds meet its target."""
    num_met = sum(row.score(runs.measure(row.job, seed)) >= (row.target or 0) for seed in seeds)
    return 2 * num_met > len(seeds)


def cells(row: Row, runs: Runs) -> dict[str, str]:
    """Format the stored results of a row, with one value for each seed."""
    job = row.job
    records = [record for _, record in sorted(runs.stored(job).items())]
    shared = {
        "Interval": f"{statistics.mean(record.outcome.mean_interval for record in records):.0f}",
        "GB": _gigabytes(records),
        "Target": f"{row.target:g}" if row.target else "",
    }
    if row.is_fleet:
        failures = ", ".join(str(record.outcome.num_failures) for record in records)
        efficiencies = ", ".join(f"{row.score(record):.2f}" for record in records)
        return {"Fleet": row.name, "Links": job.links, "Failures": failures, **shared, "Efficiency": efficiencies}
    return {
        "Recipe": row.name,
        "Steps": f"{job.recipe.num_steps:,}",
        "Accumulation": str(job.accumulation),
        "Machines": f"{job.num_machines}, {job.links}",
        **shared,
        "Speedup": ", ".join(f"{row.score(record):.2f}" for record in records),
    }


def _gigabytes(records: list[Record]) -> str:
    num_bytes = statistics.median(record.outcome.bytes_moved for record in records)
    return f"{num_bytes / 1e9:,.0f}" if num_bytes else ""


def tables(runs: Runs) -> dict[str, str]:
    """Return each table as Markdown, omitting rows without results."""
    measured = [row for row in ROWS if runs.stored(row.job)]
    return {
        "speedup": markdown([cells(row, runs) for row in measured if not row.is_fleet]),
        "fleets": markdown([cells(row, runs) for row in measured if row.is_fleet]),
    }


def search(runs: Runs) -> None:
    for name, recipe in RECIPES.items():
        rates = [recipe.lr / 2, recipe.lr, recipe.lr * 2]
        print(name, {lr: round(runs.measure(replace(recipe, lr=lr), SEARCH_SEED).outcome.loss, 3) for lr in rates})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--seeds", type=int, nargs="+", help="instead of each row's own")
    parser.add_argument("--docs", action="store_true", help="update the tables of this folder's README.md")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", nargs="+", help="the rows whose labels begin with these words")
    choice.add_argument("--search", action="store_true")
    choice.add_argument("--report", action="store_true", help="do not train")
    options = parser.parse_args()
    all_rows = ROWS + FURTHER_ROWS
    for words in options.only or ():
        if not any(row.label.startswith(words) for row in all_rows):
            parser.error(
                "\n".join([f"No label begins with {words!r}. The labels are:", *(row.label for row in all_rows)])
            )
    use_one_thread()
    gc.freeze()
    atexit.register(gc.unfreeze)  # Triton reports objects that are not collected at the exit as leaks
    runs = Runs(options.results)
    if options.search:
        search(runs)
        return
    num_misses = 0
    rows = [row for row in all_rows if row.label.startswith(tuple(options.only))] if options.only else ROWS
    for row in rows:
        if not options.report:
            is_met = meets_target(row, runs, options.seeds or row.seeds)
            print(" | ".join(cells(row, runs).values()), "" if is_met else "MISSED", flush=True)
            num_misses += not is_met
    if options.report:
        print(*tables(runs).values(), sep="\n\n")
    if options.docs:
        update_page(tables(runs), PAGE)
    sys.exit(num_misses > 0)


if __name__ == "__main__":
    main()
