"""The records of the grid that the README and the manual show."""

from __future__ import annotations

import statistics
from dataclasses import replace
from pathlib import Path

from workloads.tasks import TASKS

from runner.cells import CELLS
from runner.recipe_runs import Job
from runner.records import RESULTS, Measures, Record, Results
from runner.report import newest, report
from runner.tables import markdown, update_page

PAGE = Path(__file__).parents[3] / "docs" / "quality.md"
GUIDE = Path(__file__).parents[1] / "README.md"
RULE, PREVIOUS_RULE = "0.14.0/5", "0.13.0/4"
SHORT_RULE = "0.15.0/5"  # The short recipes depend on the division of the device batch, which this release has added.
FRESH_SEEDS = (201, 202, 203)
LONG_SEED = 301  # The group "pythia" has only this one, on which nothing was tuned.
LARGER_SEED = 101  # The group "larger" has only this one, on which release 0.12.0 was tuned.
ALONE, CONTROL = "One machine", "One machine with the fleets' β₂"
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
    "third-1-core": "1 core, no damping",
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


def record_of(cell: str) -> Record:
    """Return the run of a long cell, which has only one seed."""
    (record,) = newest(Results(RESULTS), cell, RULE, [LONG_SEED, LARGER_SEED])
    return record


def single_machines() -> dict[str, Measures]:
    """Return the long run's two controls by their labels."""
    record = record_of("pythia-control")
    return {ALONE: record.baseline, CONTROL: record.measures}


def long_record(cell: str) -> Record:
    """Return the long run of a fleet, with the better of the two controls as its baseline."""
    return replace(record_of(cell), baseline=min(single_machines().values(), key=lambda one: one.loss))


def fresh_records(cell: str) -> list[Record]:
    """Return the runs of the present rule on seeds that did not serve for tuning."""
    return newest(Results(RESULTS), cell, SHORT_RULE if cell in SHORT else RULE, FRESH_SEEDS)


def mean_change(cell: str) -> float:
    return statistics.fmean(record.change for record in fresh_records(cell))


def tables() -> dict[Path, dict[str, str]]:
    """Return the tables of each page, as Markdown."""
    of_manual = {
        "long_run": _long_run_table(),
        "pretraining": _change_table(PRETRAINING),
        "syncers": _change_table(SYNCERS),
        "post_training": markdown(list(map(_post_training_row, POST_TRAINING))),
        "short": _change_table(SHORT),
        "algorithms": _change_table(ALGORITHMS),
    }
    all_cells = report(Results(RESULTS), list(CELLS), [RULE, PREVIOUS_RULE], [*FRESH_SEEDS, LONG_SEED, LARGER_SEED])
    return {PAGE: of_manual, GUIDE: {"cells": all_cells, "larger": markdown(list(map(_larger_row, LARGER_FLEETS)))}}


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
    record = record_of(cell)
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


def _long_run_table() -> str:
    """Compare the fleets with the better single machine."""
    fleets = {label: long_record(cell) for cell, label in LONG_FLEETS.items()}
    rows = [
        _cells(label, record.measures)
        | {
            "Change": f"{100 * record.change:+.1f} %",
            "Speedup": f"{record.baseline.seconds_until(record.measures.loss) / record.measures.seconds:.1f}",
            "Crashes": str(record.measures.num_failures),
            "Interval": f"{record.measures.mean_interval:.0f}",
            "Total GB": f"{record.measures.bytes_moved / 1e9:,.0f}",
        }
        for label, record in fleets.items()
    ]
    controls = [dict.fromkeys(rows[0], "") | _cells(label, one) for label, one in single_machines().items()]
    return markdown([*controls, *rows])


def _cells(label: str, measures: Measures) -> dict[str, str]:
    return {"Run": label, "Hours": f"{measures.seconds / 3600:.1f}", "Loss": f"{measures.loss:.3f}"}
