"""Tests that joining and finishing take bounded time, regardless of the other learners."""

import math

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from rounds_learner import Speed
from rounds_world import World

from hf_diloco.core.settings import SyncerConfig

pytestmark = pytest.mark.fast


@settings(max_examples=20)
@given(num_fragments=st.integers(1, 24), sync_every=st.integers(1, 24), latency=st.sampled_from([0.01, 0.1, 0.3]))
@example(num_fragments=24, sync_every=8, latency=0.3)
def test_join_time_is_independent_of_merge_rate(num_fragments, sync_every, latency):
    config = SyncerConfig(num_fragments=num_fragments, sync_every=sync_every)
    world = World(config, [Speed(step_seconds=0.03, up_seconds=0.001, down_seconds=0.001)], total_steps=10**6)
    world.run_until(1.5)
    world.join(1, Speed(step_seconds=0.03, up_seconds=latency, down_seconds=latency))
    num_round_trips = math.ceil(num_fragments / 4) + 1  # four fragments at a time, then the start message
    world.run_until(world.now + num_round_trips * (2 * latency + 0.02))
    assert world.learners[1].activity == "train", world.describe()


@settings(max_examples=20)
@given(joins_at=st.floats(0, 4), freezes_after=st.none() | st.floats(0, 1.5))
@example(joins_at=1.0, freezes_after=0.0)
def test_late_or_frozen_learner_does_not_block_finishing(joins_at, freezes_after):
    world = World(SyncerConfig(num_fragments=12, sync_every=4), [Speed(step_seconds=0.1)], total_steps=30)
    world.at(joins_at, lambda: world.join(1, Speed(up_seconds=0.3, down_seconds=0.3)))
    if freezes_after is not None:
        world.at(joins_at + freezes_after, lambda: world.hang(1, 10**6))
    world.run(30 if freezes_after is None else 700)
    world.check_everything_merged(0)
