"""The records of the grid that the README and the manual show."""

import statistics
from pathlib import Path

from workloads.tasks import TASKS

from runner.cells import CELLS
from runner.recipe_runs import Job
from runner.records import RESULTS, Measures, Record, Results
from runner.report import newest, report
from runner.tables import markdown, update_page

PAGE = Path(__file__).parents[3] / "docs" / "quality.md"
GUIDE = Path(__file__).parents[1] / "README.md"
RULE, PREVIOUS_RULE = "0.15.0/6", "0.14.0/5"
PAIRS, PAIRS_RULE = ("default-rate", "pair", "pair-and-slower", "fast-gpus", "fast-gpus-long"), "0.16.0/6"
FRESH_SEEDS = (201, 202, 203)
LONG_SEEDS = (301, 302)  # Each cell of the group "pythia" has one of these, on which it was not tuned.
LARGER_SEED = 101  # The group "larger" has only this one, on which release 0.12.0 was tuned.
LONG_FLEETS = {
    "pythia-spot": "Four spot machines, 200 Mbit/s",
    "pythia-home": "Four homes, 20/100 Mbit/s",
    "pythia-16": "Sixteen machines, 10 Gbit/s",
}
LARGER_FLEETS = {
    "larger-home": "Larger model, four homes",
    "larger-spot": "Larger model, four spot machines",
    "second-home": "Second model, four homes",
}
PRETRAINING = {
    "best": "The best rate",
    "best-8": "The best rate, 8 machines",
    "best-16": "The best rate, 16 machines",
    "best-32": "The best rate, 32 machines",
    "best-home": "The best rate, at home",
    "eighth": "An eighth of the best rate",
    "eighth-home": "An eighth of the best rate, at home",
    "long": "A real recipe's low rate",
    "third-16": "16 machines",
    "spot": "Spot machines with crashes",
    "third-muon": "Muon",
}
SYNCERS = {
    "third-short-steps": "16 cores, whole matrices",
    "third-4-cores": "4 cores, halves",
    "third-2-cores": "2 cores, quarters",
    "third-1-core": "1 core, quarters at a longer interval",
}
SHORT = {"short-without-accumulation": "No accumulation", "short-with-accumulation": "An accumulation of 3"}
ALGORITHMS = {
    "diloco": "Standard DiLoCo",
    "diloco-momentum-0.6": "Standard DiLoCo, momentum 0.6",
    "paper": "`--preset paper`",
    "paper-momentum-0.6": "`--preset paper`, momentum 0.6",
    "defaults": "Our defaults",
}
POST_TRAINING = {
    "sft-best": "SFT, best rate",
    "sft-low": "SFT, low rate",
    "lora-low": "SFT with LoRA, low rate",
    "dpo-low": "DPO, low rate",
    "grpo-low": "GRPO, low rate",
    "reward-best": "Reward model, best rate",
}
RATE_CURVES = {
    "Four machines, fast links": ("eighth", "third", "best", "twice"),
    "Four homes": ("eighth-home", "best-home"),
}


def long_record(cell: str) -> Record:
    """Return the run of a long cell, which has only one seed. It has the previous rule until it is repeated."""
    results, seeds = Results(RESULTS), [*LONG_SEEDS, LARGER_SEED]
    (record,) = newest(results, cell, RULE, seeds) or newest(results, cell, PREVIOUS_RULE, seeds)
    return record


def single_machines() -> dict[str, Measures]:
    """Return the controls of the long runs by their labels."""
    return {
        f"One machine with the β₂ of {CELLS[cell].run.num_machines}": long_record(cell).baseline for cell in LONG_FLEETS
    }


def speedup(record: Record) -> float:
    """Return how much sooner a long run reached its final loss than its control did."""
    return record.baseline.seconds_until(record.measures.loss) / record.measures.seconds


def fresh_records(cell: str) -> list[Record]:
    """Return the runs of the present rule on seeds that did not serve for tuning."""
    return newest(Results(RESULTS), cell, RULE, FRESH_SEEDS)


def mean_change(cell: str) -> float:
    return statistics.fmean(record.change for record in fresh_records(cell))


def tables() -> dict[Path, dict[str, str]]:
    """Return the tables of each page, as Markdown."""
    of_manual = {
        "long_run": markdown(list(map(_long_row, LONG_FLEETS))),
        "pretraining": _change_table(PRETRAINING),
        "syncers": _change_table(SYNCERS),
        "post_training": markdown(list(map(_post_training_row, POST_TRAINING))),
        "short": _change_table(SHORT),
        "algorithms": _change_table(ALGORITHMS),
    }
    all_cells = report(Results(RESULTS), list(CELLS), [RULE, PREVIOUS_RULE], [*FRESH_SEEDS, *LONG_SEEDS, LARGER_SEED])
    of_guide = {
        "cells": all_cells,
        "pairs": report(Results(RESULTS), PAIRS, [PAIRS_RULE], FRESH_SEEDS),
        "larger": markdown(list(map(_larger_row, LARGER_FLEETS))),
    }
    return {PAGE: of_manual, GUIDE: of_guide}


def update_manual() -> None:
    for page, rendered in tables().items():
        update_page(rendered, page)


def _change_table(labels: dict[str, str]) -> str:
    """List the change in the loss of some cells, with the worst one first."""
    rows = [
        {"Job": labels[cell], "Steps": f"{_num_steps(cell):,}", "Loss": f"{100 * mean_change(cell):+.1f} %"}
        for cell in sorted(labels, key=mean_change, reverse=True)
    ]
    return markdown(rows)


def _num_steps(cell: str) -> int:
    run = CELLS[cell].run
    return run.recipe.num_steps if isinstance(run, Job) else TASKS[run.setup.task].num_steps


def _post_training_row(cell: str) -> dict[str, str]:
    records = fresh_records(cell)
    return {
        "Job": POST_TRAINING[cell],
        "Progress": f"{statistics.fmean(record.progress for record in records):.2f}",
        "Forgetting": f"{statistics.fmean(record.measures.forgetting for record in records):.2f}",
        "Baseline's": f"{statistics.fmean(record.baseline.forgetting for record in records):.2f}",
        "Seeds": str(len(records)),
    }


def _larger_row(cell: str) -> dict[str, str]:
    record = long_record(cell)
    fleet, alone = record.measures, record.baseline
    return {
        "Run": LARGER_FLEETS[cell],
        "Hours": f"{fleet.seconds / 3600:.1f}",
        "One machine's hours": f"{alone.seconds / 3600:.1f}",
        "Loss": f"{fleet.loss:.3f}",
        "One machine's loss": f"{alone.loss:.3f}",
        "Change": f"{100 * record.change:+.1f} %",
        "Total GB": f"{fleet.bytes_moved / 1e9:,.0f}",
    }


def _long_row(cell: str) -> dict[str, str]:
    record = long_record(cell)
    fleet = record.measures
    return {
        "Run": LONG_FLEETS[cell],
        "Hours": f"{fleet.seconds / 3600:.1f}",
        "Loss": f"{fleet.loss:.3f}",
        "Control's loss": f"{record.baseline.loss:.3f}",
        "Change": f"{100 * record.change:+.1f} %",
        "Speedup": f"{speedup(record):.1f}",
        "Crashes": str(fleet.num_failures),
        "Interval": f"{fleet.mean_interval:.0f}",
        "Total GB": f"{fleet.bytes_moved / 1e9:,.0f}",
    }
