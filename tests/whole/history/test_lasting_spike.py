"""Tests that the checkpoint from before a lasting spike outlives newer ones, a restart and the syncer's disk."""

import os

import pytest
from support.children import wait_until
from test_controls import start, stop

from hf_diloco.launcher.outcome import RunResult, caveats, cleanup_advice
from hf_diloco.protocol.syncer.faults.loss_spikes import Spike, SpikeDetector
from hf_diloco.storage.checkpoint import checkpoints_by_step

pytestmark = pytest.mark.fast


def pass_an_hour(world):
    """Wait for the next checkpoint of the rollback window, and for a regular one after it. Return its step."""
    directory = world.directory
    before = max(checkpoints_by_step(directory.hourly))
    for index in directory.hourly.glob("step-*/checkpoint.json"):
        os.utime(index, (0, 0))
    wait_until(lambda: max(checkpoints_by_step(directory.hourly)) > before, "the next hourly checkpoint")
    step = max(checkpoints_by_step(directory.hourly))
    wait_until(lambda: min(checkpoints_by_step(directory.checkpoints), default=0) > step, "later checkpoints")
    return step


@pytest.mark.parametrize("is_mirrored", [True, False], ids=["mirrored", "sharded"])
def test_run_can_be_rolled_back_hours_after_a_spike(tmp_path, monkeypatch, is_mirrored):
    spikes = []
    monkeypatch.setattr(SpikeDetector, "add", lambda *_: spikes.pop() if spikes else None)
    settings = {"mirror": str(tmp_path / "mirror")} if is_mirrored else {"syncer_shards": 2}
    world = start(tmp_path, checkpoint_every_seconds=0.05, keep_checkpoints=1, **settings)
    step = pass_an_hour(world)
    last_usual_step = step + world.settings["sync_every"]
    spikes.append(Spike(2.0, 4.0, last_usual_step))
    world.await_warning(f"--rollback-to {step}.")
    if is_mirrored:
        wait_until(lambda: (world.directory.load_status().mirror_step or 0) > step, "an upload ahead of its time")
    pass_an_hour(world)
    pass_an_hour(world)
    wait_until(lambda: world.tape("round")[-1]["version"][1] > last_usual_step, "a merge after the spike")
    stop(world)
    assert step not in checkpoints_by_step(world.directory.hourly)
    seconds = world.directory.load_status().run_seconds

    if is_mirrored:
        world.lose_disks()
    world.resume()
    world.stop_syncer()
    world.kill_shards()
    status = world.directory.load_status()
    result = RunResult(finished=True, failed_learners={}, model_dir=world.directory.model, resumable=False)
    summary = " ".join(caveats(result, status, []))
    assert f"To undo the spike, run `hf-diloco syncer --rollback-to {step} --listen" in summary
    assert ("restored from its mirror" in summary) is is_mirrored
    assert status.run_seconds >= seconds
    assert not cleanup_advice(result, status, world.directory)

    world.resume(go_back_to=step)
    world.start_learner(0, steps=100_000)
    world.await_merges()
    stop(world)
    assert world.directory.load_status().lasting_spike is None
    assert not checkpoints_by_step(world.directory.before_spike)
