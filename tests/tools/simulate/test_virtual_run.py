"""Tests that runs in virtual time merge every trained step exactly once."""

import random

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast


class Counting:
    """A model in which each inner step adds 1 to every parameter."""

    shapes = {"weight": (6, 2), "bias": (4,)}  # noqa: RUF012

    def __init__(self):
        self.values = {}  # by fragment
        self.num_steps = self.num_deaths = 0

    def begin_step(self, global_step):
        pass

    def end_step(self):
        self.num_steps += 1
        for value in self.values.values():
            value += 1
        return 10

    def read(self, fragment):
        return self.values.setdefault(fragment.index, torch.zeros(fragment.num_parameters)).clone()

    def add_(self, fragment, correction):
        self.values[fragment.index] += correction

    def write_(self, fragment, value):
        self.values[fragment.index] = value.clone()

    def forget(self):
        self.num_deaths += 1


def run(speeds, **settings):
    settings = {"outer_boost": 0, **settings}  # each merged step then adds exactly 1
    config = SyncerConfig(
        total_steps=60, num_fragments=4, sync_every=8, wire_format="fp32", expected_learners=len(speeds), **settings
    )
    models = [Counting() for _ in speeds]
    speeds = [one if isinstance(one, Speed) else Speed(step_seconds=one) for one in speeds]
    return models, VirtualRun(config, models, speeds)


@pytest.mark.parametrize("num_learners", [1, 3])
def test_every_step_is_merged_once(num_learners):
    models, virtual = run([1.0] * num_learners)
    virtual.run()
    assert virtual.is_over
    for value in virtual.state.tensors().values():
        torch.testing.assert_close(value, torch.full_like(value, 60.0))
    for model in models:
        assert model.num_steps == 60
        for fragment, value in enumerate(virtual.state.published):
            torch.testing.assert_close(model.values[fragment], value, rtol=0, atol=1e-4)
    assert set(virtual.participants) == {num_learners}


def test_runs_are_deterministic():
    runs = [run([1.0, 1.0, 2.5])[1] for _ in range(2)]
    for virtual in runs:
        virtual.run()
    assert runs[0].now == runs[1].now
    assert runs[0].participants == runs[1].participants
    assert all(map(torch.equal, runs[0].state.published, runs[1].state.published, strict=True))


def test_killed_learner_rejoins_while_training_continues():
    models, virtual = run([1.0, 1.0])
    virtual.run(until=20.0)
    virtual.crash(1, away_seconds=15.0)
    virtual.run()
    assert models[0].num_steps == 60
    assert 40 <= models[1].num_steps < 50
    assert models[1].num_deaths == 1
    assert virtual.participants[1] > 0


@pytest.mark.parametrize("settings", [{}, {"min_quorum": 2}, {"on_arrival": "overwrite"}])
def test_learners_never_wait(settings):
    """The cluster simulation assumes that learners never wait, so check this for several latencies and quorums."""
    speeds = [Speed(step_seconds=1.0, link_seconds=3.0), Speed(step_seconds=1.7, link_seconds=0.1)]
    models, virtual = run(speeds, **settings)
    virtual.run(until=20.0)
    before = [model.num_steps for model in models]
    virtual.run(until=54.0)
    assert [model.num_steps - old for model, old in zip(models, before, strict=True)] == [34, 20]


def test_disconnected_learner_keeps_training():
    models, virtual = run([1.0, 1.0])
    virtual.run(until=20.0)
    virtual.cut(1, seconds=5.0)
    virtual.cut(1, seconds=15.0)
    virtual.run(until=34.0)
    alone = virtual.participants[1]
    virtual.run()
    assert alone >= 5
    assert virtual.participants[1] == alone
    assert [model.num_steps for model in models] == [60, 60]


