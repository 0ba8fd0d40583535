"""Converts stored settings."""

from collections.abc import Mapping
from typing import Any

from hf_diloco.core.settings import MAY_CHANGE, NOT_GIVEN, PRESETS
from hf_diloco.storage.migrations.arithmetic import RETIRED_RULES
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


def _presume_what_was_given(settings: Record) -> None:
    """Complete the settings of a run from before release 0.6, which did not record what the user had given."""
    not_given = settings.get(NOT_GIVEN, [])
    # If release 0.6 has only resumed the run, it has listed only the settings that a resume may change.
    if "legacy" in settings or not isinstance(not_given, list) or set(not_given) - set(MAY_CHANGE):
        return
    if "outer_lr" in settings:  # A run that predates these two settings has neither effect.
        settings.setdefault("outer_boost", 0.0)
        settings.setdefault("weight_decay_exponent", 0.0)
    presumed = {"merge": "rda", "outer_lr": 1.0, "outer_boost": 0.0, **PRESETS.get(settings.get("preset") or "", {})}
    not_given = not_given + [name for name, value in presumed.items() if settings.get(name) == value]
    if settings.get("weight_decay_exponent") in (0.0, 0.5):
        not_given.append("weight_decay_exponent")
    settings[NOT_GIVEN] = sorted(set(not_given))


def _adopt_todays_arithmetic(settings: Record) -> None:
    """Replace a retired rule with the default one. All rules keep the same kind of outer momentum, so that stays."""
    settings.pop("revision", None)
    settings.pop("legacy", None)
    not_given = settings.get(NOT_GIVEN, [])
    if settings.get("merge") not in RETIRED_RULES or not isinstance(not_given, list):
        return
    settings["merge"] = "rms"
    has_default_optimizer = settings.get("outer_lr") == 1 and settings.get("outer_momentum") is None
    if has_default_optimizer and (settings.get("outer_boost") == 1 or "outer_boost" in not_given):
        settings["outer_boost"] = 1.0
        settings[NOT_GIVEN] = sorted({*not_given, "outer_boost"})


STEPS = (
    Step(1, _rename_rda),
    Step(3, _unset_fixed_waits),
    Step(4, _presume_what_was_given),
    Step(13, _adopt_todays_arithmetic),
)
