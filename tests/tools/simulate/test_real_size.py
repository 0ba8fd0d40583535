"""Tests virtual runs that stand for a large model on accelerators, and thereby the protocol's rate of copying."""

from collections import Counter

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.tools.simulate.real_size import RealSize
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast

BILLION = RealSize(10**9)


class Drifting:
    """A model in which each step adds 1 to every parameter. With Muon, the run wants to merge after every step."""

    uses_muon = True
    step_spec = StepSpec(is_scalable=True)

    def __init__(self):
        self.shapes = {"weight": (24 * 256,)}
        self.values = torch.zeros(24 * 256)

    def begin_step(self, global_step):
        pass

    def end_step(self):
        self.values += 1
        return 10

    def _indices(self, fragment):
        return torch.cat([torch.arange(part.first_row, part.last_row) for part in fragment.slices])

    def read(self, fragment):
        return self.values[self._indices(fragment)]

    def add_(self, fragment, correction):
        self.values[self._indices(fragment)] += correction

    def write_(self, fragment, value):
        self.values[self._indices(fragment)] = value


def new_run(step_seconds, size=BILLION, *, num_steps=1000, bytes_per_second=10e9 / 8, **settings):
    """Return a run, and a counter of the kinds of events on its tape."""
    config = SyncerConfig(total_steps=num_steps, expected_learners=len(step_seconds), **settings)
    speeds = [Speed(step_seconds=seconds, bytes_per_second=bytes_per_second) for seconds in step_seconds]
    events = Counter()
    models = [Drifting() for _ in speeds]
    return VirtualRun(config, models, speeds, lambda kind, **_: events.update([kind]), stands_for=size), events


def merges_per_step(run, start_seconds, end_seconds):
    run.run(until=start_seconds)
    num_merges, step = run.participants.total(), run.outer_step
    run.run(until=end_seconds)
    return (run.participants.total() - num_merges) / (run.outer_step - step)


@pytest.mark.parametrize(("size", "expected"), [(None, 1), (BILLION.adapter(8), 5), (BILLION, 24), (RealSize(8e9), 33)])
def test_run_has_the_fragments_of_its_size(size, expected):
    run, _ = new_run([1], size)
    assert run.run_spec.layout.num_fragments == expected


def test_size_must_be_positive():
    with pytest.raises(ConfigError, match="num_parameters"):
        RealSize(0)


def test_links_carry_the_bytes_of_the_real_size():
    run, _ = new_run([1, 1], bytes_per_second=20e6 / 8)
    run.run(until=20)
    assert run.link_plan.download_format == "int2"
    assert run.link_plan.interval > 100  # the seconds for 2 bits of each parameter


def test_early_merges_follow_the_current_step_time():
    run, _ = new_run([1])
    assert merges_per_step(run, 8, 20) == pytest.approx(3.75, rel=0.1)
    (learner,) = run.processes
    assert 0.03 < learner.copy_seconds / learner.state.counters.steps <= 0.05
    run.set_speed(0, Speed(step_seconds=0.5))
    assert merges_per_step(run, 28, 36) == pytest.approx(3.75 / 2, rel=0.1)


@pytest.mark.parametrize(("slowdown", "is_awaited"), [(2, True), (3, False)])
def test_rounds_wait_only_for_a_learner_that_copies_nearly_as_fast(slowdown, is_awaited):
    run, _ = new_run([1, slowdown])
    run.run(until=12)
    rounds = run.syncer.rounds
    assert rounds.traffic.is_awaited(rounds.members[1]) == is_awaited


@pytest.mark.parametrize(("slowdown", "is_awaited"), [(6, True), (7, False)])
def test_slow_learner_keeps_the_usual_interval_of_a_large_model_if_its_memory_allows(slowdown, is_awaited):
    run, _ = new_run([1, slowdown], RealSize(8 * 10**9))
    run.run(until=45)
    rounds = run.syncer.rounds
    assert rounds.traffic.is_awaited(rounds.members[1]) == is_awaited


def test_lone_learner_pins_no_more_memory_when_its_steps_get_longer():
    run, _ = new_run([1], RealSize(8 * 10**9))
    run.run(until=25)
    run.set_speed(0, Speed(step_seconds=5, bytes_per_second=10e9 / 8))
    for until in range(26, 50):
        run.run(until=until)
        assert run.processes[0].state.num_free_copies(has_lag=False) <= 2


@pytest.mark.parametrize("slowdown", [4, 10])
def test_slow_learner_neither_delays_the_merges_nor_loses_its_work(slowdown):
    run, events = new_run([1, slowdown], num_steps=36)
    assert merges_per_step(run, 18, 36) == pytest.approx(3.75, rel=0.1)
    assert run.participants[2] > 0
    run.run()
    assert events["warning"] == events["late"] == 0
    for process in run.processes:
        assert process.state.metrics()["diloco/merged_fraction"] == 1


@pytest.mark.parametrize("settings", [{"min_quorum": 2}, {"preset": "paper"}])
def test_slow_learner_takes_part_if_it_cannot_be_late(settings):
    run, _ = new_run([1, 10], **settings)
    run.run(until=60)
    assert run.participants[2] > 0
