"""The records of the grid that the README and the manual show."""

from __future__ import annotations

import statistics
from pathlib import Path

from runner.cells import CELLS
from runner.records import RESULTS, Measures, Record, Results
from runner.report import newest
from runner.tables import markdown, update_page

PAGE = Path(__file__).parents[3] / "docs" / "quality.md"
RULE, FRESH_SEEDS = "0.13.0/4", (201, 202, 203)
# The undamped merges of the larger model had blocks of 32 rows, instead of the share of a real size.
LARGER_RULE, LARGER_SEED = "0.12.0/3-32-rows", 101
ALONE = "One machine"
LARGER_FLEETS = {"larger-spot": "Four spot machines, 200 Mbit/s", "larger-home": "Four homes, 20/100 Mbit/s"}
PRETRAINING = {
    "best": "The best rate",
    "eighth": "An eighth of the best rate",
    "best-home": "The best rate, at home",
    "eighth-home": "An eighth of the best rate, at home",
    "spot": "Spot machines with crashes",
    "third-short-steps": "A syncer that is too slow",
    "third-muon": "Muon",
    "third-16": "16 machines, too many for the syncer to damp",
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


def record_of(cell: str, rule: str = LARGER_RULE) -> Record:
    """Return the one run of a cell of the group "larger"."""
    (record,) = newest(Results(RESULTS), cell, rule, [LARGER_SEED])
    return record


def fresh_records(cell: str) -> list[Record]:
    """Return the runs of the present rule on seeds that did not serve for tuning."""
    return newest(Results(RESULTS), cell, RULE, FRESH_SEEDS)


def mean_change(cell: str) -> float:
    return statistics.fmean(record.change for record in fresh_records(cell))


def tables() -> dict[str, str]:
    """Return the tables of docs/quality.md that have stored records, as Markdown."""
    return {
        "pretraining": markdown(list(map(_pretraining_row, sorted(PRETRAINING, key=mean_change, reverse=True)))),
        "post_training": markdown(list(map(_post_training_row, POST_TRAINING))),
        "larger_model": _table({label: record_of(cell) for cell, label in LARGER_FLEETS.items()}),
        "second_model": _table({"Four homes": record_of("second-home", RULE)}),
    }


def update_manual() -> None:
    update_page(tables(), PAGE)


def _pretraining_row(cell: str) -> dict[str, str]:
    return {
        "Job": PRETRAINING[cell],
        "Steps": f"{CELLS[cell].run.recipe.num_steps:,}",
        "Change": f"{100 * mean_change(cell):+.1f} %",
        "Seeds": str(len(fresh_records(cell))),
    }


def _post_training_row(cell: str) -> dict[str, str]:
    records = fresh_records(cell)
    return {
        "Job": POST_TRAINING[cell],
        "Progress": f"{statistics.fmean(record.progress for record in records):.2f}",
        "Forgetting": f"{statistics.fmean(record.measures.forgetting for record in records):.2f}",
        "Baseline's": f"{statistics.fmean(record.baseline.forgetting for record in records):.2f}",
        "Seeds": str(len(records)),
    }


def _table(fleets: dict[str, Record]) -> str:
    """Compare fleets that have the same recipe with one machine."""
    rows = [
        _cells(label, record.measures)
        | {
            "Change": f"{100 * record.change:+.1f} %",
            "Crashes": str(record.measures.num_failures),
            "Interval": f"{record.measures.mean_interval:.0f}",
            "Total GB": f"{record.measures.bytes_moved / 1e9:,.0f}",
        }
        for label, record in fleets.items()
    ]
    alone = next(iter(fleets.values())).baseline
    return markdown([dict.fromkeys(rows[0], "") | _cells(ALONE, alone), *rows])


def _cells(label: str, measures: Measures) -> dict[str, str]:
    return {"Run": label, "Hours": f"{measures.seconds / 3600:.1f}", "Loss": f"{measures.loss:.3f}"}
