"""Tests that the flags, settings, keys, metrics and Python names in the manual of the last release still exist."""

import dataclasses
import pkgutil
import re
from pathlib import Path

import pytest
import typer
import yaml

import hf_diloco
from hf_diloco import DiLoCoPlugin, SyncerConfig
from hf_diloco.cli.app import COMMANDS, make_app
from hf_diloco.cli.help import shown_flags
from hf_diloco.storage.status_file import LearnerStatus, Status
from hf_diloco.syncer.monitoring.metrics import METRICS

pytestmark = pytest.mark.fast

FLAG = r"--[a-z][a-z-]*"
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


def test_help_manual_and_examples_show_one_spelling_of_each_flag():
    root, hidden = Path(__file__).parents[2], set()
    for name, command in typer.main.get_command(make_app()).commands.items():
        own = {flag for one in command.params for flag in one.opts if flag not in shown_flags(one)}
        context = typer.Context(command, info_name=name)
        context.meta["hf_diloco.help_all"] = True
        assert own.isdisjoint(re.findall(FLAG, command.get_help(context)))
        hidden |= own
    assert {"--grace-seconds", "--num-shards", "--upload-mbps"} <= hidden
    assert hidden.isdisjoint({"-m", "--module"})
    hidden.remove("--learners")  # The benchmarks have an option of this name.
    examples = [path for path in (root / "examples").rglob("*") if path.suffix in (".md", ".py", ".yaml", ".sbatch")]
    for path in (root / "README.md", *(root / "docs").glob("*.md"), *examples):
        assert hidden.isdisjoint(re.findall(FLAG, path.read_text(encoding="utf-8"))), path
