"""Converts stored settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hf_diloco.storage.migrations.chain import Record, Step, migrate

_FIXED_WAITS = {"max_grace_seconds": 10.0, "finish_wait_seconds": 60.0, "checkpoint_every_seconds": 60.0}


def migrate_settings(stored: Mapping[str, Any]) -> Record:
    """Return stored settings as ``config_to_dict`` writes them today."""
    return migrate(stored, STEPS)


def _rename_rda(settings: Record) -> None:
    """Rename the first "rda", which now means RDA per row. Only those settings lack ``eval_every``."""
    if "eval_every" not in settings and settings.get("merge") == "rda":
        settings["merge"] = "rda-per-tensor"


def _unset_fixed_waits(settings: Record) -> None:
    """Unset the waits that were stored with their defaults, so that they follow the step time."""
    if "max_skipped_fraction" in settings:  # Format 4 added it.
        return
    for name, default in _FIXED_WAITS.items():
        if settings.get(name) == default:
            settings[name] = None


STEPS = (
    Step(1, _rename_rda),
    Step(3, _unset_fixed_waits),
)
