"""Tests that learners that departed long ago are summed up."""

import pytest
from in_process_world import RestartWorld, leave_at
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco.storage.saved_run import latest_run

pytestmark = pytest.mark.fast


def test_status_and_checkpoints_sum_up_departed_learners(tmp_path, monkeypatch):
    monkeypatch.setattr("hf_diloco.protocol.syncer.membership.members._MIN_DEPARTED", 1)
    world = RestartWorld(tmp_path, num_fragments=2, sync_every=4)
    staying = world.learner(0, steps=10_000)
    staying.join()
    for learner_id in (1, 2, 3):
        leave_at(world, learner_id, 3, drain_seconds=DEADLINE_SECONDS)
    wait_until(lambda: len(world.tape("leave")) == 3, "the departures")
    for _ in range(2):
        wait_until(lambda: world.directory.load_status().departed_learners == 2, "the summary")
        world.syncer.stop()
        world.join()
        status = world.directory.load_status()
        assert [row.learner_id for row in status.learners] == [0, 3]
        assert (status.departed_learners, status.departed_tokens_trained, status.departed_tokens_merged) == (2, 48, 48)
        assert len(latest_run(world.directory).facts.accounts) == 3
        world.restart_syncer()
    staying.close()
    world.syncer.stop()
    world.join()
