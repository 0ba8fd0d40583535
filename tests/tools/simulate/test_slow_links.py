"""Tests runs on slow and changing links, in virtual time. A link is the number of steps for an upload in bf16."""

import math
import statistics
from functools import partial

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.syncer.membership.member_states import Activity
from hf_diloco.tools.simulate import virtual_learner
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast

NUM_FRAGMENTS, SIZE = 3, 128


class Counting:
    """A model in which each step adds 1 to every parameter."""

    shapes = dict.fromkeys("abc", (SIZE,))

    def __init__(self):
        self.values = torch.zeros(NUM_FRAGMENTS, SIZE)
        self.num_steps = 0

    def begin_step(self, global_step):
        pass

    def end_step(self):
        self.values += 1
        self.num_steps += 1
        return 1

    def read(self, fragment):
        return self.values[fragment.index].clone()

    def add_(self, fragment, correction):
        self.values[fragment.index] += correction

    def write_(self, fragment, value):
        self.values[fragment.index] = value


def speed(link, step_seconds=1.0):
    rate = 2 * NUM_FRAGMENTS * SIZE / link / step_seconds
    return Speed(
        step_seconds=step_seconds,
        link_seconds=step_seconds / 8,
        upload_bytes_per_second=rate,
        bytes_per_second=5 * rate,
    )


class Run(VirtualRun):
    def __init__(self, links, total_steps=300, step_seconds=1.0, data=None, **settings):
        self.models = [Counting() for _ in links]
        self.merges = []
        settings = {"expected_learners": len(links), "merge": "average", "outer_boost": 0, **settings}
        config = SyncerConfig(total_steps=total_steps, num_fragments=NUM_FRAGMENTS, **settings)
        super().__init__(config, self.models, [speed(link, step_seconds) for link in links], self._note, data=data)

    def _note(self, kind, **fields):
        if kind == "round":
            self.merges.append({**fields, "merged_at": self.outer_step})

    def stall(self, who, seconds):
        """Hold up a learner's next upload, as lost packets do."""
        upload = self.processes[who].link.upload
        upload._busy_until = max(upload._busy_until, self.now) + seconds

    def updates(self, who):
        return [merge | one for merge in self.merges for one in merge["participants"] if one["learner_id"] == who]

    def updates_while_training(self, who):
        """Omit a learner's last updates, which it sends without waiting for their turn."""
        return [update for update in self.updates(who) if update["at_step"] < self.models[who].num_steps]

    def finish(self):
        """Run to the end, and check that every step was merged once."""
        self.run()
        for who, model in enumerate(self.models):
            assert sum(update["steps"] for update in self.updates(who)) == NUM_FRAGMENTS * model.num_steps
        return self


@pytest.mark.parametrize("settings", [{}, {"wire_format": "int2", "sync_every": 8}])
def test_updates_do_not_age_in_a_queue(settings):
    updates = Run([260, 260], **settings).finish().updates(0)
    transfer_steps = 260 * 2.25 / 16 / NUM_FRAGMENTS
    assert max(update["merged_at"] - update["at_step"] for update in updates) <= transfer_steps + 3
    assert statistics.median(update["steps"] for update in updates) <= 41


def test_slow_learner_neither_delays_nor_shrinks_the_merges_of_the_others():
    run = Run([1, 1, 260]).finish()
    fast, slow = ([update for update in run.updates(who) if update["at_step"] < 300] for who in (0, 2))
    assert max(update["merged_at"] - update["at_step"] for update in fast) <= 1
    assert max(update["steps"] for update in fast) <= 24
    assert {update["shares"] for update in fast if len(update["participants"]) == 2} == {(2, 1.0, 0.0)}
    assert {update["wire_format"] for update in slow} == {"int2"}
    assert statistics.median(update["steps"] for update in slow) <= 60


@pytest.mark.long
@pytest.mark.parametrize("links", [[10, 10], [1, 1, 60], [1, 1, 260]])
def test_link_that_slows_down_and_recovers_loses_no_tokens(links):
    run, who = Run(links, total_steps=800), len(links) - 1
    run.at(100, partial(run.set_speed, who, speed(10 * links[who])))
    run.at(400, partial(run.set_speed, who, speed(links[who])))
    plans = []
    for seconds in (99, 399, 799):
        run.run(until=seconds)
        plans.append(run.link_plan.uploads[who])
    run.finish()
    assert plans[1] != plans[0]
    assert plans[2] != plans[1]


def one_epoch(link, num_steps):
    data = DataSpec("batches", "sequential", epoch_size=num_steps, step_size=1, num_epochs=1)
    return Run([0.01, link], None, data=data)


