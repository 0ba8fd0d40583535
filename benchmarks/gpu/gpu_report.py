"""Compares the stored results of the GPU benchmark with their targets."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from train_llama import SHAPES

Results = dict[str, dict[str, Any]]  # by the name of the trial

_MODELS = {"100M": "100 M", "1B": "1 B", "LoRA": "LoRA on 7 B"}
_MIN_SPEED = 0.98
_MAX_EXTRA_GB = 1.5
_MAX_LOSS_CHANGES = {"4 learners": 0.005, "8 learners": 0.015, "4 learners, undamped": None, "4 learners, paper": None}
_MAX_WAIT_SECONDS = 20
_USUAL_INTERVAL = 24
_MIN_WHITENED_SHARE = 0.9  # The last merges of a run have only one learner.


class Row(NamedTuple):
    """A line of the report."""

    subject: str
    measured: str
    target: str
    is_missed: bool


def newest_results(path: Path) -> Results:
    return {record["name"]: record for record in map(json.loads, path.read_text(encoding="utf-8").splitlines())}


def rows_of(results: Results) -> list[Row]:
    """Return the rows whose trials have all run."""
    return [*_speed_rows(results), *_loss_rows(results), *_pair_rows(results), *_waiting_rows(results)]


def markdown(rows: list[Row]) -> str:
    lines = ["| Figure | Measured | Target |", "|---|--:|--:|"]
    for row in rows:
        lines.append(f"| {row.subject} | {row.measured} | {row.target}{', **missed**' if row.is_missed else ''} |")
    return "\n".join(lines)


def _speed_rows(results: Results) -> Iterator[Row]:
    for name, label in _MODELS.items():
        plain, learner = results.get(f"{name} plain"), results.get(f"{name} learner")
        if not (plain and learner):
            continue
        speed = plain["mean_step_seconds"] / learner["mean_step_seconds"]
        measured = f"{100 * speed:.1f} %, with plain steps of {plain['mean_step_seconds']:.2f} s"
        yield Row(f"Speed of one learner, {label}", measured, f"{100 * _MIN_SPEED:.0f} %", speed < _MIN_SPEED)
        extra_gb = (learner["reserved_bytes"] - plain["reserved_bytes"]) / 1e9
        yield Row(f"Extra GPU memory, {label}", f"{extra_gb:z.2f} GB", f"{_MAX_EXTRA_GB} GB", extra_gb > _MAX_EXTRA_GB)


def _loss_rows(results: Results) -> Iterator[Row]:
    alone = results.get("one machine")
    for name, limit in _MAX_LOSS_CHANGES.items():
        together = results.get(name)
        if not (alone and together and alone["corpus"] == together["corpus"]):
            continue
        change = together["loss"] / alone["loss"] - 1
        measured = f"{100 * change:+.1f} %, {together['loss']:.3f} against {alone['loss']:.3f}"
        target = "" if limit is None else f"{100 * limit:+.1f} %"
        yield Row(f"Held-out loss, {name}", measured, target, limit is not None and change > limit)


def _pair_rows(results: Results) -> Iterator[Row]:
    if pair := results.get("1B pair"):
        subject, interval = "two learners with 1 B", pair["interval"]
        yield Row(f"Interval, {subject}", f"{interval:g} steps", f"{_USUAL_INTERVAL} steps", interval > _USUAL_INTERVAL)
        share = pair["num_whitened"] / pair["num_merges"]
        width = SHAPES[pair["trial"]["size"]].width
        measured = f"{100 * share:.0f} %, in blocks of {pair['block_rows']} of {width} rows"
        target = f"{100 * _MIN_WHITENED_SHARE:.0f} %"
        yield Row(f"Whitened merges, {subject}", measured, target, share < _MIN_WHITENED_SHARE)


def _waiting_rows(results: Results) -> Iterator[Row]:
    waits = {"start_seconds": "From `train()` to the first step", "end_seconds": "From the last step to the model"}
    for name, label in (("1B learner", "one learner"), ("1B pair", "two learners")):
        for key, subject in waits.items():
            if name in results:
                seconds = results[name][key]
                is_missed = seconds > _MAX_WAIT_SECONDS
                yield Row(f"{subject}, {label} with 1 B", f"{seconds:.0f} s", f"{_MAX_WAIT_SECONDS} s", is_missed)
