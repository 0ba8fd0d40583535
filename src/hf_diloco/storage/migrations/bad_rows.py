"""Converts the bad rows that release 0.4 skipped one by one, as faults of the kind "row". Today, rows are counted.

Later releases kept those faults in their checkpoints.
"""

from collections.abc import Sequence
from typing import Any

from hf_diloco.storage.migrations.chain import Record


def count_skipped_rows(meta: Record) -> None:
    """Move the rows from the skipped items of a checkpoint to its counts of bad rows."""
    for data in meta["facts"].get("data", {}).get("datasets", {}).values():
        quarantine = data.get("quarantine", {})
        for item in list(filter(_is_row, quarantine.get("skipped", ()))):
            quarantine["skipped"].remove(item)
            _count(quarantine.setdefault("rows", {}), item)


def set_row_apart(quarantined: Record) -> None:
    """Give the event of a row a kind that readers ignore. The warning that follows it on the tape names the row."""
    if _is_row(quarantined["item"]):
        quarantined["kind"] = "skipped_row"


def _is_row(item: Sequence[Any]) -> bool:
    _, (kind, *_), _ = item
    return bool(kind == "row")


def _count(rows: Record, item: Sequence[Any]) -> None:
    _, (_, spans, names, error, *_), learner_ids = item
    rows["num_bad"] = rows.get("num_bad", 0) + 1
    # The good rows around it were not counted, so it must not enter the share that stops a run.
    rows["num_forgiven"] = rows.get("num_forgiven", 0) + 1
    file = "".join(names)
    first = [spans[0][0], 1, 1, file, error]
    listed = rows.setdefault("files", {}).setdefault(file, {"first": first, "num_bad": 0, "learner_ids": []})
    listed["num_bad"] += 1
    listed["learner_ids"] = sorted({*listed["learner_ids"], *learner_ids})
