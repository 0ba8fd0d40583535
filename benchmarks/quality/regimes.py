"""Measure the held-out loss with long steps, slow learners, slow links, outages and long runs.

    python benchmarks/quality/regimes.py --report             # print the tables of the recorded results
    python benchmarks/quality/regimes.py --docs               # run what is missing, then update docs/quality.md
    python benchmarks/quality/regimes.py --only "^long" --results new.jsonl    # measure some rows again

The runs use virtual time, like those of quality.py. Each result is appended to a file, so that an interrupted command
can be resumed. The merge rule was chosen on seed 0, which the default seeds leave out. Needs gcc.
"""

from __future__ import annotations

import argparse
import os
import re
import statistics
from dataclasses import replace
from pathlib import Path

import torch
from quality import Results, change_cell, loss_cell, markdown, update_page
from quality_runs import Absence, Setup
from quality_tasks import TASKS

RESULTS = Path(__file__).with_name("regimes_results.jsonl")
EQUAL = Setup("short", settings={"num_fragments": 4})
FOUR = replace(EQUAL, step_seconds=(1, 1.03, 1.1, 1.2), jitter=0.05)
SIXTEEN = replace(FOUR, num_learners=16, step_seconds=FOUR.step_seconds * 4)
TWO = replace(EQUAL, num_learners=2)
DATA_PARALLEL = Setup("short", data_parallel=True)
LONG_BASELINE = Setup("long", data_parallel=True)
SUBWORD_BASELINE = Setup("subword", data_parallel=True)

# Each row of each table has a run, and the run that it is compared with.
COMPARISONS = {
    "scales": {
        f"{setup.num_learners} learners, all times multiplied by {scale}": (replace(setup, time_scale=scale), setup)
        for setup in (FOUR, SIXTEEN)
        for scale in (0.1, 30, 120)
    },
    "late": {
        "Steps of 1 to 1.2 s": (FOUR, DATA_PARALLEL),
        "Steps of 60 to 72 s, `--max-grace-seconds 10`": (
            replace(EQUAL, step_seconds=(60, 62, 66, 72), settings=EQUAL.settings | {"max_grace_seconds": 10}),
            DATA_PARALLEL,
        ),
        "Messages take 3 steps each way": (replace(EQUAL, link_seconds=3), DATA_PARALLEL),
        "Messages take 12 steps each way": (replace(EQUAL, link_seconds=12), DATA_PARALLEL),
        "Sending the model takes 12 steps": (replace(FOUR, bytes_per_second=20_000), DATA_PARALLEL),
    },
    "slow": {
        "2 that are 2 times slower": (replace(EQUAL, step_seconds=(1, 1, 2, 2)), TWO),
        "2 that are 4 times slower": (replace(EQUAL, step_seconds=(1, 1, 4, 4)), TWO),
        "6 that are 8 times slower": (replace(EQUAL, num_learners=8, step_seconds=(1, 1, *[8] * 6)), TWO),
        "2 that are present half of the time": (replace(EQUAL, num_part_time=2), TWO),
    },
    "long": {
        "Llama 0.1 M": (Setup("long"), LONG_BASELINE),
        "The same with `--weight-decay-exponent 0`": (
            Setup("long", settings={"weight_decay_exponent": 0}),
            LONG_BASELINE,
        ),
        "Llama 1 M, subwords, 20 tokens per parameter": (Setup("subword"), SUBWORD_BASELINE),
    },
}
ABSENCES = {
    f"{label}, {num_intervals} intervals": replace(EQUAL, task="medium", absence=Absence(num_intervals, delays))
    for label, delays in {
        "One learner is cut off": (0,),
        "All are cut off and return together": (0, 0, 0, 0),
        "All are cut off and return one by one": (15, 0, 10, 5),
    }.items()
    for num_intervals in (2, 20)
}


def learning_rate(results: Results, setup: Setup) -> float:
    """Return the rate that is best for data-parallel training, if it was searched, and otherwise the task's."""
    best = results.best(Setup(setup.task, data_parallel=True))
    return best[0].lr if best else TASKS[setup.task].first_lr


def tables(results: Results) -> dict[str, str]:
    """Return each table as Markdown."""
    rows: dict[str, list[dict[str, str]]] = {name: [] for name in (*COMPARISONS, "absences")}
    for name, comparisons in COMPARISONS.items():
        for label, setups in comparisons.items():
            ours, theirs = (results.at(setup, learning_rate(results, setup)) for setup in setups)
            row = {
                "Run": label,
                "Change": change_cell(ours, theirs) or "not measured",
                "Loss": loss_cell(ours),
                "Baseline": loss_cell(theirs),
                "Learners per merge": f"{statistics.mean(run.learners_per_merge for run in ours):.1f}" if ours else "-",
            }
            rows[name].append(row)
    for label, setup in ABSENCES.items():
        ours = results.at(setup, learning_rate(results, setup))
        before = [replace(run, loss=run.best_loss_before) for run in ours]
        cells = {"Global model": loss_cell(ours), "Best model before": loss_cell(before)}
        rows["absences"].append({"Run": label, "Change": change_cell(ours, before) or "not measured"} | cells)
    return {name: markdown(of_table) for name, of_table in rows.items()}


def run_missing(results: Results, pattern: str, seeds: list[int], lr: float | None = None) -> None:
    """Run the missing experiments whose name matches ``pattern``, at ``lr`` if it is given."""
    setups = [setup for rows in COMPARISONS.values() for pair in rows.values() for setup in pair]
    setups = [setup for setup in [*setups, *ABSENCES.values()] if re.search(pattern, setup.name)]
    if not setups:
        raise SystemExit(f"No setup matches --only {pattern!r}. Names look like {FOUR.name!r}.")
    while not lr and SUBWORD_BASELINE in setups and (rates := results.untried_rates(SUBWORD_BASELINE)):
        results.measure(SUBWORD_BASELINE, rates[0], 0)
    for seed in seeds:
        for setup in setups:
            results.measure(setup, lr or learning_rate(results, setup), seed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--only", default="^(?!subword)", metavar="REGEX", help="the setups to run (default: all but `subword`)"
    )
    parser.add_argument("--seeds", nargs="+", type=int, default=[3, 4, 5])
    parser.add_argument("--lr", type=float, help="use this learning rate instead of searching")
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--report", action="store_true", help="do not train")
    parser.add_argument("--docs", action="store_true", help="update the tables of docs/quality.md")
    options = parser.parse_args()
    results = Results(options.results)
    if not options.report:
        os.environ.setdefault("HF_DILOCO_KERNELS", "always")  # these runs have enough merges to repay the compilation
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        run_missing(results, options.only, options.seeds, options.lr)
    rendered = tables(results)
    print(*rendered.values(), sep="\n\n")
    if options.docs:
        update_page(rendered)


if __name__ == "__main__":
    main()
