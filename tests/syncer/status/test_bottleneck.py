"""Tests for reporting which resource delays merges."""

import re

import pytest
from whole.in_process_world import World, train

from hf_diloco.core.settings import MAY_CHANGE
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.storage.status_file import Status, as_status
from hf_diloco.syncer.monitoring.formatting import merges_line
from hf_diloco.syncer.status.bottleneck import ProcessLoad, RecentMerges

pytestmark = pytest.mark.fast


def one_merge_per_second(cpu_seconds, disk_seconds):
    recent = RecentMerges()
    for second in range(101):
        recent.add(second, second % 4, cpu_seconds=cpu_seconds if second > 50 else 9, disk_seconds=disk_seconds)
    return recent


@pytest.mark.parametrize(
    ("cpu", "disk", "expected", "remedy"),
    [
        (0.9, 0.6, "cpu", "--syncer-shards"),
        (0.2, 0.7, "disk", "--run-dir"),
        (0.3, 0.1, "network", "--wire-format"),
    ],
)
def test_busiest_resource_is_reported(cpu, disk, expected, remedy):
    utilization = one_merge_per_second(cpu, disk).utilization(1)
    assert (*utilization, utilization.bottleneck) == (cpu, disk, expected)
    line = merges_line(Status(sync_every=24, effective_sync_every=60, bottleneck=expected))
    assert expected in line.lower()
    assert remedy in line
    assert "new run" not in line
    flags = re.findall(r"--([\w-]+)", line)
    assert {flag.replace("-", "_") for flag in flags} <= {*MAY_CHANGE, "run_dir"}


def test_shards_share_the_load():
    assert one_merge_per_second(1.6, 0.4).utilization(2) == (0.8, 0.2)


@pytest.mark.parametrize(("damped_seconds", "expected"), [(0.45, "network"), (0.05, "cpu")])
def test_spare_time_that_damping_fills_is_no_bottleneck(damped_seconds, expected):
    recent = RecentMerges()
    for now in range(4):
        recent.add(now, 0, cpu_seconds=0.6, disk_seconds=0.1, damped_seconds=damped_seconds)
    assert recent.utilization(1).cpu == 0.6
    assert recent.without_damping(recent.utilization(1), 1).bottleneck == expected


def test_utilization_requires_at_least_two_merges():
    recent = RecentMerges()
    assert recent.utilization(1) is None
    recent.add(5.0, 0, cpu_seconds=1, disk_seconds=1)
    assert recent.utilization(1) is None


@pytest.mark.parametrize(("interval", "expected"), [(4, None), (9, "cpu")])
def test_bottleneck_is_reported_only_while_merges_lag(tmp_path, monkeypatch, interval, expected):
    add = RecentMerges.add
    monkeypatch.setattr(RecentMerges, "add", lambda *first, **_: add(*first, cpu_seconds=1e6, disk_seconds=0))
    monkeypatch.setattr(Rounds, "effective_sync_every", interval)
    statuses = []
    monkeypatch.setattr("hf_diloco.syncer.service._STATUS_EVERY_SECONDS", 0.01)
    monkeypatch.setattr("hf_diloco.syncer.service.write_status", lambda _, status: statuses.append(as_status(status)))
    world = World(tmp_path, num_fragments=2, sync_every=4)

    class Measured:
        def is_set(self):
            return any(status.syncer_cpu_busy for status in statuses[-3:])

    world.start(train, world, 0, steps=100_000, until=Measured())
    world.join()
    first = next(status for status in statuses if status.syncer_cpu_busy)
    assert (first.state, first.syncer_cpu_busy, first.bottleneck) == ("training", 1, expected)
    assert statuses[-1].bottleneck is None


def test_cpu_time_of_transfers_counts(monkeypatch):
    samples = iter([{1: 50.0, 2: 30.0, 3: 99.0}, {1: 54.0, 2: 42.0, 4: 2.0}])  # helper 4 replaced helper 3
    monkeypatch.setattr("hf_diloco.syncer.status.bottleneck._cpu_seconds_by_pid", samples.__next__)
    monkeypatch.setattr("hf_diloco.syncer.status.bottleneck.num_cores", lambda: 2)
    load = ProcessLoad()
    assert [load.measure(now) for now in (0, 5, 10, 11)] == [0, 0, 0.9, 0.9]
    assert one_merge_per_second(0.3, 0.1).utilization(1, load.measure(12)).bottleneck == "cpu"
