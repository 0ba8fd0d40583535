"""Tests for the `diloco_config` section of an Accelerate config file."""

import dataclasses
import inspect
import json
import os
from unittest.mock import Mock

import pytest
import typer
from accelerate.commands.config.config_args import load_config_from_file
from typer.testing import CliRunner

from hf_diloco import Run
from hf_diloco.cli.app import make_app
from hf_diloco.cli.commands import join, syncer
from hf_diloco.errors import ConfigError
from hf_diloco.launcher.commands import plan_launchers
from hf_diloco.launcher.config_file import job_defaults, learner_settings, read_config_file
from hf_diloco.launcher.job_options import JobOptions
from hf_diloco.launcher.worker import DEFAULT_MAX_RESTARTS
from hf_diloco.syncer import service

pytestmark = pytest.mark.fast

ACCELERATE = {"compute_environment": "LOCAL_MACHINE", "distributed_type": "NO", "mixed_precision": "bf16"}
SECTION = {"num_learners": 3, "epochs": 2.0, "sync_every": 10, "outer_lr": 0.001, "distribute_data": False}
TEXT = """\
compute_environment: LOCAL_MACHINE
distributed_type: 'NO'
mixed_precision: bf16
diloco_config:
  num_learners: 3
  epochs: 2
  sync_every: 10
  outer_lr: 0.001
  distribute_data: false
"""


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()

    def write(content=TEXT, name="job.yaml"):
        (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return tmp_path / name

    return write


@pytest.mark.parametrize(
    "content",
    [
        TEXT,
        TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        TEXT.replace(": 3", ": '3'").replace(": 10", ': "10"').replace("0.001", "'0.001'").replace("false", "'No'"),
        TEXT.replace("0.001", "1e-3").replace(": 10", ": 010").replace(": 3", ": 3.0").replace("'NO'", "NO"),
        TEXT.replace("sync_every", "sync-every").replace("epochs", "num_epochs") + "  save_every:\n",
        TEXT.replace("  ", "\t").replace(": ", ":\xa0"),
        json.dumps({**ACCELERATE, "diloco_config": SECTION}, indent="\t"),
    ],
    ids=["plain", "BOM and CRLF", "UTF-16", "quoted", "other numbers", "other names", "odd spaces", "JSON"],
)
def test_equivalent_config_formats_are_parsed_identically(write, content):
    path = write(content)
    config = read_config_file(path)
    assert (config.accelerate, config.section) == (ACCELERATE, SECTION)
    (launcher,) = plan_launchers(1, [path], None, [])
    assert learner_settings(path) == {"HF_DILOCO_DISTRIBUTE_DATA": "False"}
    assert load_config_from_file(launcher.accelerate_options[-1]).mixed_precision == "bf16"


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("sync_every", "sync_evry", r"line 7: diloco_config has no setting 'sync_evry'\. Did you mean 'sync_every'"),
        ("diloco_config", "diloco_confg", "Did you mean 'diloco_config'"),
        ("  distribute_data", "distribute_data", "Indent it below"),
        (": 10", ": 1.5", "sync_every must be a whole number, not '1.5'"),
        ("0.001", "0,001", "outer_lr must be a number, not '0,001'"),
        (": 10", ": [10]", "not a list"),
        ("false", "maybe", "must be true or false"),
        ("outer_lr", "num_epochs", "epochs is set twice"),
    ],
)
def test_invalid_config_raises_descriptive_error(write, old, new, message):
    with pytest.raises(ConfigError, match=message):
        read_config_file(write(TEXT.replace(old, new)))


def test_conflicting_run_settings_are_rejected(write):
    assert job_defaults([write(), write(TEXT.replace("false", "true"), "b.yaml")])["sync_every"] == 10
    with pytest.raises(ConfigError, match=r"b\.yaml sets sync_every to 20, but an earlier config file sets it to 10"):
        job_defaults([write(), write(TEXT.replace("10", "20"), "b.yaml")])


def invoke(monkeypatch, owner, name, command):
    """Run a command until it calls ``owner.name``, and return the arguments of that call."""
    calls = []

    def stop(*args, **kwargs):
        calls.append(args)
        raise typer.Exit

    monkeypatch.setattr(owner, name, stop)
    result = CliRunner().invoke(make_app(command.split()[0]), command.split(), catch_exceptions=False)
    assert calls, result.output
    return calls[0]


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", (3, 2.0, {"sync_every": 10, "outer_lr": 0.001})),
        ("--num-learners 1 --sync-every 5 --epochs 4", (1, 4.0, {"sync_every": 5, "outer_lr": 0.001})),
        ("--total-steps 9", (3, None, {"sync_every": 10, "outer_lr": 0.001, "total_steps": 9})),
    ],
)
def test_launch_flags_override_config_file(write, monkeypatch, flags, expected):
    run, _ = invoke(monkeypatch, Run, "start", f"launch {flags} --accelerate-config {write().name} train.py")
    assert (run._plan.num_learners, run._plan.epochs, run._settings) == expected


