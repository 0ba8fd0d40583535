"""Tests for exporting run metrics to Prometheus."""

import json
import re
import socket
import urllib.request
from pathlib import Path

import pytest

from hf_diloco.errors import ConfigError
from hf_diloco.syncer.monitoring.metrics import numbers, serve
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


def test_coverage_is_summed_over_datasets(status):
    assert "examples_trained" not in numbers(status)
    table = {"dataset": "a", "num_examples": 100, "num_trained": 70, "num_repeated": 4, "num_unread": 30}
    assert numbers(status | {"coverage": [table]})["examples_unread"] == {None: 30}
    found = numbers(status | {"coverage": [table, {"dataset": "stream", "num_trained": 5}]})
    assert (found["examples_trained"], found["examples_repeated"]) == ({None: 75}, {None: 4})
    assert "examples_unread" not in found
