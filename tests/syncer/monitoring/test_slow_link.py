"""Tests for what a user is told about a run whose merges are delayed by a slow link."""

import itertools
from types import SimpleNamespace

import pytest

from hf_diloco.cli.commands.doctor import _bandwidth
from hf_diloco.storage.status_file import as_status
from hf_diloco.syncer.monitoring import periodic

pytestmark = pytest.mark.fast

SLOW = {
    "state": "training", "outer_step": 200, "total_steps": 5000, "merges": 23, "last_participants": [0],
    "sync_every": 24, "effective_sync_every": 48, "bottleneck": "network",
    "bytes_received_per_second": 80_000, "bytes_sent_per_second": 60_000,
    "learners": [{"learner_id": index, "state": "training"} for index in range(2)],
}  # fmt: skip


def test_wrapped_line_is_printed_whole_if_a_part_of_it_changes(monkeypatch):
    monkeypatch.setattr(periodic, "time", SimpleNamespace(monotonic=itertools.count(step=1000).__next__))
    output = periodic.PeriodicStatus()
    output.due(as_status(SLOW))
    first, continuation = output.due(as_status(SLOW | {"outer_step": 300}))
    assert "step 300" in first
    assert continuation.endswith("--wire-format auto (int2 if the run has a preset)")


@pytest.mark.parametrize(
    ("rate", "others", "sends", "remedy"),
    [
        (1e6, None, "bf16 every 24", ""),
        (1e4, None, "int2 every 48", ""),
        (1e3, None, "int2 every", "Use a link that is 1.6 times as fast."),
        (1e3, 1e3, "int2 every 312", ""),
    ],
)
def test_doctor_applies_the_policy_of_the_run(rate, others, sends, remedy):
    learner = {"state": "training", "upload_bytes_per_second": others, "download_bytes_per_second": others}
    run = {"model_bytes": 4_000_000, "step_seconds": 1.0, "learners": [learner] * 2, "wire_format": "bf16"}
    finding = _bandwidth(as_status(SLOW | run | {"automatic_settings": ["wire_format", "sync_every"]}), rate, rate)
    assert sends in finding[1]
    assert finding[2].rpartition(". ")[2] == remedy


@pytest.mark.parametrize(("wire_format", "is_advised"), [("bf16", True), ("int2", False)])
def test_doctor_advises_another_format_only_if_a_smaller_one_exists(wire_format, is_advised):
    run = {"model_bytes": 4_000_000, "step_seconds": 1.0, "wire_format": wire_format}
    remedy = _bandwidth(as_status(SLOW | run), 1e3, 1e3)[2]
    assert remedy.startswith("That is too slow")
    assert ("--wire-format" in remedy) == is_advised