@pytest.mark.parametrize(("link_seconds", "max_alone"), [(0.6, 1), (2.0, 4)])
def test_early_merges_include_a_distant_learner(link_seconds, max_alone):
    config = SyncerConfig(total_steps=100, expected_learners=2)
    run = VirtualRun(config, [Counting(), Counting()], [Speed(link_seconds=0.01), Speed(link_seconds=link_seconds)])
    run.run()
    assert run.participants[2] >= 10
    assert run.participants[1] <= max_alone  # until the first answer shows the round trip


@pytest.mark.parametrize("rate", ["bytes_per_second", "upload_bytes_per_second"])
def test_bandwidth_limits_the_number_of_merges(rate):
    _, unlimited = run([Speed()] * 2)
    _, limited = run([Speed(**{rate: 4})] * 2)  # a fragment takes 4 s, and one is due every 2 s
    for virtual in (unlimited, limited):
        virtual.run()
    assert unlimited.participants.total() >= 30
    assert 10 <= limited.participants.total() <= 60 / 4 + 8


@pytest.mark.parametrize(
    ("settings", "upload_steps", "more_merges"), [({}, 0.01, True), ({}, 200, False), ({"sync_every": 24}, 0.01, False)]
)
def test_muon_merges_more_often_only_with_bandwidth_to_spare(settings, upload_steps, more_merges):
    def num_merges(uses_muon):
        models = [Counting(), Counting()]
        for model in models:
            model.shapes, model.uses_muon = {"bias": (1024,)}, uses_muon
        config = SyncerConfig(total_steps=200, expected_learners=2, **settings)
        virtual = VirtualRun(config, models, [Speed(bytes_per_second=2048 / upload_steps)] * 2)
        virtual.run()
        assert [model.num_steps for model in models] == [200, 200]
        return virtual.participants.total()

    ratio = num_merges(True) / num_merges(False)
    assert ratio > 1.5 if more_merges else ratio == pytest.approx(1, abs=0.1)


def test_status_has_the_measured_interval_of_the_early_merges():
    virtual = VirtualRun(SyncerConfig(total_steps=99, expected_learners=2), [Counting(), Counting()], [Speed()] * 2)
    virtual.run(until=14)
    assert virtual.syncer.rounds.effective_sync_every == 2  # one is wanted, but a round trip takes two


def test_many_learners_merge_more_often_unless_they_train_an_adapter():
    def num_merges(num_learners, adapters=()):
        models = [Counting() for _ in range(num_learners)]
        models[0].adapters = adapters
        config = SyncerConfig(total_steps=100, expected_learners=num_learners)
        virtual = VirtualRun(config, models, [Speed()] * num_learners)
        virtual.run()
        return virtual.participants.total()

    assert num_merges(2) < num_merges(6) < num_merges(10)
    assert num_merges(2, ["weight"]) == num_merges(10, ["weight"])


def test_jitter_depends_only_on_the_seed():
    def duration(seed):
        virtual = VirtualRun(SyncerConfig(total_steps=10), [Counting()], [Speed(jitter=0.3)], seed=seed)
        virtual.run()
        return virtual.now

    assert duration(0) == duration(0) != duration(1)


def participation_and_lost_tokens(seed, num_learners, scale):
    """Return the share of learners per merge and of tokens lost, in a random run whose times are all scaled."""
    draw = random.Random(seed)
    speeds = [
        Speed(
            step_seconds=scale * draw.uniform(1, 1.4),
            link_seconds=scale * draw.uniform(0.01, 0.3),
            bytes_per_second=draw.uniform(50, 500) / scale,
            jitter=0.1,
        )
        for _ in range(num_learners)
    ]
    config = SyncerConfig(total_steps=60, num_fragments=2, sync_every=8, expected_learners=num_learners)
    models, lines = [Counting() for _ in speeds], []
    virtual = VirtualRun(config, models, speeds, lambda kind, **fields: lines.append(fields), seed)
    virtual.at(scale * draw.uniform(20, 40), lambda: virtual.crash(1, away_seconds=5 * scale))
    virtual.run()
    updates = [update for line in lines for update in line.get("participants", ())]
    merged_share = sum(update["tokens"] for update in updates) / 2 / sum(10 * model.num_steps for model in models)
    return len(updates) / virtual.participants.total() / num_learners, 1 - merged_share


