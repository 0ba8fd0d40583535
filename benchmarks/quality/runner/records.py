"""The results of the grid, and the JSON Lines file that stores them."""

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, fields, is_dataclass
from pathlib import Path
from typing import Any

import numpy as np

RESULTS = Path(__file__).parents[1] / "grid_results.jsonl"
BASELINE = "baseline"  # the rule of a run without a syncer


def name_of(value: Any) -> str:
    """Describe a run without its defaults, so that a new field does not rename the stored runs."""
    if not is_dataclass(value):
        return repr(value)
    given = [field.name for field in fields(value) if getattr(value, field.name) != field.default]
    arguments = ", ".join(f"{name}={name_of(getattr(value, name))}" for name in given)
    return f"{type(value).__name__}({arguments})"


@dataclass(frozen=True)
class Measures:
    """What was measured in one run. Its ``loss`` is that of the final model on held-out data."""

    loss: float
    cpu_seconds: float | None = None
    num_tokens: int | None = None
    initial_score: float | None = None  # a post-training task's own measure
    score: float | None = None
    forgetting: float | None = None  # the rise in the loss on the pre-training text
    base_digest: str | None = None  # of the base model or the text; see workloads/methods.py
    seconds: float | None = None  # of virtual time, until the model was saved
    machine_seconds: float | None = None  # for which the machines were up in total
    bytes_moved: float | None = None  # at the size that the model stands for
    num_failures: int | None = None
    mean_interval: float | None = None  # steps between two merges of a fragment
    damped_share: float | None = None  # of the merges
    curve: list[list[float]] | None = None  # pairs of the seconds and the loss, before the final ones

    def seconds_until(self, loss: float) -> float:
        """Return when the falling curve passes a loss, or else its end. A shorter schedule would get there sooner."""
        seconds, losses = zip(*self.curve, (self.seconds, self.loss), strict=True)
        return float(np.interp(loss, losses[::-1], seconds[::-1]))


@dataclass(frozen=True)
class Record:
    """One run of a cell. ``run`` describes its settings, so that a changed cell does not match old records."""

    cell: str
    seed: int
    rule: str
    run: str
    measures: Measures
    baseline: Measures | None = None

    @property
    def change(self) -> float:
        """The change in the held-out loss, relative to the baseline's."""
        return self.measures.loss / self.baseline.loss - 1

    @property
    def progress(self) -> float:
        """The change in a post-training task's measure, relative to the baseline's."""
        ours, theirs = (one.score - one.initial_score for one in (self.measures, self.baseline))
        return ours / theirs


class Results:
    """Appends records to ``path``, and reads those of ``others`` too. Several processes can share a file."""

    def __init__(self, path: Path, *others: Path) -> None:
        self._paths = [Path(one) for one in (path, *others)]

    def __iter__(self) -> Iterator[Record]:
        for path in filter(Path.exists, self._paths):
            for line in map(json.loads, path.read_text().splitlines()):
                measures = {name: Measures(**line[name]) for name in ("measures", "baseline") if name in line}
                yield Record(**line | measures)

    def find(self, run: str, seed: int, rule: str) -> list[Record]:
        """Return the records of a run, with the newest last."""
        return [record for record in self if (record.run, record.seed, record.rule) == (run, seed, rule)]

    def add(self, record: Record) -> None:
        with self._paths[0].open("a") as file:
            file.write(json.dumps(asdict(record, dict_factory=_compact)) + "\n")


def _compact(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    return {name: round(value, 5) if isinstance(value, float) else value for name, value in pairs if value is not None}
