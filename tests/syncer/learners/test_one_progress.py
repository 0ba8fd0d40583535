"""Tests in virtual time that all learners follow the run's progress, even if one is cut off or slow."""

from dataclasses import replace
from itertools import pairwise

import pytest
from tools.simulate.test_virtual_run import Counting

from hf_diloco import SyncerConfig
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.syncer.membership.member_states import Connection
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast


class Recording(Counting):
    """Records the scheduler's step and the schedule of each step, which has 10 tokens."""

    schedule = None

    def __init__(self):
        super().__init__()
        self.steps, self.schedules = [], []

    def begin_step(self, global_step):
        self.steps.append(global_step)
        self.schedules.append(self.schedule)


def start(*step_seconds, data=None, start_seconds=(), **settings):
    config = SyncerConfig(num_fragments=1, sync_every=8, wire_format="fp32", **settings)
    models = [Recording() for _ in step_seconds]
    speeds = [Speed(step_seconds=seconds) for seconds in step_seconds]
    return models, VirtualRun(config, models, speeds, data=data, start_seconds=start_seconds)


def finish(run):
    run.run(until=2000)
    assert run.is_over


def largest_rise(values):
    return max(after - before for before, after in pairwise(values))


@pytest.mark.parametrize("away_seconds", [15, 60], ids=["still training", "at its last step"])
def test_clock_of_a_learner_that_was_cut_off_does_not_become_the_runs(away_seconds):
    (connected, _), run = start(1.0, 0.25, total_steps=160)
    run.at(10, lambda: run.cut(1, away_seconds))
    finish(run)
    assert largest_rise(connected.steps) <= 9
    assert connected.steps[-1] >= 150


def test_only_learner_keeps_its_clock_after_an_outage():
    (model,), run = start(1.0, total_steps=80)
    run.at(20, lambda: run.cut(0, 40))
    finish(run)
    assert model.steps == [*range(80)]


@pytest.mark.parametrize(("away_seconds", "max_tokens"), [(20, 2020), (90, 2500)])
def test_tokens_of_an_outage_enter_the_progress_without_a_jump(away_seconds, max_tokens):
    (connected, _), run = start(1.0, 1.0, total_tokens=2000)
    run.at(15, lambda: run.cut(1, away_seconds))
    finish(run)
    assert largest_rise([*(schedule.progress for schedule in connected.schedules), 1]) < 0.05
    assert 1980 <= run.syncer.ledger.tokens_merged <= max_tokens


def test_learner_that_has_guessed_the_end_continues_when_the_syncer_returns():
    (model, _), run = start(1.0, 1.0, total_tokens=1000)
    run.at(10, lambda: (run.cut(0, 100), run.crash(1, 1e6)))
    run.run(until=105)
    assert len(model.steps) == pytest.approx(50, abs=2), "it counts on its peer for half of the tokens"
    finish(run)
    assert len(model.steps) >= 90
    assert run.syncer.ledger.tokens_merged == pytest.approx(1000, abs=10)


def test_schedule_by_epochs_follows_the_data_of_all_learners():
    data = DataSpec("data", "random", 800, 4, num_epochs=1)
    (fast, slow, late), run = start(1.0, 2.0, 1.0, data=data, start_seconds=(0, 0, 40))
    finish(run)
    assert fast.steps[0] == slow.steps[0] == 0
    assert late.steps[0] == pytest.approx(60, abs=3)
    assert all(190 <= model.steps[-1] < 200 for model in (fast, slow, late))
    assert run.run_spec.last_step == pytest.approx(len(fast.steps), abs=2)
    assert run.run_spec.config.total_steps == 200, "the estimate does not overwrite the setting"


def test_slow_learner_follows_the_epochs_after_a_pause_of_less_than_two_of_its_steps():
    (fast, slow), run = start(1.0, 8.0, data=DataSpec("data", "random", 80, 1, num_epochs=1))
    run.at(30, lambda: run.pause(1, 7))
    run.run(until=40.5)
    assert len(slow.steps) == 5
    assert slow.steps[-1] == pytest.approx(fast.steps[-1], abs=3)


def train_two_sites(*step_seconds):
    models, run = start(*step_seconds, data=DataSpec("data", "random", 40, 1, num_epochs=1), expected_learners=2)
    site = run.processes[1]
    site.hello = replace(site.hello, data=site.hello.data._replace(dataset="own"))
    site.state.hello_with(data=site.hello.data)
    run.cut(1, 0)
    finish(run)
    return models


