"""Tests that flow control limits the fragments in transit without stalling a run or delaying merges."""

from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

import pytest
import rounds_learner
from hypothesis import given, settings
from rounds_learner import Speed, make_hello
from rounds_world import World
from test_rounds_properties import check_world, faults, relaxed, worlds

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.syncer.transfers import flow
from hf_diloco.storage.run_spec import RunSpec, layout_of

pytestmark = pytest.mark.fast

SHAPES = (("weight", (10**6, 7000)),)


@contextmanager
def large_model(lag=0):
    def hello(incarnation):
        return replace(make_hello(incarnation), shapes=SHAPES, apply_lag_steps=lag)

    with patch.object(rounds_learner, "make_hello", hello):
        yield


def test_fragments_in_transit_stay_bounded_during_a_pause():
    with large_model():
        world = World(SyncerConfig(expected_learners=2), [Speed(), Speed()], total_steps=150)
    world.at(30, lambda: world.hang(1, 50))
    num_arrivals, num_sent = set(), set()
    for tick in range(2000):
        world.run_until(tick / 10)
        for learner in world.processes:
            num_arrivals.add(sum(own.arrival is not None for own in learner.progress.fragments))
            num_sent.add(sum(own.shipped is not None for own in learner.progress.fragments))
    assert world.done
    assert 2 <= max(num_arrivals) <= 3  # the pause raises the average step time, and the window with it
    assert max(num_sent) <= 6
    world.check_everything_merged()


@pytest.mark.parametrize(("num_fragments", "lag"), [(24, 0), (24, 2), (24, 3), (96, 0)])
def test_flow_control_preserves_the_sync_interval(num_fragments, lag):
    speed = Speed(lag=lag, up_seconds=0.4, down_seconds=0.4, jitter=1.1)
    config = SyncerConfig(num_fragments=num_fragments, sync_every=24, expected_learners=2)
    with large_model(lag):
        world = World(config, [speed, speed], total_steps=1000)
    world.run_until(150)
    assert world.rounds.outer_step > 72
    assert world.rounds.effective_sync_every == pytest.approx(24, abs=2)


@settings(relaxed, max_examples=25)
@given(worlds(), faults)
def test_minimum_transfer_window_does_not_stall_under_faults(world, faults):
    with patch.object(flow, "_MIN_WINDOW_BYTES", 0):
        world.rounds._flow.set_model(())
        check_world(world, faults)


@pytest.mark.parametrize(("billions", "num_fragments"), [(1, 24), (7, 29), (70, 287)])
def test_default_layout_limits_fragment_size(billions, num_fragments):
    layout = layout_of(SyncerConfig(), {f"layer.{index}": (10**4, 1000 * billions) for index in range(100)})
    assert layout.num_fragments == num_fragments
    assert max(4 * fragment.num_parameters for fragment in layout.fragments) <= 1 << 30


@pytest.mark.parametrize(
    ("millions", "given", "num_fragments"),
    [(1, {}, 4), (11, {}, 10), (26, {}, 24), (1, {"syncer_shards": 6}, 6), (1, {"preset": "paper"}, 24)],
)
def test_small_models_get_fewer_fragments(millions, given, num_fragments):
    layout = layout_of(SyncerConfig(**given), {f"layer.{index}": (100, 100 * millions) for index in range(100)})
    assert layout.num_fragments == num_fragments


@pytest.mark.parametrize(("num_rows", "expected"), [(255, 1), (256, 2), (512, 4)])
def test_small_model_gets_a_few_small_fragments(num_rows, expected):
    assert layout_of(SyncerConfig(), {"weight": (num_rows, 1024)}).num_fragments == expected


def test_old_run_without_size_limit_keeps_its_layout():
    with patch.object(flow, "MAX_FRAGMENT_BYTES", 1 << 60):
        stored = RunSpec.from_first(SyncerConfig(total_steps=1), 0, replace(make_hello("a"), shapes=SHAPES)).to_dict()
    assert RunSpec.from_dict(stored).layout.num_fragments == 24


def test_transfer_window_does_not_grow_while_learners_are_paused():
    with large_model():
        world = World(SyncerConfig(), [Speed(step_seconds=3.0)], total_steps=100)
    world.at(20, lambda: world.hang(0, 100))
    world.run_until(100)
    assert not world.rounds.present(world.now)
    assert sum(own.arrival is not None for own in world.learners[0].progress.fragments) == 2
    assert world.rounds._flow.window(world.rounds.members[0]) == 2
