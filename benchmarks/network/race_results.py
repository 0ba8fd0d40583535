"""Stores the results of race.py."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from race_scenario import Entry

RESULTS = Path(__file__).with_name("race_results.jsonl")


@dataclass(frozen=True)
class Result:
    """The measurements of a run. An untimed run has only a loss. Counts and durations are summed over the machines.

    Attributes:
        entry: What was run.
        source: The stamp of the code that produced the result.
        loss: The held-out loss of the saved model.
        seconds: The time on the clock when the first machine saved that model.
        num_batches: The batches that were computed, including those that were lost.
        paused_seconds: Time in which a machine was up but stood still: starts, restarts, timeouts and the ending.
        overrun_seconds: How much longer the batches took than they were set to, which includes waiting for gradients.
        overslept_seconds: How late the batches woke from their sleep. It shows whether the cores were busy.
        num_bytes: The traffic on the machines' links in both directions, including packet headers.
        retained: Pairs of the clock and the share of the recipe's batches that the shared model contained.
        is_extrapolated: Whether the result is calculated from a run of a few steps. Such a result is not stored.
    """

    entry: Entry
    source: str
    loss: float
    seconds: float = 0.0
    num_batches: int = 0
    paused_seconds: float = 0.0
    overrun_seconds: float = 0.0
    overslept_seconds: float = 0.0
    num_bytes: int = 0
    retained: list[list[float]] = field(default_factory=list)
    is_extrapolated: bool = False


def read_results(path: Path) -> list[Result]:
    records = map(json.loads, path.read_text().splitlines() if path.exists() else [])
    return [Result(**record | {"entry": Entry(**record["entry"])}) for record in records]


def store_result(path: Path, result: Result) -> None:
    """Add a result in place of any earlier one for the same entry."""
    kept = [one for one in read_results(path) if one.entry != result.entry]
    unfinished = path.with_suffix(".unfinished")
    unfinished.write_text("".join(json.dumps(asdict(one)) + "\n" for one in (*kept, result)))
    unfinished.replace(path)
