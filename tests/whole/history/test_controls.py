"""Tests for changing settings on resume, rolling back, and resuming from a kept checkpoint."""

import os
import shutil

import pytest
from stored_world import StoredWorld
from support.children import wait_until

from hf_diloco import SyncerConfig
from hf_diloco.cli.commands.reset import reset
from hf_diloco.errors import ConfigError
from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.syncer.service import Syncer

pytestmark = pytest.mark.fast


def start(tmp_path, **settings):
    world = StoredWorld(tmp_path, num_fragments=2, sync_every=4, **{"syncer_shards": 1} | settings)
    world.start_learner(0, steps=100_000)
    world.await_merges()
    return world


def stop(world):
    world.kill_learners(0)
    world.stop_syncer()
    world.kill_shards()
    assert not world.failures


def test_journal_of_the_old_wire_format_is_recovered(tmp_path):
    world = start(tmp_path, wire_format="int4", checkpoint_every_seconds=1000.0)
    world.kill_syncer()
    last = {line["fragment_index"]: line for line in world.tape("round")}
    world.resume({"wire_format": "fp32", "sync_every": 6})
    (recovered,) = world.tape("recovered")
    assert [fragment["digest"] for fragment in recovered["fragments"]] == [last[0]["digest"], last[1]["digest"]]
    world.await_merges()
    merge = world.tape("round")[-1]
    assert merge["bytes_received"] == merge["bytes_published"] != last[merge["fragment_index"]]["bytes_published"]
    assert world.syncer.status()["sync_every"] == 6
    stop(world)


def test_resume_changes_the_length(tmp_path):
    world = start(tmp_path)
    stop(world)
    step = world.syncer.status()["outer_step"]
    with pytest.raises(ConfigError, match="--total-steps 1 is too low"):
        Syncer(SyncerConfig(**world.settings, total_steps=1), world.hub, world.directory)
    world.resume({"total_steps": step + 20})
    world.start_learner(0, steps=step + 20)
    world.join()
    assert (world.syncer.status()["state"], world.syncer.status()["outer_step"]) == ("finished", step + 20)


def test_rollback_keeps_the_current_length(tmp_path):
    world = start(tmp_path, keep_checkpoints=10)
    stop(world)
    world.resume({"total_steps": 200_000})
    world.start_learner(0, steps=200_000)
    world.await_merges()
    stop(world)
    world.resume({"total_steps": None}, go_back_to=0)
    world.stop_syncer()
    assert (world.syncer.status()["outer_step"], world.syncer.status()["total_steps"]) == (0, 200_000)


def test_repeated_command_does_not_repeat_the_rollback(tmp_path):
    world = start(tmp_path)
    for expected in (0, None):
        stop(world)
        _, reached = max(line["version"] for line in world.tape("round"))  # rounds can close out of order
        world.resume(go_back_to=0)
        assert world.tape("recovered")[-1]["outer_step"] == (reached if expected is None else expected)
        world.start_learner(0, steps=100_000)
        world.await_merges()
    assert world.syncer.status()["syncer_restarts"] == 0, "a planned resume is not a restart"
    world.await_warning("already rolled back to step 0")
    stop(world)
    reset("last-rollback", world.directory.path)
    world.resume(go_back_to=0)
    assert world.tape("recovered")[-1]["outer_step"] == 0
    world.stop_syncer()


@pytest.mark.parametrize("syncer_shards", [1, 2])
def test_a_checkpoint_of_the_rollback_window_is_kept(tmp_path, syncer_shards):
    world = start(tmp_path, syncer_shards=syncer_shards, checkpoint_every_seconds=0.05, keep_checkpoints=1)

    def kept():
        return list(checkpoints_by_step(world.directory.hourly))

    def pass_an_hour():
        before = kept()
        for path in world.directory.hourly.glob("step-*/checkpoint.json"):
            os.utime(path, (0, path.stat().st_mtime - 3600))
        wait_until(lambda: kept()[-1] > before[-1] and len(kept()) == 2, "the next hourly checkpoint")
        world.await_merges()
        wait_until(lambda: min(checkpoints_by_step(world.directory.checkpoints)) > kept()[-1], "later checkpoints")

    wait_until(lambda: min(checkpoints_by_step(world.directory.checkpoints), default=0) > 0, "later checkpoints")
    assert kept() == [0]
    pass_an_hour()
    step = kept()[-1]
    pass_an_hour()
    assert kept()[0] == step
    stop(world)
    world.resume(go_back_to=step)
    assert step <= world.tape("recovered")[0]["outer_step"] < max(line["version"][1] for line in world.tape("round"))
    assert kept() == [step]
    world.start_learner(0, steps=100_000)
    world.await_merges()
    stop(world)


@pytest.mark.filterwarnings("ignore:.*Falling back to the previous checkpoint")
def test_copy_with_only_a_kept_checkpoint_resumes(tmp_path):
    """A slow copy of a running syncer's directory has only parts of the regular checkpoints."""
    world = start(tmp_path, save_every=6, keep_checkpoints=1, rollback_window_seconds=0)
    wait_until(lambda: checkpoints_by_step(world.directory.joint), "a kept checkpoint")
    stop(world)
    (step,) = checkpoints_by_step(world.directory.joint)
    shutil.rmtree(world.directory.checkpoints)
    shutil.rmtree(world.directory.journal)
    (world.directory.checkpoints / "step-00099999").mkdir(parents=True)
    world.resume()
    assert world.tape("recovered")[0]["outer_step"] >= step
    world.stop_syncer()
    assert list(checkpoints_by_step(world.directory.checkpoints)) == [world.tape("recovered")[0]["outer_step"]]