@pytest.mark.parametrize(("seed", "num_learners"), [(0, 4), (1, 4), (2, 16)])
def test_participation_and_lost_tokens_do_not_depend_on_the_unit_of_time(seed, num_learners):
    participation, lost = participation_and_lost_tokens(seed, num_learners, 1)
    assert participation > 0.85
    assert 0 < lost < 0.04
    for scale in (0.1, 30, 120):
        assert participation_and_lost_tokens(seed, num_learners, scale) == pytest.approx(
            (participation, lost), rel=0.01
        )


def test_updates_do_not_pile_up_on_a_slow_uplink():
    """One update takes 30 steps to arrive, and a merge is due in every step at first."""
    config = SyncerConfig(total_steps=300, num_fragments=1, wire_format="fp32", expected_learners=2)
    speeds = [Speed(), Speed(upload_bytes_per_second=16 * 4 / 30)]
    virtual = VirtualRun(config, [Counting(), Counting()], speeds)
    virtual.run()
    assert virtual.participants[2] >= 5
    assert virtual.now < 300 + 4 * 30  # the final merges wait for the queue


class Reading(Counting):
    """A model that records the examples and the schedule of each step."""

    positions = schedule = None

    def __init__(self):
        super().__init__()
        self.examples, self.schedule_steps, self.decay_factors = [], [], []

    def begin_step(self, global_step):
        self.examples += self.positions
        self.schedule_steps.append(global_step)
        self.decay_factors.append(self.schedule.decay_factor)


def test_epoch_is_trained_once_on_the_shared_schedule_despite_a_preemption():
    first, second = Reading(), Reading()
    data = DataSpec("rows", "random", epoch_size=300, step_size=2, num_epochs=1)
    virtual = VirtualRun(SyncerConfig(), [first, second], [Speed()] * 2, data=data, start_seconds=[0, 10])
    virtual.at(40, lambda: virtual.preempt(1, notice_seconds=5, away_seconds=10))
    virtual.run()
    assert sorted(first.examples + second.examples) == list(range(300))
    assert virtual.syncer.ledger.tokens_merged == 1500
    assert first.schedule_steps[-1] >= 140
    assert first.decay_factors[5] == 1 > first.decay_factors[30]
    assert len(virtual.processes) == 3
    assert virtual.saved_at < 100


def test_run_by_tokens_meets_its_budget():
    virtual = VirtualRun(SyncerConfig(total_tokens=800), [Counting(), Counting()], [Speed()] * 2)
    virtual.run()
    assert virtual.syncer.ledger.tokens_merged == pytest.approx(800, abs=20)


@pytest.mark.parametrize(("uploads_base", "seconds"), [(False, 0), (True, 32)])
def test_initial_upload_takes_the_time_of_the_link(uploads_base, seconds):
    speeds = [Speed(upload_bytes_per_second=1)]
    virtual = VirtualRun(SyncerConfig(total_steps=2), [Counting()], speeds, uploads_base=uploads_base)
    virtual.run()
    assert virtual.processes[0].milestones.first_step_at == pytest.approx(seconds, abs=1)


def test_tape_does_not_depend_on_the_real_clock(monkeypatch):
    def tape(real_seconds):
        lines = []
        data = DataSpec("rows", "random", epoch_size=30, step_size=1, num_epochs=1)
        with monkeypatch.context() as patch:
            patch.setattr("time.monotonic", lambda: real_seconds)
            models, config = [Counting(), Counting()], SyncerConfig(eval_every=5)
            VirtualRun(config, models, [Speed()] * 2, lambda _, **fields: lines.append(fields), data=data).run()
        return lines

    assert tape(0.0) == tape(1e9)
