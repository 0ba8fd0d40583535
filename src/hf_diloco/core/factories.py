"""The user's functions that this process may run as an outer optimizer or a merge rule.

Settings refer to such a function as "module:function". They also arrive in messages and restored files, so reading a
name never imports it. A function is registered only when it is passed to `SyncerConfig` or named by a local option.
"""

import re
import sys
from collections.abc import Callable, Mapping
from typing import Any

from hf_diloco.errors import ConfigError, Setting

Factory = Callable[..., Any]
FACTORY_SETTINGS = ("outer_optimizer", "merge")
_NAME = re.compile(r"\w+(\.\w+)*:\w+")
_registered: dict[str, Factory] = {}


def is_factory_name(value: object) -> bool:
    """Return whether a setting's value has the form "module:function"."""
    return isinstance(value, str) and _NAME.fullmatch(value) is not None


def factory_names(settings: Mapping[str, Any]) -> dict[str, str]:
    """Select the settings that name a function."""
    return {setting: settings[setting] for setting in FACTORY_SETTINGS if is_factory_name(settings.get(setting))}


def register(name: str, factory: Factory) -> None:
    """Allow settings to refer to ``factory`` by ``name``."""
    _registered[name] = factory


def with_named_factories(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Register the functions among ``settings``, and replace them with their names.

    Raises:
        ConfigError: A function has no name under which a resume or a replay could find it.
    """
    named = dict(settings)
    for setting in FACTORY_SETTINGS:
        factory = settings.get(setting)
        if not callable(factory):
            continue
        module = getattr(factory, "__module__", "")
        name = getattr(factory, "__name__", "")
        if getattr(sys.modules.get(module), name, None) is not factory:
            raise ConfigError(
                Setting(setting, factory),
                " cannot be found by name. Define it with `def` at the top level of a module.",
            )
        named[setting] = f"{module}:{name}"
        register(named[setting], settings[setting])
    return named


def registered(setting: str, name: str) -> Factory:
    """Return the function that a setting names. Raise ``ConfigError`` if this process was not given it."""
    if name not in _registered:
        raise ConfigError(
            f"The run uses {name}, but code is imported only from a command's own options. If you trust it, pass "
            f"--{setting.replace('_', '-')} {name}. In Python, pass the function itself to SyncerConfig."
        )
    return _registered[name]


def require_registered(settings: Mapping[str, Any]) -> None:
    """Raise ``ConfigError`` unless this process was given every function that ``settings`` name."""
    for setting, name in factory_names(settings).items():
        registered(setting, name)
