"""Recovers from a config what the user chose, and applies the choices of a resume to the stored settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hf_diloco.core.settings import (
    DEFAULTS,
    IMPLIED_BY_OUTER_SETTINGS,
    MAY_CHANGE,
    NOT_GIVEN,
    OUTER_SETTINGS,
    PRESETS,
    SyncerConfig,
    config_from_dict,
    config_to_dict,
    copy_settings,
    filled_settings,
    without_auto,
)


def changed_on_resume(config: SyncerConfig, changes: Mapping[str, Any]) -> SyncerConfig:
    """Return the settings of a run that is resumed with ``changes``, which must all be in ``MAY_CHANGE``.

    A new value changes only its own setting. "auto" restores the preset's value or the default. If that leaves the
    outer optimizer at its defaults, the settings that configuring it had implied are restored too.
    """
    defaults = SyncerConfig(preset=config.preset, outer_optimizer=config.outer_optimizer)
    explicit = without_auto(changes)
    restored = changes.keys() - explicit.keys()
    values = config_to_dict(copy_settings(config, defaults, restored))
    values[NOT_GIVEN] = [name for name in values[NOT_GIVEN] if name not in explicit]
    resumed = config_from_dict(values | explicit)
    has_default_optimizer = all(getattr(resumed, name) == getattr(defaults, name) for name in OUTER_SETTINGS)
    if restored.isdisjoint(OUTER_SETTINGS) or not has_default_optimizer:
        return resumed
    implied = [name for name in implied_settings(config) if name in MAY_CHANGE and name not in explicit]
    return copy_settings(resumed, defaults, implied)


def implied_settings(config: SyncerConfig) -> dict[str, Any]:
    """Return the settings that differ from their defaults only because the outer optimizer was configured."""
    filled = filled_settings(config)
    is_origin_known = any(name not in MAY_CHANGE for name in filled)  # releases up to 0.5 did not record it
    preset = PRESETS.get(config.preset or "", {})
    return {
        name: value
        for name, value in IMPLIED_BY_OUTER_SETTINGS.items()
        if getattr(config, name) == value and name not in preset and (name in filled or not is_origin_known)
    }


def without_fixed_waits(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Unset the waits that releases up to 0.4 stored as their defaults, so that they follow the step time."""
    former_defaults = {"max_grace_seconds": 10.0, "finish_wait_seconds": 60.0, "checkpoint_every_seconds": 60.0}
    return {name: None if value == former_defaults.get(name) else value for name, value in stored.items()}


def given_settings(config: SyncerConfig) -> dict[str, Any]:
    """Return the settings that the user chose or, for a run of a release up to 0.5, those that reproduce it."""
    if not filled_settings(config):
        return minimal_settings(config)
    return {name: getattr(config, name) for name in DEFAULTS if name not in filled_settings(config)}


def minimal_settings(config: SyncerConfig) -> dict[str, Any]:
    """Return the settings needed to reproduce a configuration, omitting defaults and preset values.

    A resumed run reads the omitted values from its run directory, so it keeps the defaults that it started with.
    """
    values = config_to_dict(config)
    del values[NOT_GIVEN]
    given: dict[str, Any] = {"preset": config.preset} if config.preset else {}
    for _ in range(2):  # the first pass may add an outer optimizer setting, which changes other defaults
        implied = config_to_dict(config_from_dict(given))
        given |= {name: value for name, value in values.items() if value != implied[name]}
    reproduced = config_from_dict(given)
    fixed = [name for name in DEFAULTS if reproduced.is_automatic(name) and not config.is_automatic(name)]
    return given | {name: values[name] for name in fixed}
