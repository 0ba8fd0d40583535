"""Measure the held-out loss with long steps, slow learners, slow links and outages.

    python benchmarks/quality/regimes.py --report             # print the tables of the recorded results
    python benchmarks/quality/regimes.py                      # run what is missing or stale
    python benchmarks/quality/regimes.py --only "^medium" --results new.jsonl    # measure some rows again

The runs use virtual time, like those of quality.py. Each result is appended to a file, so that an interrupted command
can be resumed. The merge rule was chosen on other seeds than the default one. Needs gcc.
"""

from __future__ import annotations

import argparse
import re
import statistics
from dataclasses import replace
from pathlib import Path

from quality_results import Results, loss_cells, markdown, with_seeds_of
from quality_runs import Absence, Setup, use_one_thread

RESULTS = Path(__file__).with_name("regimes_results.jsonl")
LEARNING_RATE = 2e-3
EQUAL = Setup("short")
FOUR = replace(EQUAL, step_seconds=(1, 1.03, 1.1, 1.2), jitter=0.05)
TWO = replace(EQUAL, num_learners=2)
IMPATIENT = replace(EQUAL, step_seconds=(60, 62, 66, 72), settings={"max_grace_seconds": 10})
DATA_PARALLEL = Setup("short", data_parallel=True)


def _with_slower_learner(slowdown: int, num_parameters: int) -> tuple[Setup, Setup]:
    two = replace(TWO, num_parameters=num_parameters)
    return replace(two, num_learners=3, step_seconds=(1, 1, slowdown)), two


# Each row of each table has a run, and the run that it is compared with.
COMPARISONS = {
    "late": {
        "Steps of 1 to 1.2 s": (FOUR, DATA_PARALLEL),
        "The same, with all times multiplied by 120": (replace(FOUR, time_scale=120), DATA_PARALLEL),
        "Steps of 60 to 72 s, `--max-grace-seconds 10`": (IMPATIENT, DATA_PARALLEL),
        "Messages take 3 steps each way": (replace(EQUAL, link_seconds=3), DATA_PARALLEL),
        "Messages take 12 steps each way": (replace(EQUAL, link_seconds=12), DATA_PARALLEL),
        "Sending the model takes 12 steps": (replace(FOUR, bytes_per_second=2e9 / 12), DATA_PARALLEL),
    },
    "slow": {
        **{
            f"1 that is {slowdown} times slower, {billions} B": _with_slower_learner(slowdown, billions * 10**9)
            for billions in (1, 8)
            for slowdown in (2, 4, 10)
        },
        "6 that are 8 times slower": (replace(EQUAL, num_learners=8, step_seconds=(1, 1, *[8] * 6)), TWO),
        "2 that are present half of the time": (replace(EQUAL, num_part_time=2), TWO),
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


def tables(results: Results) -> dict[str, str]:
    """Return each table as Markdown."""
    rows: dict[str, list[dict[str, str]]] = {name: [] for name in (*COMPARISONS, "absences")}
    for name, comparisons in COMPARISONS.items():
        for label, setups in comparisons.items():
            ours, theirs = (results.at(setup, LEARNING_RATE) for setup in setups)
            if with_seeds_of(ours, theirs):
                per_merge = f"{statistics.mean(run.learners_per_merge for run in ours):.1f}"
                rows[name].append({"Run": label, **loss_cells(ours, theirs), "Learners per merge": per_merge})
    for label, setup in ABSENCES.items():
        if ours := results.at(setup, LEARNING_RATE):
            before = [replace(run, loss=run.best_loss_before) for run in ours]
            rows["absences"].append({"Run": label, **loss_cells(ours, before)})
    return {name: markdown(of_table) for name, of_table in rows.items() if of_table}


def run_missing(results: Results, pattern: str, seeds: list[int]) -> None:
    """Run the missing experiments whose name matches ``pattern``."""
    setups = [setup for rows in COMPARISONS.values() for pair in rows.values() for setup in pair]
    setups = [setup for setup in [*setups, *ABSENCES.values()] if re.search(pattern, setup.name)]
    if not setups:
        raise SystemExit(f"No setup matches --only {pattern!r}. Names look like {FOUR.name!r}.")
    for seed in seeds:
        for setup in setups:
            results.measure(setup, LEARNING_RATE, seed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", metavar="REGEX", help="the setups to run")
    parser.add_argument("--seeds", nargs="+", type=int, default=[41])
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--report", action="store_true", help="do not train")
    options = parser.parse_args()
    results = Results(options.results)
    if not options.report:
        use_one_thread()
        run_missing(results, options.only, options.seeds)
    rendered = tables(results)
    print(*rendered.values(), sep="\n\n")


if __name__ == "__main__":
    main()
