"""Converts the lines of an event tape while they are read. A tape is never rewritten: checkpoints hold its offsets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hf_diloco.storage.migrations.chain import Record, Step, migrate
from hf_diloco.storage.migrations.settings import migrate_settings


def migrate_event(line: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a line of the tape as it is written today."""
    steps = STEPS.get(str(line.get("kind")))
    return migrate(line, steps) if steps else line


def _convert_settings(start: Record) -> None:
    if isinstance(start.get("config"), dict):
        start["config"] = migrate_settings(start["config"])


def _read_cause_from_reason(leave: Record) -> None:
    reason = str(leave.get("reason", ""))
    leave.setdefault("preempted", reason.startswith("told to stop"))
    leave.setdefault("evicted", reason.startswith("evicted"))


# The steps of each kind of event.
STEPS = {
    "start": (Step(13, _convert_settings),),
    "leave": (Step(2, _read_cause_from_reason),),
}
