"""Tests for what a user is told about a run whose merges are delayed by a slow link."""

import itertools
from types import SimpleNamespace

import pytest

from hf_diloco.cli.doctor import _bandwidth
from hf_diloco.monitoring import periodic
from hf_diloco.storage.status_file import as_status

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
    assert continuation.endswith("--wire-format auto")


@pytest.mark.parametrize(
    ("interval", "needs", "is_enough"), [(24, "40.0 kB/s and 30.0 kB/s", True), (48, "80.0 kB/s and 60.0 kB/s", False)]
)
def test_doctor_compares_a_link_with_the_configured_interval(interval, needs, is_enough):
    _, found, remedy = _bandwidth(as_status(SLOW | {"effective_sync_every": interval}), 50_000, 50_000)
    assert found.endswith(f"needs {needs}")
    assert (remedy == "") == is_enough
