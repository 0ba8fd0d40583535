"""Tests for the variables that a learner receives, and their precedence."""

from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from hf_diloco import DiLoCoPlugin, Run
from hf_diloco.cli.app import make_app
from hf_diloco.errors import ConfigError
from hf_diloco.launcher import learner, supervisor
from hf_diloco.launcher.commands import as_flags, plan_launchers, syncer_environment
from hf_diloco.launcher.join import JoinedLearner
from hf_diloco.processes import guard

pytestmark = pytest.mark.fast

CONFIG = """
distributed_type: "NO"
diloco_config:
  num_learners: 2
  shutdown_seconds: 600
  transport: direct
  lost_timeout_seconds: 1
  join_timeout_seconds: 1
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    (tmp_path / "job.yaml").write_text(CONFIG)
    monkeypatch.setattr(learner, "Child", Mock())
    monkeypatch.setattr(supervisor, "StopChannel", Mock())
    monkeypatch.setattr(supervisor.Supervisor, "_start_syncer", lambda *_: "127.0.0.1:1")
    for name in ("_watch", "stop_all", "_summarize"):
        monkeypatch.setattr(supervisor.Supervisor, name, Mock())
    monkeypatch.setattr(supervisor.Supervisor, "_result", Mock(return_value=Mock(failed_learners={})))
    monkeypatch.delenv("HF_DILOCO_TRANSPORT", raising=False)
    inherited = {"DISTRIBUTE_DATA": "0", "LOST_TIMEOUT_SECONDS": "2", "SYNCER_SECRET": "secret", "LEARNER_ID": "9"}
    for name, value in inherited.items():
        monkeypatch.setenv(f"HF_DILOCO_{name}", value)


def received():
    """Return the settings of the learner that was started last."""
    ours = {name: value for name, value in learner.Child.call_args.args[3].items() if name.startswith("HF_DILOCO_")}
    return {name.removeprefix("HF_DILOCO_").lower(): value for name, value in ours.items()}


def launch(*arguments, **options):
    Run(["train.py", *arguments], accelerate_config="job.yaml", gpus_per_learner=0, **options).start().wait()
    return received()


@pytest.mark.parametrize("own", [None, "7"])
def test_learners_share_a_hash_seed_unless_the_user_sets_one(monkeypatch, own):
    monkeypatch.setenv("PYTHONHASHSEED", own or "")
    if own is None:
        monkeypatch.delenv("PYTHONHASHSEED")
    launch()
    assert {call.args[3]["PYTHONHASHSEED"] for call in learner.Child.call_args_list} == {own or "0"}


def test_run_and_join_give_a_learner_the_same_settings(tmp_path):
    expected = {
        "distribute_data": "0",
        "lost_timeout_seconds": "2",
        "join_timeout_seconds": "1.0",
        "drain_seconds": "200",
        "learner_id": "1",
        "syncer": "127.0.0.1:1",
        "attach": "loop",
    }
    launched = launch(attach="loop")
    assert launched.items() >= (expected | {"transport": "direct"}).items()
    plugin = DiLoCoPlugin(syncer="127.0.0.1:1", token="0" * 64)
    (launcher,) = plan_launchers(1, [tmp_path / "job.yaml"], None, [])
    options = {"learner_id": 1, "state_dir": None, "max_restarts": 0, "grace_seconds": 600, "attach": "loop"}
    JoinedLearner(plugin, launcher, ["train.py"], **options)._start(tmp_path / "log")
    assert received().items() >= expected.items()
    assert "syncer_secret" not in launched | received()
    assert syncer_environment()["HF_DILOCO_SYNCER_SECRET"] == "secret"


def test_arguments_override_the_environment_and_the_config_file():
    env = {"HF_DILOCO_LOST_TIMEOUT_SECONDS": "3", "HF_DILOCO_DRAIN_SECONDS": "4", "HF_DILOCO_LEARNER_ID": "5"}
    expected = {"lost_timeout_seconds": "3", "drain_seconds": "4", "learner_id": "0", "transport": "auto"}
    assert launch(env=env, num_learners=1, transport="auto").items() >= expected.items()


def test_run_settings_are_read_from_the_environment(monkeypatch):
    monkeypatch.setenv("HF_DILOCO_NUM_SHARDS", "7")
    monkeypatch.setenv("HF_DILOCO_EPOCHS", "3")
    assert launch().items() >= {"num_shards": "7", "epochs": "3.0"}.items()


@pytest.mark.parametrize("interface", ["launch", "Run"])
@pytest.mark.parametrize("last", range(4), ids=["file", "shell", "env", "option"])
def test_later_source_of_a_setting_wins(tmp_path, monkeypatch, interface, last):
    names = ("transport", "num_shards", "epochs", "shutdown_seconds")
    rows = [("direct", 3, 1.0, 600), ("rpc", 4, 2.0, 60), ("auto", 5, 3.0, 90), ("direct", 6, 4.0, 120)]
    sources = [dict(zip(names, row, strict=True)) if index <= last else {} for index, row in enumerate(rows)]
    (tmp_path / "job.yaml").write_text(CONFIG + "  data_shards: 3\n  epochs: 1\n")
    for name, value in learner.as_variables(**sources[1]).items():
        monkeypatch.setenv(name, value)
    env, options = learner.as_variables(**sources[2]), sources[3]
    if interface == "Run":
        launch(env=env, config={"num_shards": options.pop("num_shards", None)}, **options)
    else:
        flags = " ".join([*as_flags(options), *(f"--env {name}={value}" for name, value in env.items())])
        command = f"launch --accelerate-config job.yaml --gpus-per-learner 0 {flags} train.py"
        assert CliRunner().invoke(make_app("launch"), command, catch_exceptions=False).exit_code == 0
    *settings, shutdown_seconds = rows[last]
    assert [received()[name] for name in names[:-1]] == list(map(str, settings))
    assert learner.Child.call_args.kwargs["grace_seconds"] == shutdown_seconds


def test_variable_that_is_not_a_number_is_rejected():
    with pytest.raises(ConfigError, match="HF_DILOCO_SHUTDOWN_SECONDS='soon' is not a number"):
        launch(env={"HF_DILOCO_SHUTDOWN_SECONDS": "soon"})


@pytest.mark.parametrize(("flags", "expected"), [("", "600"), ("--grace-seconds 20", "20")])
def test_guard_tells_the_learner_when_it_is_killed(monkeypatch, flags, expected):
    monkeypatch.setenv("HF_DILOCO_SHUTDOWN_SECONDS", "600")
    monkeypatch.setattr("os.posix_spawn", spawn := Mock(return_value=0))
    monkeypatch.setattr("os.set_inheritable", Mock())
    monkeypatch.setattr(guard.Guard, "run", lambda self: self._spawn())
    CliRunner().invoke(make_app("guard"), f"guard {flags} true", catch_exceptions=False)
    assert spawn.call_args.args[2]["HF_DILOCO_SHUTDOWN_SECONDS"] == expected


def test_learners_know_whether_they_share_their_paths():
    assert launch("--output_dir=out")["shared_directory"] == "1"
    assert "shared_directory" not in launch("--output_dir=out-{learner_id}") | launch(num_learners=1)


def test_unknown_attach_value_is_rejected():
    with pytest.raises(ConfigError, match="attach='both' is unknown"):
        launch(attach="both")