def test_python_api_reads_diloco_config(write):
    run = Run("train.py", num_learners=2, accelerate_config=write(TEXT + "  run_dir: a\n"), config={"sync_every": 5})
    assert (run.run_dir.name, run._plan.epochs, run._settings) == ("a", 2.0, {"sync_every": 5, "outer_lr": 0.001})


def test_syncer_command_reads_diloco_config(write, monkeypatch):
    write(TEXT + "  run_dir: a\n  listen: 127.0.0.1:0\n")
    config, links, _ = invoke(monkeypatch, service, "Syncer", "syncer --accelerate-config job.yaml --outer-lr 0.5")
    assert (config.sync_every, config.outer_lr, links.address) == (10, 0.5, "127.0.0.1:0")


def test_join_command_reads_diloco_config(write, monkeypatch):
    write(TEXT + "  token_file: token\n  join_timeout_seconds: 5\n")
    command = "join localhost:1 --accelerate-config job.yaml train.py"
    plugin, launcher, _ = invoke(monkeypatch, join, "JoinedLearner", command)
    assert (plugin.epochs, plugin.token_file, plugin.join_timeout_seconds) == (2.0, "token", 5.0)
    assert launcher.config.variables["HF_DILOCO_DISTRIBUTE_DATA"] == "False"


def test_variables_override_the_config_file_of_join(write, monkeypatch):
    write(TEXT + "  token_file: token\n  join_timeout_seconds: 5\n  transport: direct\n  grace_seconds: 5\n")
    expected = {"epochs": 4, "token_file": "other", "join_timeout_seconds": 6, "transport": "rpc"}
    for name, value in (expected | {"shutdown_seconds": 7}).items():
        monkeypatch.setenv(f"HF_DILOCO_{name.upper()}", str(value))
    monkeypatch.setattr(join, "JoinedLearner", learner := Mock(side_effect=typer.Exit))
    CliRunner().invoke(make_app("join"), "join localhost:1 --accelerate-config job.yaml train.py")
    assert vars(learner.call_args.args[0]).items() >= expected.items()
    assert learner.call_args.kwargs["grace_seconds"] == 7


@pytest.mark.parametrize(
    ("variable", "flags", "expected"), [("", "", "direct"), ("rpc", "", "rpc"), ("rpc", "--transport auto", "auto")]
)
def test_transport_of_the_syncer_follows_the_precedence(write, monkeypatch, variable, flags, expected):
    write(TEXT + "  run_dir: a\n  listen: 127.0.0.1:0\n  transport: direct\n")
    monkeypatch.setenv("HF_DILOCO_TRANSPORT", variable)
    invoke(monkeypatch, syncer, "parse_listen", f"syncer --accelerate-config job.yaml {flags}")
    assert os.environ["HF_DILOCO_TRANSPORT"] == expected


@pytest.mark.parametrize(
    ("flags", "expected"), [("", 0), ("--restart", DEFAULT_MAX_RESTARTS), ("--restart --max-restarts 2", 2)]
)
def test_restart_flag_overrides_config_file(write, monkeypatch, flags, expected):
    write(TEXT + "  max_restarts: 0\n")
    run, _ = invoke(monkeypatch, Run, "start", f"launch {flags} --accelerate-config job.yaml train.py")
    assert run._plan.max_restarts == expected


def test_epochs_variable_overrides_total_steps_in_config_file(write, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_EPOCHS", "4")
    run = Run("train.py", accelerate_config=write(TEXT.replace("epochs", "total_steps")))
    assert (run._plan.epochs, run._settings.get("total_steps")) == (4, None)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        (option.name, option.metadata[limit] + excess)
        for option in dataclasses.fields(JobOptions)
        for limit, excess in (("min", -1), ("max", 1))
        if limit in option.metadata
    ]
    + [("metrics_port", 0), ("metrics_port", 65536)],
)
def test_limits_of_flags_apply_to_config_file(write, name, value):
    path = write(json.dumps({"diloco_config": {"num_learners": 1, name: value}}))
    with pytest.raises(ConfigError, match=f"{name}=.*{value}"):
        Run("train.py", accelerate_config=path)


@pytest.mark.parametrize("option", dataclasses.fields(JobOptions), ids=lambda option: option.name)
def test_job_option_is_a_flag_an_argument_and_a_key(tmp_path, option):
    (flag,) = (
        one for one in typer.main.get_command(make_app("launch")).commands["launch"].params if one.name == option.name
    )
    assert flag.help == option.metadata["help"]
    assert option.name in inspect.signature(Run).parameters
    (tmp_path / "job.yaml").write_text(f"diloco_config:\n  {option.name}: 1")
    assert list(job_defaults([tmp_path / "job.yaml"])) == [option.name]
