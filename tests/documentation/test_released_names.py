"""Tests that the flags, settings, keys, metrics and Python names in the manual of the last release still exist."""

import dataclasses
import pkgutil
from pathlib import Path

import pytest
import typer
import yaml

import hf_diloco
from hf_diloco import DiLoCoPlugin, SyncerConfig
from hf_diloco.cli.app import COMMANDS, make_app
from hf_diloco.storage.status_file import LearnerStatus, Status
from hf_diloco.syncer.monitoring.metrics import METRICS

pytestmark = pytest.mark.fast

LISTS = yaml.safe_load(Path(__file__).with_name("released_names.yaml").read_text(encoding="utf-8"))
RELEASED = {kind: set(names.split()) for kind, names in LISTS.items()}


def field_names(cls):
    return {field.name for field in dataclasses.fields(cls)}


@pytest.mark.parametrize("command", [kind.split()[1] for kind in RELEASED if kind.startswith("hf-diloco ")])
def test_released_flags_are_accepted(command):
    assert command in COMMANDS
    params = typer.main.get_command(make_app(command)).commands[command].params
    assert RELEASED[f"hf-diloco {command}"] <= {flag for one in params for flag in (*one.opts, *one.secondary_opts)}


def test_released_settings_and_keys_exist():
    assert RELEASED["SyncerConfig"] <= field_names(SyncerConfig)
    assert RELEASED["DiLoCoPlugin"] <= field_names(DiLoCoPlugin)
    assert RELEASED["run metrics"] <= METRICS.keys()
    assert RELEASED["status"] <= set(Status.__struct_fields__)
    assert RELEASED["learner status"] <= set(LearnerStatus.__struct_fields__)


def test_released_variables_and_learner_metrics_exist():
    source = "".join(path.read_text(encoding="utf-8") for path in Path(hf_diloco.__file__).parent.rglob("*.py"))
    plugin_variables = {f"HF_DILOCO_{name.upper()}" for name in field_names(DiLoCoPlugin)}
    names = (RELEASED["variables"] - plugin_variables) | RELEASED["learner metrics"]
    assert {name for name in names if f'"{name}"' not in source} == set()


def test_released_python_names_resolve():
    for name in RELEASED["hf_diloco"]:
        assert pkgutil.resolve_name(f"hf_diloco.{name}") is not None