def test_sites_with_their_own_datasets_follow_one_schedule():
    fast, slow = train_two_sites(1.0, 2.0)
    assert [fast.steps[-1], slow.steps[20], slow.steps[-1]] == pytest.approx([30, 30, 39], abs=2)


def test_site_with_much_longer_steps_does_not_lag_behind_the_schedule():
    fast, slow = train_two_sites(1.0, 6.0)
    assert slow.steps[3:7] == pytest.approx(fast.steps[18::6], abs=1)


LENGTHS = {
    "epochs": {"data": DataSpec("data", "random", 120, 1, num_epochs=1)},
    "steps": {"total_steps": 120},
    "tokens": {"total_tokens": 1200},
}


def with_slow_link(upload_steps, data=None, **length):
    """Start two learners, of which the second needs ``upload_steps`` for the model. Return the warnings too."""
    config = SyncerConfig(num_fragments=4, wire_format="bf16", expected_learners=2, **length)
    models, warnings = [Recording(), Recording()], []
    for model in models:
        model.shapes = {f"{index}": (64,) for index in range(4)}
    speeds = [Speed(step_seconds=1.0), Speed(step_seconds=1.0, upload_bytes_per_second=512 / upload_steps)]

    def record(kind, text=None, **_):
        if kind == "warning":
            warnings.append(text)

    return models, VirtualRun(config, models, speeds, record, data=data), warnings


@pytest.mark.parametrize("unit", LENGTHS)
def test_learner_with_a_slow_upload_stops_early_enough(unit):
    (fast, slow), run, warnings = with_slow_link(32, **LENGTHS[unit])
    finish(run)
    assert fast.num_steps - slow.num_steps == pytest.approx(36, abs=8)
    assert run.saved_at - run.processes[0].milestones.last_step_at < 3
    assert run.syncer.ledger.tokens_merged == 10 * (fast.num_steps + slow.num_steps)
    assert not warnings


@pytest.mark.parametrize("unit", LENGTHS)
@pytest.mark.parametrize(("upload_steps", "reason"), [(150, "after the end of the run"), (400, "times as fast")])
def test_learner_that_cannot_help_uses_up_nothing_and_is_not_awaited(unit, upload_steps, reason):
    (fast, _), run, warnings = with_slow_link(upload_steps, **LENGTHS[unit])
    finish(run)
    assert fast.num_steps == 120
    assert run.saved_at - run.processes[0].milestones.first_step_at < 123
    assert len(warnings) == 1
    assert reason in warnings[0]


@pytest.mark.parametrize("upload_steps", [150, 400])
def test_slow_learner_takes_over_if_the_other_is_lost(upload_steps):
    _, run, _ = with_slow_link(upload_steps, **LENGTHS["epochs"])
    run.at(60, lambda: run.crash(0, 1e6))
    finish(run)
    assert run.syncer.data.coverage()[0].num_unread == 0


def test_slow_site_with_its_own_corpus_is_awaited_for_one_upload():
    _, run, warnings = with_slow_link(400, **LENGTHS["epochs"])
    site = run.processes[1]
    site.hello = replace(site.hello, data=site.hello.data._replace(dataset="own"))
    site.state.hello_with(data=site.hello.data)
    run.cut(1, 0)
    finish(run)
    assert run.saved_at - run.processes[0].milestones.first_step_at < 123 + 400
    assert [dataset.num_unread for dataset in run.syncer.data.coverage()] == [0, 0]
    assert not any("unread" in warning for warning in warnings)


def test_progress_does_not_count_on_a_learner_that_is_leaving():
    config = SyncerConfig(num_fragments=1, sync_every=8, wire_format="fp32", total_tokens=5000)
    staying = Recording()
    run = VirtualRun(config, [staying, Recording()], [Speed(step_seconds=1.0), Speed(step_seconds=0.2, link_seconds=3)])
    run.at(30, lambda: run.preempt(1, notice_seconds=60, away_seconds=1000))
    run.run(until=38)
    assert run.syncer.rounds.members[1].connection is Connection.LEAVING
    assert staying.schedules[-1].progress_per_step == pytest.approx(10 / 5000)
