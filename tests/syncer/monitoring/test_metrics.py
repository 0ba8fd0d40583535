"""Tests for exporting run metrics to Prometheus and Accelerate trackers."""

import json
import re
import socket
import sys
import threading
import urllib.request
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from accelerate import tracking as accelerate_tracking
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from hf_diloco.errors import ConfigError
from hf_diloco.syncer.monitoring.metrics import Tracking, numbers, serve
from hf_diloco.syncer.status.accounting import Ledger

pytestmark = pytest.mark.fast

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.fixture
def status():
    """Return the status of a run with two learners."""
    ledger = Ledger(4)
    for learner_id in (0, 1):
        ledger.account(learner_id).loss = 2.5 + learner_id
    ledger.status({}, now=0.0)
    return ledger.status({}, now=5.0).to_dict() | {
        "state": "training",
        "outer_step": 120,
        "ends_in_seconds": 60.5,
        "eval_loss": 2.25,
    }


def test_prometheus_serves_dashboard_metrics(status):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    serve("127.0.0.1", port, lambda: status)
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as answer:
        text = answer.read().decode()
    assert 'hf_diloco_learner_loss{learner="1"} 3.5' in text
    assert "hf_diloco_eval_loss 2.25" in text
    assert "# HELP hf_diloco_outer_step Global step of the run." in text
    panels = json.loads((EXAMPLES / "grafana.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    assert len(queries) >= len(panels)
    assert set(re.findall(r"hf_diloco_\w+", " ".join(queries))) <= set(re.findall(r"hf_diloco_\w+", text))
    with pytest.raises(ConfigError, match="Choose a free port"):
        serve("127.0.0.1", port, lambda: status)


def test_tracker_logs_all_learners(status, tmp_path):
    tracking = Tracking("tensorboard", tmp_path / "a")
    tracking.log(status)
    tracking.log(status | {"outer_step": 121})  # too soon
    tracking.end(status | {"outer_step": 130})
    events = EventAccumulator(str(tmp_path / "a" / "a")).Reload()
    assert [(event.step, event.value) for event in events.Scalars("loss/learner-1")] == [(120, 3.5), (130, 3.5)]
    assert events.Scalars("eval_loss")[0].value == 2.25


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


def tensorboard_steps(directory, key):
    return [event.step for event in EventAccumulator(str(directory / directory.name)).Reload().Scalars(key)]


@pytest.mark.parametrize("has_files", [False, True])
def test_mlflow_gets_its_run_id_and_each_name_that_its_store_accepts(status, tmp_path, mlflow, caplog, has_files):
    stored = {}

    def log_metrics(values, **options):
        assert options == {"step": 120, "run_id": "the-run"}
        keys = stored.keys() | values.keys()
        if has_files and keys & {key.rpartition("/")[0] for key in keys}:
            raise NotADirectoryError
        stored.update(values)

    mlflow.log_metrics.side_effect = log_metrics
    status["sync_every"], status["learners"][0]["sync_every"] = 24, 48
    Tracking("mlflow,tensorboard", tmp_path).end(status)
    assert (stored["sync_every"], stored["learner_sync_every/learner-0"], stored["loss/learner-0"]) == (24, 48, 2.5)
    assert stored.get("sync_every/learner-0") == (None if has_files else 48)
    assert "failed" not in caplog.text
    mlflow.end_run.assert_called_once()
    assert tensorboard_steps(tmp_path, "sync_every/learner-0") == [120]


def test_mlflow_retries_of_a_nested_key_hold_up_no_other_metric(status, tmp_path, mlflow, monkeypatch):
    monkeypatch.setattr("hf_diloco.syncer.monitoring.metrics._NESTED_TIMEOUT_SECONDS", 0.0)
    given_up, steps = threading.Event(), []

    def log_metrics(values, step, **_):
        if "sync_every/learner-0" in values:
            given_up.wait(60)
        else:
            steps.append(step)

    mlflow.log_metrics.side_effect = log_metrics
    status["sync_every"] = status["learners"][0]["sync_every"] = 24
    tracking = Tracking("mlflow", tmp_path)
    tracking.log(status)
    tracking.end(status | {"outer_step": 130})
    [writer] = [thread for thread in threading.enumerate() if thread.name == "tracker"]
    given_up.set()
    writer.join()
    assert steps == [120, 130]
    mlflow.end_run.assert_called_once()


def test_failing_tracker_is_reported_once_and_tried_again(status, tmp_path, mlflow, caplog):
    mlflow.log_metrics.side_effect = mlflow.end_run.side_effect = OSError("the server is down")
    tracking = Tracking("mlflow,tensorboard", tmp_path)
    tracking.log(status)
    tracking.end(status | {"outer_step": 130})
    assert mlflow.log_metrics.call_count == 2
    assert caplog.text.count("OSError: the server is down") == 1
    assert tensorboard_steps(tmp_path, "eval_loss") == [120, 130]


def test_hanging_tracker_blocks_neither_the_display_nor_the_end(status, tmp_path, mlflow, caplog, monkeypatch):
    monkeypatch.setattr("hf_diloco.syncer.monitoring.metrics._TRACKER_TIMEOUT_SECONDS", 0.0)
    answered = threading.Event()
    mlflow.log_metrics.side_effect = lambda *_, **__: answered.wait(60)
    tracking = Tracking("mlflow", tmp_path)
    tracking.log(status)
    tracking.log(status, now=True)
    tracking.end(status)
    [writer] = [thread for thread in threading.enumerate() if thread.name == "tracker"]
    answered.set()
    writer.join()
    assert "TimeoutError: no answer" in caplog.text


def test_tracker_that_cannot_start_is_rejected(tmp_path, mlflow):
    mlflow.start_run.side_effect = OSError("the server is down")
    with pytest.raises(ConfigError, match="could not start: the server is down"):
        Tracking("mlflow", tmp_path)


@pytest.mark.parametrize("name", ["nonsense", "clearml"])
def test_missing_tracker_is_rejected(name, tmp_path):
    with pytest.raises(ConfigError, match=f"--report-to {name}"):
        Tracking(name, tmp_path)


def test_coverage_is_summed_over_datasets(status):
    assert "examples_trained" not in numbers(status)
    table = {"dataset": "a", "num_examples": 100, "num_trained": 70, "num_repeated": 4, "num_unread": 30}
    assert numbers(status | {"coverage": [table]})["examples_unread"] == {None: 30}
    found = numbers(status | {"coverage": [table, {"dataset": "stream", "num_trained": 5}]})
    assert (found["examples_trained"], found["examples_repeated"]) == ({None: 75}, {None: 4})
    assert "examples_unread" not in found
