"""Reads Accelerate config files, including the ``diloco_config`` section that Accelerate does not recognize."""

import dataclasses
import difflib
import os
import re
import types
import typing
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import yaml

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.settings import SyncerConfig, is_auto
from hf_diloco.errors import ConfigError, Setting
from hf_diloco.launcher.job_options import NAMES, JobOptions
from hf_diloco.limits import MAX_ALIASES, MAX_CONFIG_BYTES, MAX_NESTING, read_text

SECTION = "diloco_config"

_RUN_SETTINGS = {one.name: typing.get_type_hints(SyncerConfig)[one.name] for one in dataclasses.fields(SyncerConfig)}
_LEARNER_SETTINGS = {
    name: typing.get_type_hints(DiLoCoPlugin)[name]
    for name in ("join_timeout_seconds", "lost_timeout_seconds", "drain_seconds", "hang_timeout_seconds")
} | {"distribute_data": bool}
_OPTIONS = {**typing.get_type_hints(JobOptions), "token_file": Path}
_TYPES = {**_RUN_SETTINGS, **_LEARNER_SETTINGS, **_OPTIONS}
_ALIASES = {alias: name for name, aliases in NAMES.items() for alias in aliases} | {"num_epochs": "epochs"}
_BOOLEANS = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}


@dataclass(frozen=True)
class ConfigFile:
    """The content of an Accelerate config file.

    Attributes:
        accelerate: The entries that belong to Accelerate.
        section: The parsed entries of the ``diloco_config`` section.
    """

    accelerate: dict[str, Any] = field(default_factory=dict)
    section: dict[str, Any] = field(default_factory=dict)


def read_config_file(path: Path) -> ConfigFile:
    """Read a config file in YAML or JSON, encoded as UTF-8 or UTF-16.

    Raises:
        ConfigError: The file is unreadable, or its ``diloco_config`` section has an unknown key or an invalid value.
    """
    try:
        text = read_text(path, MAX_CONFIG_BYTES)
        # YAML allows neither tabs for indentation nor the no-break spaces of text that was copied from a web page.
        text = re.sub(r"(?m)^[ \t]+", lambda indent: indent[0].expandtabs(2), text.replace("\xa0", " "))
        _check_structure(text)
        values = yaml.safe_load(text)
        # The section is read as text: YAML would turn `1e-3` into a string, `010` into 8 and `12:30` into 750.
        root = yaml.compose(text, yaml.SafeLoader)
    except (OSError, ValueError, yaml.YAMLError) as error:
        raise ConfigError(f"The config file {path} cannot be read: {error}") from error
    if not isinstance(values, dict):
        raise ConfigError(f"{path} is not an Accelerate config file. Create one with `accelerate config`.")
    for key in values.keys() - {SECTION}:
        if "diloco" in str(key).lower() or difflib.get_close_matches(str(key), [SECTION], cutoff=0.85):
            raise ConfigError(f"{path} has the unknown key {key!r}. Did you mean {SECTION!r}?")
        if key in _TYPES:
            raise ConfigError(f"{path} has {key!r} at the top level. Indent it below `{SECTION}:`.")
    sections = [node for key, node in root.value if key.value == SECTION]
    values.pop(SECTION, None)
    lacks_type = values.get("distributed_type") is False or bool(sections and not values)  # False: an unquoted NO
    values |= {"distributed_type": "NO"} if lacks_type else {}
    return ConfigFile(values, _read_section(path, sections))


def job_defaults(paths: Sequence[Path]) -> dict[str, Any]:
    """Merge the run settings and CLI options of all config files. Raise `ConfigError` on conflicts or bad values."""
    found: dict[str, Any] = {}
    for path in paths:
        for name, value in read_config_file(path).section.items():
            if name not in _LEARNER_SETTINGS and found.setdefault(name, value) != value:
                raise ConfigError(
                    f"{path} sets {name} to {value}, but an earlier config file sets it to {found[name]}. It applies "
                    "to the whole run, so set it in one file."
                )
    return found


