"""Tests that a link is measured before training starts."""

import pytest
from in_process_world import World, make_model, train
from support.children import wait_until

pytestmark = pytest.mark.fast


def test_both_directions_are_measured_before_the_start(tmp_path):
    world = World(tmp_path, num_fragments=1, expected_learners=2)
    models = make_model(width=16), make_model(width=16)
    world.start(train, world, 0, steps=2, model=models[0])
    wait_until(lambda: world.tape("values"), "the initial model")
    member = world.syncer._run.rounds.members[0]
    wait_until(lambda: member.download_seconds_per_byte is not None, "the download rate")
    assert member.upload_meter.seconds_per_byte is not None
    world.start(train, world, 1, steps=2, model=models[1])
    world.join()
