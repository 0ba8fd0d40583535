"""Converts the lines of an event tape while they are read. A tape is never rewritten: checkpoints hold its offsets."""

from collections.abc import Mapping
from typing import Any

from hf_diloco.storage.migrations.arithmetic import RETIRED_RULES
from hf_diloco.storage.migrations.bad_rows import set_row_apart
from hf_diloco.storage.migrations.chain import Record, Step, migrate
from hf_diloco.storage.migrations.settings import migrate_settings
from hf_diloco.storage.migrations.streams import convert_file_lists_of_event


def migrate_event(line: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a line of the tape as it is written today."""
    steps = STEPS.get(str(line.get("kind")))
    return migrate(line, steps) if steps else line


def _convert_settings(start: Record) -> None:
    """Take the version of the arithmetic out of the settings. A retired rule keeps its name, as the tape is history."""
    stored = start.get("config")
    if "arithmetic_version" in start or not isinstance(stored, dict):
        return
    start.update(config=migrate_settings(stored), arithmetic_version=stored.get("revision", 1))
    if stored.get("merge") in RETIRED_RULES:
        start["config"]["merge"] = stored["merge"]


def _drop_replay_switches(data_join: Record) -> None:
    """Drop the two booleans that ended a ``DataPlan``, and told a replay how earlier releases had read the data."""
    plan = data_join.get("plan")
    if isinstance(plan, list) and all(isinstance(switch, bool) for switch in plan[4:]):
        del plan[4:]


def _read_cause_from_reason(leave: Record) -> None:
    reason = str(leave.get("reason", ""))
    leave.setdefault("preempted", reason.startswith("told to stop"))
    leave.setdefault("evicted", reason.startswith("evicted"))


def _shorten_run_key(training: Record) -> None:
    """Write a length of 2 epochs as "2", which could be "2.0"."""
    training["run_key"] = training["run_key"].removesuffix(".0")


# The steps of each kind of event.
STEPS = {
    "start": (Step(13, _convert_settings),),
    "data_join": (Step(13, _drop_replay_switches), Step(13, convert_file_lists_of_event)),
    "leave": (Step(2, _read_cause_from_reason),),
    "quarantined": (Step(3, set_row_apart),),
    "training": (Step(5, _shorten_run_key),),
}