def resolve_defaults(paths: Sequence[Path], environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the values of omitted options: those of `job_defaults`, unless a variable overrides them.

    Raises:
        ConfigError: A config file is invalid, or a variable is not a number.
    """
    defaults = job_defaults(paths)
    if environment.get(_variable("epochs")):
        defaults.pop("total_steps", None)
        defaults.pop("total_tokens", None)
    # Each process reads these variables itself, so one that is set only for the learners does not affect the syncer.
    for name in ("transport", "token_file"):
        if environment.get(_variable(name)):
            defaults.pop(name, None)
    for name in ("epochs", "num_shards", "shutdown_seconds"):
        if text := environment.get(_variable(name)):
            try:
                defaults[name] = _value_type(_TYPES[name])(text)
            except ValueError:
                raise ConfigError(Setting(_variable(name), text), " is not a number.") from None
    return defaults


def run_settings(defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Select the `SyncerConfig` fields from the result of `job_defaults`."""
    return {name: value for name, value in defaults.items() if name in _RUN_SETTINGS}


def learner_settings(path: Path) -> dict[str, str]:
    """Return the learner settings in a config file, as environment variables."""
    section = read_config_file(path).section
    return {_variable(name): str(section[name]) for name in section.keys() & _LEARNER_SETTINGS.keys()}


def _check_structure(text: str) -> None:
    """Raise `ValueError` if YAML would exhaust the stack or the memory when it is loaded."""
    depth = num_aliases = 0
    for event in yaml.parse(text, yaml.SafeLoader):
        depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
        num_aliases += isinstance(event, yaml.AliasEvent)
        if depth > MAX_NESTING or num_aliases > MAX_ALIASES:
            raise ValueError(f"It is above the limit of {MAX_NESTING} nested levels or {MAX_ALIASES} aliases")


def _read_section(path: Path, sections: Iterable[yaml.Node]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for section in sections:
        if not isinstance(section, yaml.MappingNode) and not _is_null(section):
            raise ConfigError(f"{SECTION} in {path} must hold indented lines of the form `name: value`.")
        for key, node in [] if _is_null(section) else section.value:
            where = f"{path}, line {key.start_mark.line + 1}"
            name = str(key.value).strip().lstrip("-").replace("-", "_")
            name = _ALIASES.get(name, name)
            if name not in _TYPES:
                (nearest,) = difflib.get_close_matches(name.lower(), [*_TYPES, *_ALIASES], n=1, cutoff=0)
                raise ConfigError(f"{where}: {SECTION} has no setting {key.value!r}. Did you mean {nearest!r}?")
            if name in values:
                raise ConfigError(f"{where}: {name} is set twice. Keep one of the values.")
            kind = str if is_auto(name, node.value) else _TYPES[name]
            values[name] = None if _is_null(node) else _convert(node, kind, f"{where}: {name}")
    return {name: value for name, value in values.items() if value is not None}


def _variable(name: str) -> str:
    return f"HF_DILOCO_{name.upper()}"


def _value_type(annotation: Any) -> Any:
    return typing.get_args(annotation)[0] if isinstance(annotation, types.UnionType) else annotation


def _is_null(node: yaml.Node) -> bool:
    return isinstance(node, yaml.ScalarNode) and (node.tag.endswith(":null") or node.value.strip() in ("", "None"))


def _convert(node: yaml.Node, annotation: Any, what: str) -> Any:
    kind = _value_type(annotation)
    expected = {int: "a whole number", float: "a number", bool: "true or false", str: "text", Path: "text"}[kind]
    if not isinstance(node, yaml.ScalarNode):
        raise ConfigError(f"{what} must be {expected}, not a list or mapping.")
    text = node.value.strip()
    try:
        if kind is bool:
            return _BOOLEANS[text.lower()]
        if kind is int:
            return msgspec.convert(float(text), int, strict=False)
        return os.path.expanduser(text) if kind in (str, Path) else float(text)
    except KeyError, ValueError, msgspec.ValidationError:
        raise ConfigError(f"{what} must be {expected}, not {node.value!r}.") from None
