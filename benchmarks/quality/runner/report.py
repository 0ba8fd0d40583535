"""Formats the records of the grid as a table, with the worst cell first."""

import math
import statistics
from collections.abc import Iterable, Sequence

from runner.cells import CELLS, Target
from runner.records import Record, name_of
from runner.tables import markdown


def newest(records: Iterable[Record], cell: str, rule: str, seeds: Sequence[int]) -> list[Record]:
    """Return the newest record of each seed that has the cell's present settings."""
    key = name_of(CELLS[cell].run), rule
    by_seed = {record.seed: record for record in records if (record.run, record.rule) == key}
    return [by_seed[seed] for seed in seeds if seed in by_seed]


def excess(cell: str, records: Sequence[Record]) -> float:
    """Return by how much the mean of some records misses the cell's target. A run that diverged misses it most."""
    target = CELLS[cell].target
    if target is None or not records:
        return -math.inf
    mean = statistics.fmean(getattr(record, target.figure) for record in records)
    return target.excess(mean) if math.isfinite(mean) else math.inf


def report(records: Iterable[Record], cells: Sequence[str], rules: Sequence[str], seeds: Sequence[int]) -> str:
    """Return a Markdown table that sets rules side by side. The first one determines the order and the verdicts."""
    records = list(records)
    found = {cell: {rule: newest(records, cell, rule, seeds) for rule in rules} for cell in cells}
    measured = [cell for cell in cells if any(found[cell].values())]
    rows = []
    for cell in sorted(measured, key=lambda cell: -excess(cell, found[cell][rules[0]])):
        first = found[cell][rules[0]]
        rows.append(
            {
                "Cell": cell,
                "Target": _target(CELLS[cell].target),
                **{rule: _figures(found[cell][rule]) for rule in rules},
                "Verdict": "missed" if excess(cell, first) > 0 else "",
                "Seeds": ", ".join(str(len(found[cell][rule])) for rule in rules),
                "Interval": _mean(first, "mean_interval", "{:.0f}"),
                "GB": _mean(first, "bytes_moved", "{:,.0f}", unit=1e9),
                "Damped": _mean(first, "damped_share", "{:.0%}"),
                "CPU seconds": _mean(first, "cpu_seconds", "{:.0f}"),
            }
        )
    return markdown(rows)


def _target(target: Target | None) -> str:
    if target is None:
        return ""
    if target.figure == "change":
        return f"{100 * target.highest:+.1f} %"
    return f"{target.lowest:g} to {target.highest:g}" if math.isfinite(target.highest) else f"{target.lowest:g} or more"


def _figures(records: Sequence[Record]) -> str:
    if not records:
        return ""
    if records[0].measures.score is None:
        return _with_spread([100 * record.change for record in records], "{:+.1f} %", "{:.1f}")
    progress = _with_spread([record.progress for record in records], "{:.2f}", "{:.2f}")
    if records[0].measures.forgetting is None:
        return f"progress {progress}"
    forgetting = _with_spread([record.measures.forgetting for record in records], "{:.2f}", "{:.2f}")
    baseline = statistics.fmean(record.baseline.forgetting for record in records)
    return f"progress {progress}, forgets {forgetting} against {baseline:.2f}"


def _with_spread(values: Sequence[float], mean_format: str, spread_format: str) -> str:
    """Format a mean, and in parentheses the distance between the extremes."""
    mean = mean_format.format(statistics.fmean(values))
    return f"{mean} ({spread_format.format(max(values) - min(values))})" if len(values) > 1 else mean


def _mean(records: Sequence[Record], name: str, form: str, unit: float = 1) -> str:
    values = [getattr(record.measures, name) for record in records]
    return form.format(statistics.fmean(values) / unit) if values and None not in values else ""
