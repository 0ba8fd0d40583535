"""Tests for `--report-to`."""

import json
import sys
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from accelerate import tracking as accelerate_tracking
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from hf_diloco.errors import ConfigError
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.monitoring.tracking import Tracking

pytestmark = pytest.mark.fast


def status_at(step, learners=({}, {}), scores=(), **values):
    rows = [
        {"learner_id": who, "state": "training", "steps": step, "loss": 2.5 + who, "learning_rate": 0.25} | row
        for who, row in enumerate(learners)
    ]
    recent = [{"global_step": at + 3, "recipe_step": at, "loss": loss, "model": model} for at, loss, model in scores]
    participants = [row["learner_id"] for row in rows if row["state"] == "training"]
    status = {"state": "training", "outer_step": step + 3, "recipe_step": step, "last_participants": participants}
    return status | {"learners": rows, "script_results": {"recent": recent}} | values


def start(names, directory):
    return Tracking(names, RunDirectory(directory))


def drawn(directory, key):
    events = EventAccumulator(str(directory / directory.name)).Reload()
    return [(event.step, event.value) for event in events.Scalars(key)]


def test_run_has_the_curves_of_one_machine_by_recipe_step(tmp_path):
    tracking = start("tensorboard", tmp_path)
    for step in (10, 10, 11):
        tracking.log(status_at(step))
    tracking.end(status_at(20, total_epochs=2, progress=0.25))
    assert drawn(tmp_path, "train/loss") == [(10, 3.0), (11, 3.0), (20, 3.0)]
    assert drawn(tmp_path, "train/learning_rate") == [(10, 0.25), (11, 0.25), (20, 0.25)]
    assert drawn(tmp_path, "train/epoch") == [(20, 0.5)]
    assert drawn(tmp_path, "diloco/outer_step") == [(10, 13), (20, 23)]
    assert drawn(tmp_path, "loss/learner-1") == [(10, 3.5), (20, 3.5)]


def test_each_evaluated_step_has_one_point(tmp_path):
    scores = [(10, 2.0, "global"), (10, 2.5, "local"), (20, 1.5, "local"), (20, 1.25, "final")]
    tracking = start("tensorboard", tmp_path)
    for step, num_scores in ((10, 1), (12, 2), (15, 2), (20, 3)):
        tracking.log(status_at(step, scores=scores[:num_scores]))
    tracking.end(status_at(20, scores=scores))
    assert drawn(tmp_path, "eval/loss") == [(10, 2.0), (20, 1.25)]


def test_resumed_syncer_does_not_draw_evaluations_again(tmp_path):
    scores = [(10, 2.0, "global"), (20, 1.5, "global")]
    (tmp_path / "status.json").write_text(json.dumps(status_at(15, scores=scores[:1], state="stopped")))
    start("tensorboard", tmp_path).end(status_at(20, scores=scores))
    assert drawn(tmp_path, "eval/loss") == [(20, 1.5)]


@pytest.mark.parametrize("state", ["absent", "training"], ids=["noticed", "not noticed yet"])
def test_curves_of_a_lost_learner_end_with_it(tmp_path, state):
    tracking = start("tensorboard", tmp_path)
    tracking.log(status_at(10))
    tracking.end(status_at(90, learners=({"state": "left", "finished": True}, {"state": state, "steps": 10})))
    assert drawn(tmp_path, "loss/learner-0") == [(10, 2.5), (90, 2.5)]
    assert drawn(tmp_path, "loss/learner-1") == [(10, 3.5)]


@pytest.fixture
def mlflow(monkeypatch):
    """Replace the MLflow library behind Accelerate's tracker."""
    library = Mock()
    library.search_experiments.return_value = []
    library.start_run.return_value = SimpleNamespace(info=SimpleNamespace(run_id="the-run"))
    monkeypatch.setitem(sys.modules, "mlflow", library)
    available = [*accelerate_tracking.get_available_trackers(), accelerate_tracking.LoggerType.MLFLOW]
    monkeypatch.setattr(accelerate_tracking, "get_available_trackers", lambda: available)
    return library


def test_mlflow_gets_its_run_id_and_no_key_that_is_the_directory_of_another(tmp_path, mlflow):
    """MLflow's file store makes a path of each key."""
    start("mlflow", tmp_path).end(status_at(10, learners=[{"sync_every": 48}], sync_every=24))
    stored = {}
    for call in mlflow.log_metrics.call_args_list:
        assert call.kwargs == {"step": 10, "run_id": "the-run"}
        stored |= call.args[0]
    assert (stored["diloco/sync_every"], stored["sync_every/learner-0"], stored["train/loss"]) == (24, 48, 2.5)
    assert not stored.keys() & {key.rpartition("/")[0] for key in stored}
    mlflow.end_run.assert_called_once()


def test_points_wait_for_a_busy_tracker(tmp_path, mlflow):
    answered = threading.Event()
    mlflow.log_metrics.side_effect = lambda *_, **__: answered.wait(60)
    tracking = start("mlflow", tmp_path)
    for step in (10, 11, 12):
        tracking.log(status_at(step))
    answered.set()
    tracking.end(status_at(13))
    calls = mlflow.log_metrics.call_args_list
    assert [call.kwargs["step"] for call in calls if "train/loss" in call.args[0]] == [10, 11, 12, 13]


def test_failing_tracker_is_reported_once_and_tried_again(tmp_path, mlflow, caplog):
    mlflow.log_metrics.side_effect = mlflow.end_run.side_effect = OSError("the server is down")
    tracking = start("mlflow,tensorboard", tmp_path)
    tracking.log(status_at(120))
    tracking.end(status_at(130))
    assert {call.kwargs["step"] for call in mlflow.log_metrics.call_args_list} == {120, 130}
    assert caplog.text.count("OSError: the server is down") == 1
    assert drawn(tmp_path, "train/loss") == [(120, 3.0), (130, 3.0)]


def test_hanging_tracker_blocks_neither_the_display_nor_the_end(tmp_path, mlflow, caplog, monkeypatch):
    monkeypatch.setattr("hf_diloco.syncer.monitoring.tracking._TRACKER_TIMEOUT_SECONDS", 0.0)
    answered = threading.Event()
    mlflow.log_metrics.side_effect = lambda *_, **__: answered.wait(60)
    tracking = start("mlflow", tmp_path)
    tracking.log(status_at(10))
    tracking.log(status_at(11))
    tracking.end(status_at(10))
    [writer] = [thread for thread in threading.enumerate() if thread.name == "tracker"]
    answered.set()
    writer.join()
    assert "TimeoutError: no answer" in caplog.text


def test_tracker_that_cannot_start_is_rejected(tmp_path, mlflow):
    mlflow.start_run.side_effect = OSError("the server is down")
    with pytest.raises(ConfigError, match="could not start: the server is down"):
        start("mlflow", tmp_path)


@pytest.mark.parametrize("name", ["nonsense", "clearml"])
def test_missing_tracker_is_rejected(name, tmp_path):
    with pytest.raises(ConfigError, match=f"--report-to {name}"):
        start(name, tmp_path)
