"""Tests for launching and controlling runs from Python."""

import json
from pathlib import Path

import pytest

from hf_diloco import DiLoCoError, Run, SyncerConfig
from hf_diloco.errors import ConfigError

TRAIN = Path(__file__).parents[1] / "cli" / "launched.py"


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.fast
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"command": []}, "No training program"),
        ({"num_learners": "2"}, "num_learners='2' must be an integer"),
        ({"max_restarts": -1}, "max_restarts=-1"),
        ({"shutdown_seconds": float("nan")}, "shutdown_seconds=nan"),
        ({"config": {"sync_evry": 4}}, "sync_evry"),
        ({"rollback_to": 0}, "--rollback-to requires --resume"),
        ({"listen": "29600"}, "--listen"),
        ({"advertise": "http://a/b"}, "--advertise"),
        ({"gpus_per_learner": 2, "nproc_per_learner": 4}, "only one of the two"),
        ({"gpus_per_learner": 999}, "is 999, but torch finds"),
        ({"accelerate_config": "missing.yaml"}, "missing.yaml cannot be read"),
    ],
)
def test_invalid_arguments_create_no_files(tmp_path, arguments, message):
    with pytest.raises(ConfigError, match=message):
        Run(**{"command": TRAIN, "num_learners": 2, **arguments}).start()
    assert not list(tmp_path.iterdir())


@pytest.mark.fast
def test_run_directories_are_unique():
    assert len({Run(TRAIN, num_learners=1).run_dir for _ in range(3)}) == 3


@pytest.mark.fast
def test_wait_before_start_raises():
    with pytest.raises(DiLoCoError, match="has not been started"):
        Run(TRAIN, num_learners=1).wait()


@pytest.mark.distributed
@pytest.mark.long
def test_run_can_be_started_watched_and_stopped(capfd):
    command, config = [TRAIN, "--steps", "100000", "--slow"], SyncerConfig(num_fragments=4, sync_every=4)
    with Run(command, num_learners=1, config=config, shutdown_seconds=120) as run:
        assert any(status.merges for status in run.watch(0.1))
        with pytest.raises(TimeoutError):
            run.wait(0)
        with pytest.raises(ConfigError, match="in use"):
            Run(command, num_learners=1, run_dir=run.run_dir).start()
    result = run.wait(0)
    assert (result.ok, result.finished, result.resumable, result.failed_learners) == (False, False, True, {})
    assert (result.failed_syncers, result.model_is_stale) == ({}, False)
    assert (result.model_dir / "model.safetensors").exists()
    assert [status.state for status in run.watch()] == ["stopped"]
    assert json.loads((run.run_dir / "config.json").read_text())["sync_every"] == 4
    assert capfd.readouterr().out == ""
