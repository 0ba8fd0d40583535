"""The records of the grid that the README and the manual show."""

from __future__ import annotations

from pathlib import Path

from runner.records import RESULTS, Measures, Record, Results
from runner.report import newest
from runner.tables import markdown, update_page

PAGE = Path(__file__).parents[3] / "docs" / "quality.md"
SEED = 101
# The undamped merges of these runs had blocks of 32 rows, instead of the share of a real size.
RULE, UNDAMPED_RULE = "0.12.0/3-32-rows", "0.12.0/2-32-rows"
ALONE = "One machine"
LARGER_FLEETS = {"larger-spot": "Four spot machines, 200 Mbit/s", "larger-home": "Four homes, 20/100 Mbit/s"}


def record_of(cell: str, rule: str = RULE) -> Record:
    (record,) = newest(Results(RESULTS), cell, rule, [SEED])
    return record


def tables() -> dict[str, str]:
    """Return the tables of docs/quality.md that have stored records, as Markdown."""
    second = {"Four homes": RULE, "Four homes, without damping": UNDAMPED_RULE}
    return {
        "larger_model": _table({label: record_of(cell) for cell, label in LARGER_FLEETS.items()}),
        "second_model": _table({label: record_of("second-home", rule) for label, rule in second.items()}),
    }


def update_manual() -> None:
    update_page(tables(), PAGE)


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
