"""Applies the options of a resume to the stored settings, and turns a config back into options."""

from collections.abc import Mapping
from typing import Any

from hf_diloco.core.factories import factory_names
from hf_diloco.core.settings import (
    DEFAULTS,
    IMPLIED_BY_OUTER_SETTINGS,
    MAY_CHANGE,
    OUTER_SETTINGS,
    PRESETS,
    SyncerConfig,
    config_from_dict,
    config_to_dict,
    copy_settings,
    given_settings,
    without_auto,
)


def changed_before_training(config: SyncerConfig, changes: Mapping[str, Any]) -> SyncerConfig:
    """Return the settings of a run that is restarted before it has trained, so that all are resolved again."""
    earlier = given_settings(config)
    for name in factory_names(earlier):  # so that omitting a function that was refused removes it
        del earlier[name]
    return config_from_dict({**earlier, **changes})


def changed_on_resume(config: SyncerConfig, changes: Mapping[str, Any]) -> SyncerConfig:
    """Return the settings of a run that is resumed with ``changes``, which must all be in ``MAY_CHANGE``.

    A new value changes only its own setting. "auto" restores the preset's value or the default. If that leaves the
    outer optimizer at its defaults, the settings that configuring it had implied are restored too.
    """
    defaults = SyncerConfig(preset=config.preset, outer_optimizer=config.outer_optimizer)
    explicit = without_auto(changes)
    restored = changes.keys() - explicit.keys()
    resumed = copy_settings(config, defaults, restored, **explicit)
    has_default_optimizer = all(getattr(resumed, name) == getattr(defaults, name) for name in OUTER_SETTINGS)
    if restored.isdisjoint(OUTER_SETTINGS) or not has_default_optimizer:
        return resumed
    implied = [name for name in implied_settings(config) if name in MAY_CHANGE and name not in explicit]
    return copy_settings(resumed, defaults, implied)


def implied_settings(config: SyncerConfig) -> dict[str, Any]:
    """Return the settings that differ from their defaults only because the outer optimizer was configured."""
    chosen = PRESETS.get(config.preset or "", {}) | given_settings(config)
    implied = IMPLIED_BY_OUTER_SETTINGS.items()
    return {name: value for name, value in implied if name not in chosen and getattr(config, name) == value}


def minimal_settings(config: SyncerConfig) -> dict[str, Any]:
    """Return the settings needed to reproduce a configuration, omitting defaults and preset values.

    A resumed run reads the omitted values from its run directory, so it keeps the defaults that it started with.
    """
    values = config_to_dict(config)
    given: dict[str, Any] = {"preset": config.preset} if config.preset else {}
    names = [name for name in DEFAULTS if name != "damping"]  # which follows from the others unless it is given
    for _ in range(2):  # the first pass may add an outer optimizer setting, which changes other defaults
        implied = config_to_dict(config_from_dict(given))
        given |= {name: values[name] for name in names if values[name] != implied[name]}
    reproduced = config_from_dict(given)
    fixed = [name for name in names if reproduced.is_automatic(name) and not config.is_automatic(name)]
    fixed += [name for name in ("outer_boost", "damping") if name in given_settings(config)]  # Each decides on damping.
    return given | {name: values[name] for name in fixed}
