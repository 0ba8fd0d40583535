"""Tests for the status of a run whose syncer is no longer running."""

import json
import os
import socket

import pytest

from hf_diloco.monitoring.formatting import plain_lines
from hf_diloco.monitoring.metrics import numbers
from hf_diloco.monitoring.status import ask_status

pytestmark = pytest.mark.fast

LEARNERS = [
    {"learner_id": 0, "state": "training", "tokens_per_second": 100.0, "tokens_merged": 7},
    {"learner_id": 1, "state": "left"},
]


@pytest.mark.parametrize(
    ("written", "shown"),
    [
        ({"state": "training", "host": socket.gethostname(), "pid": 2**40}, "disconnected"),
        ({"state": "stopped"}, "disconnected"),
        ({"state": "training", "host": "another"}, "unknown"),
    ],
    ids=["dead", "stopped", "silent"],
)
def test_learners_are_not_shown_as_training_after_syncer_exits(tmp_path, written, shown):
    path = tmp_path / "status.json"
    path.write_text(json.dumps({**written, "ends_in_seconds": 5.0, "learners": LEARNERS}))
    os.utime(path, (0, 0))
    status = ask_status(str(tmp_path))
    assert plain_lines(status)[1:] == [
        f"  learner 0: {shown}, 7 tokens merged",
        "  learner 1: left, 0 tokens merged",
    ]
    assert not {"ends_in_seconds", "learner_tokens_per_second"} & numbers(status).keys()
