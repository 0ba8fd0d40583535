"""Tests for the merges of learners that leave together or crash often, in virtual runs."""

import math
from functools import partial

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.protocol.syncer.membership.members import HeldFragment, Member, Members
from hf_diloco.protocol.syncer.merging.crashes import Crashes
from hf_diloco.tools.simulate.real_size import RealSize
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast


class Model:
    """Has one tensor per fragment, and trains one token per step."""

    def __init__(self, num_fragments):
        self.shapes = {f"weight{index}": (256,) for index in range(num_fragments)}
        self._weights = torch.ones(num_fragments, 256)

    def begin_step(self, step):
        pass

    def end_step(self):
        self._weights += 1e-3
        return 1

    def read(self, fragment):
        return self._weights[fragment.index].clone()

    def add_(self, fragment, correction):
        self._weights[fragment.index] += correction

    def write_(self, fragment, value):
        self._weights[fragment.index] = value

    def forget(self):
        pass


def fleet_in_mid_step(step_seconds=(10, 10.3, 10.6, 10.9), bytes_per_second=1e9):
    """Return a run of 200 M parameters whose learners' steps end at different times."""
    config = SyncerConfig(total_steps=1000, sync_every=24, num_fragments=12)
    speeds = [Speed(step_seconds=seconds, bytes_per_second=bytes_per_second) for seconds in step_seconds]
    run = VirtualRun(config, [Model(12) for _ in speeds], speeds, stands_for=RealSize(200_000_000))
    run.run(until=125)
    run.participants.clear()
    return run


def preempt(run, learner_ids, notice_seconds):
    """Preempt learners, check that all their steps are merged, and return how long the last one took to exit."""
    began_at = run.now
    for learner_id in learner_ids:
        run.preempt(learner_id, notice_seconds, math.inf)
    run.run(until=began_at + min(notice_seconds, 60))
    processes = [run.processes[learner_id] for learner_id in learner_ids]
    assert [process.state.unmerged_steps() for process in processes] == [0] * len(processes)
    return max(process.milestones.exited_at for process in processes) - began_at


def test_learners_that_leave_together_are_merged_together_without_further_delay():
    run = fleet_in_mid_step()
    assert preempt(run, range(4), 120) < 16
    assert run.participants[4] >= 11
    assert run.participants.total() <= 13


def test_part_of_a_fleet_is_merged_together():
    run = fleet_in_mid_step()
    preempt(run, range(3), 120)
    assert run.participants[3] + run.participants[4] >= 11


def test_stopped_learners_wait_for_each_other_as_long_as_the_syncer_does():
    run = fleet_in_mid_step()
    run.after(0, lambda: run.syncer.suspend(run.now + 600))
    for process in run.processes:
        run.after(0.2, partial(process.preempt, math.inf))
    run.run(until=run.now + 20)
    assert run.participants[4] >= 11


@pytest.mark.parametrize(("bytes_per_second", "min_wait", "max_wait"), [(1e9, 5, 20), (5e6, 0, 0)])
def test_learner_waits_only_with_the_time_that_its_delivery_leaves(bytes_per_second, min_wait, max_wait):
    run = fleet_in_mid_step((10, 30), bytes_per_second)
    preempt(run, [0], 60)
    announced_at = run.processes[0].milestones.last_step_at + Speed.link_seconds
    assert min_wait <= round(run.syncer.rounds.members[0].leaving_at - announced_at) <= max_wait


def test_learner_that_leaves_alone_waits_only_two_steps_of_a_long_notice():
    assert preempt(fleet_in_mid_step((10, 10)), [0], 600) < 36


@pytest.mark.parametrize(
    ("failure", "settings", "interval"),
    [("crash", {}, 4), ("cut", {}, 12), ("preempt", {}, 12), ("crash", {"sync_every": 20}, 20)],
)
def test_only_lost_work_shortens_the_default_interval(failure, settings, interval):
    """Crashes bring the interval down to its minimum of 4. Otherwise, it has grown to about 12 by step 190."""
    run = VirtualRun(SyncerConfig(total_steps=1000, **settings), [Model(1), Model(1)], [Speed()] * 2)
    fail = {"crash": run.crash, "cut": run.cut, "preempt": partial(run.preempt, away_seconds=1)}[failure]
    for seconds in range(55, 150, 18):
        run.at(seconds, partial(fail, 1, 5))
    run.run(until=160)
    run.participants.clear()
    run.run(until=220)
    assert run.participants.total() == pytest.approx((220 - 160) / interval, abs=1)


@pytest.mark.parametrize(
    ("num_crashes", "outer_step", "interval"),
    [(1, 100, math.inf), (2, 100, 8), (4, 100, 4), (4, 600, 16), (3, 2100, 80), (3, 2101, math.inf)],
)
def test_interval_follows_the_recent_rate_of_crashes(num_crashes, outer_step, interval):
    members = Members(SyncerConfig())
    for learner_id in range(4):
        members[learner_id] = Member(learner_id, "first", [HeldFragment()], global_step=100, steps=100, tokens=100)
    crashes = Crashes(SyncerConfig(), members, first_step=0)
    for learner_id in range(num_crashes):
        crashes.record_disconnect(members[learner_id], 100)
    assert crashes.max_interval(outer_step) == pytest.approx(interval)