@pytest.mark.parametrize(("at", "seconds"), [(10, 100), (85, 25)], ids=["early", "near_the_end"])
def test_one_stalled_upload_discards_no_work(at, seconds):
    run = one_epoch(200, 300)
    run.at(at, partial(run.stall, 1, seconds))
    run.finish()
    assert sum(model.num_steps for model in run.models) == 300


def test_learner_with_a_slow_link_leaves_returned_data_to_a_quicker_one_that_waits():
    run = one_epoch(200, 300)
    run.run(until=140)
    quick, slow = run.syncer.rounds.members.values()
    quick.activity = slow.activity = Activity.OUT_OF_DATA
    steps_left = partial(run.syncer.rounds.delivery_times.steps_left, now=run.now)
    assert steps_left(slow) < 1
    assert steps_left(quick) == math.inf


@pytest.mark.long
def test_late_joiner_catches_up_on_a_slow_link():
    run = Run([1, 1, 700], total_steps=900, expected_learners=2)
    run.cut(2, 30)
    *_, last = run.finish().updates_while_training(2)
    assert last["merged_at"] - last["anchor"][1] < 100


def test_learner_that_cannot_follow_does_not_move_the_model_twice():
    run = Run([1, 1, 5000])
    run.run()
    assert not run.updates(2)
    assert run.syncer.ledger.account(2).tokens_lost == run.models[2].num_steps
    assert run.saved_at <= run.processes[0].milestones.last_step_at + 3
    assert float(run.state.published[0].mean()) == pytest.approx(300, rel=0.02)


@pytest.mark.parametrize(("link", "is_averaged"), [(180, False), (400, True)])
def test_update_that_spans_three_merges_is_averaged_in(link, is_averaged):
    updates = Run([1, 1, link], 240, sync_every=24).finish().updates_while_training(2)
    steady = [update for update in updates if 100 < update["merged_at"] < 240]
    assert {update["diverged_at"] is not None for update in steady} == {is_averaged}
    assert all(update["shares"][2] == pytest.approx(is_averaged / 3, abs=0.1) for update in steady)


@pytest.mark.parametrize("link", [180, 900])
def test_last_updates_count_by_their_share_after_the_others_have_left(link):
    run = Run([1, 1, link], sync_every=24)
    for who, seconds in enumerate([160, 160, 164]):
        run.at(seconds, partial(run.preempt, who, 500, 500))
    run.run(until=600)
    alone = [one for one in run.updates(2) if len(one["participants"]) == 1 and one["steps"] > 24]
    assert alone
    assert max(one["shares"][1] + one["shares"][2] for one in alone) < 0.6


def test_choices_do_not_depend_on_the_unit_of_time():
    runs = [Run([60, 60, 260], 150, unit, start_timeout_seconds=300 * unit).finish() for unit in (8.0, 1024.0)]
    assert [merge["digest"] for merge in runs[0].merges] == [merge["digest"] for merge in runs[1].merges]


def test_last_download_is_precise():
    merges = Run([260, 260], 100).finish().merges
    assert {merge["formats"][1] for merge in merges if merge["merged_at"] < 100} == {"int4"}
    assert [merge["formats"][1] for merge in merges[-NUM_FRAGMENTS:]] == ["int8"] * NUM_FRAGMENTS


def test_fast_links_give_the_same_model_as_bf16():
    assert Run([2, 2], 40).finish().state.digests == Run([2, 2], 40, wire_format="bf16").finish().state.digests


def test_delays_of_a_busy_host_are_not_a_slow_link():
    updates = Run([100, 100], 150, step_seconds=0.005).finish().updates(0)
    assert {update["wire_format"] for update in updates} == {"bf16"}


def test_run_adapts_to_the_link_of_the_syncer(monkeypatch):
    """Each learner alone could send int4 every 24 steps, but all four share one link."""
    shared, channel = {}, virtual_learner.Channel

    def shared_channel(generator, *, is_upload, **options):
        return shared.setdefault(is_upload, channel(generator, is_upload=is_upload, **options))

    monkeypatch.setattr(virtual_learner, "Channel", shared_channel)
    run = Run([60] * 4, 400).finish()
    first_stop = min(model.num_steps for model in run.models)  # the last in the queue stops early to deliver
    assert first_stop > 350
    steady = [merge for merge in run.merges if 200 < merge["merged_at"] < first_stop]
    assert {(len(merge["participants"]), merge["formats"][0]) for merge in steady} == {(4, "int2")}
    assert max(merge["merged_at"] - one["at_step"] for merge in steady for one in merge["participants"]) <= 16
