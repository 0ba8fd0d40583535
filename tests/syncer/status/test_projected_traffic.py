"""Tests for the status's projection of the total traffic."""

import math

import pytest
from pairs.jobs import Job, Machine
from pairs.runs import JobRun

from hf_diloco import SyncerConfig
from hf_diloco.protocol.syncer.merging.due_fragments import DueFragments
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.monitoring.formatting import brief_lines, network_line
from hf_diloco.syncer.status.builder import _while_running

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("settings", [{}, {"sync_every": 10}])
@pytest.mark.parametrize(("first_step", "last_step"), [(0, 10), (0, 600), (100, 200), (500, 600), (600, 600)])
@pytest.mark.parametrize(("min_interval", "max_interval"), [(0, math.inf), (3, 8), (8, 4), (50, math.inf)])
def test_number_of_intervals_follows_the_schedule(settings, first_step, last_step, min_interval, max_interval):
    due = DueFragments(SyncerConfig(num_fragments=1, **settings))
    due.max_interval = max_interval
    estimate = due.num_intervals(first_step, last_step, min_interval)
    num_due = 0
    for step in range(last_step):
        due.advance(step, step + 1, min_interval)
        num_due += len(due) if step >= first_step else 0
        due.clear()
    assert estimate == pytest.approx(num_due, abs=1.5)


@pytest.mark.parametrize("upload_seconds", [0.0, 100.0])
def test_projection_during_the_early_merges_is_close_to_the_total(upload_seconds):
    fields = {"step_seconds": 1.0, "num_examples": 600, "download_seconds": 1.0}
    machines = tuple(Machine(**fields, upload_seconds=seconds) for seconds in (0.0, 0.0, upload_seconds))
    run = JobRun(Job(unit="epochs", length=1, machines=machines, num_fragments=2))
    run.run(40)
    early = _while_running(run.syncer, run.now)
    run.run()
    final = _while_running(run.syncer, run.now)
    assert early.projected_bytes == pytest.approx(final.bytes_received + final.bytes_sent, rel=0.15)
    assert final.projected_bytes is None


def test_projection_is_shown_in_the_full_and_the_brief_status():
    status = Status(state="training", bytes_received=10**9, bytes_sent=10**9, projected_bytes=403 * 10**9)
    assert network_line(status).endswith("; about 403.0 GB of traffic by the end")
    assert "  about 403.0 GB of traffic by the end" in brief_lines(status)
