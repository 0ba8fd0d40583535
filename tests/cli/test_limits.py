"""Tests both sides of each limit of the commands' inputs."""

import json
import os
from pathlib import Path
from unittest.mock import Mock

import pytest
import typer

from hf_diloco import Run
from hf_diloco.cli.commands import chaos, simulate
from hf_diloco.errors import ConfigError
from hf_diloco.launcher.config_file import read_config_file
from hf_diloco.learner.model import shapes

pytestmark = pytest.mark.fast

LAUNCH = "launch --num-learners 1"


@pytest.fixture
def is_accepted(hf_diloco, tmp_path, monkeypatch):
    """Return a function that runs a command up to its work. A command that does not get there must name a limit."""
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    work = Mock(side_effect=typer.Exit)
    monkeypatch.setattr("hf_diloco.tools.simulate.forecast.Forecast", work)
    monkeypatch.setattr("hf_diloco.launcher.join.JoinedLearner.run", work)
    for owner, name in (Run, "start"), (simulate, "_simulate"), (chaos, "fault_schedule"), (shapes, "_auto_class"):
        monkeypatch.setattr(owner, name, work)

    def run(command):
        work.reset_mock()
        code, _, error = hf_diloco(*command.split())
        assert work.called or (code == 2 and "above the limit of" in error), error
        return work.called

    return run


@pytest.mark.parametrize(
    ("command", "limit"),
    [
        ("launch --num-learners {} train.py", 10**4),
        ("plan 7B --num-learners {}", 10**4),
        ("plan 7B --expected-learners {}", 10**4),
        ("simulate --num-scavenged-learners {}", 10**4),
        (LAUNCH + " --nproc-per-learner {} train.py", 10**5),
        ("plan 7B --num-fragments {}", 10**5),
        ("plan 7B --data-shards {}", 10**5),
        ("plan {}", 10**13),
        ("simulate --num-parameters {}", 10**13),
        (LAUNCH + " --total-tokens {} train.py", 10**18),
        (LAUNCH + " --sync-every {} train.py", 10**15),
        (LAUNCH + " --shutdown-seconds {} train.py", 10**9),
        ("simulate --days {}", 10**4),
        ("simulate --num-seeds {}", 10**4),
        (
            "simulate --methods data-parallel --num-seeds 1 --days 1 --chip-hours-between-failures 24 "
            "--step-seconds 1e-6 --num-chips {}",
            10**9,
        ),
        ("chaos --every-seconds 60 --minutes {}", 10**6),
    ],
)
def test_number_is_accepted_up_to_its_limit(is_accepted, command, limit):
    assert is_accepted(command.format(limit))
    assert not is_accepted(command.format(limit + 1))


def test_infinity_is_only_a_time(is_accepted):
    assert is_accepted(f"{LAUNCH} --finish-wait-seconds inf train.py")
    assert not is_accepted("plan 1e400B")
    assert not is_accepted("simulate --days inf")


def test_combinations_of_simulate_are_limited(is_accepted):
    hundred = ",".join(map(str, range(1, 101)))
    command = f"simulate --methods data-parallel --away-seconds {hundred} --restart-seconds {hundred}"
    assert is_accepted(command)
    assert not is_accepted(f"{command},101")


def test_layers_of_a_model_are_limited(is_accepted):
    for num_layers, expected in (10**4, True), (10**4 + 1, False):
        Path("config.json").write_text(json.dumps({"model_type": "llama", "num_hidden_layers": num_layers}))
        assert is_accepted("plan config.json") is expected


@pytest.mark.parametrize(
    ("command", "text", "limit"),
    [
        (LAUNCH + " --accelerate-config file train.py", "distributed_type: 'NO'\n#", 2**18),
        (LAUNCH + " file", "", 2**26),
    ],
)
def test_file_is_accepted_up_to_its_limit(is_accepted, command, text, limit):
    Path("file").write_text(text.ljust(limit) if text else "")
    for size, expected in (limit, True), (limit + 1, False):
        os.truncate("file", size)
        assert is_accepted(command) is expected


@pytest.mark.parametrize(
    ("command", "name"),
    [("plan config.json", "config.json"), ("join localhost:9 --token-file token train.py", "token")],
)
def test_weights_are_not_read_in_place_of_a_small_file(is_accepted, command, name):
    Path(name).touch(0o600)
    os.truncate(name, 1 << 27)
    assert not is_accepted(command)


@pytest.mark.parametrize("name", ["status.json", "format.json"])
def test_damaged_file_of_a_run_is_refused(hf_diloco, tmp_path, name):
    (tmp_path / name).write_text("[" * 100_000)
    assert "nested too deeply" in hf_diloco("status", tmp_path)[2]
    os.truncate(tmp_path / name, 2**26 + 1)
    assert "above the limit of" in hf_diloco("status", tmp_path)[2]


@pytest.mark.parametrize(
    "text_of",
    [lambda count: "a: " + "[" * (count - 1) + "]" * (count - 1), lambda count: "a: &a 1\nb: [" + "*a," * count + "]"],
    ids=["levels", "aliases"],
)
def test_structure_of_a_config_file_is_limited(tmp_path, text_of):
    path = tmp_path / "job.yaml"
    path.write_text(text_of(16))
    assert "a" in read_config_file(path).accelerate
    path.write_text(text_of(17))
    with pytest.raises(ConfigError, match="above the limit of 16"):
        read_config_file(path)


def test_limits_apply_to_run_and_to_config_files(tmp_path):
    with pytest.raises(ConfigError, match=r"sync_every=\d+ is above the limit"):
        Run(__file__, num_learners=1, config={"sync_every": 10**30})
    (tmp_path / "job.yaml").write_text("diloco_config:\n  num_learners: 1e12")
    with pytest.raises(ConfigError, match=r"num_learners=\d+ is above the limit"):
        Run(__file__, accelerate_config=tmp_path / "job.yaml")


def test_path_that_is_too_long_is_refused(hf_diloco):
    code, _, error = hf_diloco("stop", "a" * 5000)
    assert (code, "too long" in error) == (2, True)
