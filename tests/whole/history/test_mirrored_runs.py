"""Tests for runs that lose the syncer's disk and continue from their mirror."""

import threading

import pytest
import torch
from in_process_world import parameters, train
from safetensors.torch import load_file
from stored_world import StoredWorld
from support.children import wait_until
from support.stored_runs import contents

from hf_diloco import SyncerConfig
from hf_diloco.links.port.learner_ids import LearnerIds
from hf_diloco.storage.mirror.background import Mirror
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.history.restore import restore_if_empty
from hf_diloco.syncer.service import Syncer

pytestmark = pytest.mark.long


def start(tmp_path, **settings):
    mirror = {"mirror": str(tmp_path / "mirror"), "mirror_every_seconds": 0.2, "syncer_shards": 1}
    world = StoredWorld(tmp_path, expected_learners=2, num_fragments=4, sync_every=4, **mirror | settings)
    enough = threading.Event()
    for learner_id in (0, 1):
        world.start(train, world, learner_id, steps=100_000, until=enough, pace_seconds=0.01)
    return world, enough


@pytest.mark.parametrize(("before", "after"), [(1, 1), (2, 3)])
def test_running_learners_finish_the_restored_run(tmp_path, before, after):
    world, enough = start(tmp_path, syncer_shards=before)
    world.directory.read_or_make_token()
    wait_until(lambda: (world.syncer.status()["mirror_step"] or 0) >= 8, "a copy with merges")
    world.syncer.mirror._every_seconds = 1e9
    wait_until(lambda: world.syncer.mirror._due_at > 1e8, "the last upload")
    world.await_merges(times=2)
    reached, secret = world.syncer.status()["outer_step"], world.directory.token.read_bytes()[:32]

    step = world.lose_disks()
    assert 8 <= step < reached
    assert LearnerIds(world.directory.path).assign("a new machine", ()) == 1000
    world.resume({"syncer_shards": after})
    world.await_merges(times=2)
    enough.set()
    world.join()

    status = world.syncer.status()
    assert (status["state"], status["syncer_restarts"], status["mirror_error"]) == ("finished", 1, None)
    assert status["mirror_step"] == max(line["version"][1] for line in world.tape("round"))
    assert [row["restarts"] for row in status["learners"]] == [0, 0]
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))
    mirrored = load_file(tmp_path / "mirror" / "model" / "model.safetensors")
    assert all(torch.equal(mirrored[name], value) for name, value in world.models[0].named_parameters())
    assert not [data for data in contents(tmp_path / "mirror").values() if secret in data or b"PRIVATE KEY" in data]

    copy = RunDirectory(tmp_path / "copy")
    restore_if_empty(copy, world.settings["mirror"])
    assert Syncer(SyncerConfig(**world.settings), world.hub, copy).has_ended
    assert contents(copy.model) == contents(world.directory.model)

    (tmp_path / "mirror" / "model" / "model.safetensors").unlink()
    restore_if_empty(copy := RunDirectory(tmp_path / "without a model"), world.settings["mirror"])
    torch.testing.assert_close(load_file(copy.model / "model.safetensors"), mirrored, rtol=0, atol=0)


def test_outage_of_the_store_does_not_stop_training(tmp_path):
    (tmp_path / "mirror").write_text("not a directory")
    world, enough = start(tmp_path)
    world.await_warning("The upload to the mirror failed")
    world.await_merges(times=2)
    assert world.syncer.status()["mirror_step"] is None
    wait_until(lambda: "cannot be used" in (world.syncer.status()["mirror_error"] or ""), "the error in the status")
    (tmp_path / "mirror").unlink()
    wait_until(lambda: world.syncer.status()["mirror_step"], "an upload")
    assert world.syncer.status()["mirror_age_seconds"] >= 0
    enough.set()
    world.join()
    assert sum("mirror" in line["text"] for line in world.tape("warning")) == 1


def test_first_stop_does_not_abandon_the_upload_of_the_final_model(tmp_path, monkeypatch):
    world, enough = start(tmp_path)
    has_checked = threading.Event()

    def finish(mirror, *, is_finished, gives_up, finish=Mirror.finish):
        world.syncer.stop()
        assert not gives_up()
        warning = finish(mirror, is_finished=is_finished, gives_up=gives_up)
        world.syncer.stop()
        assert gives_up()
        has_checked.set()
        return warning

    monkeypatch.setattr(Mirror, "finish", finish)
    world.await_merges()
    enough.set()
    world.join()
    assert has_checked.is_set()
    assert (tmp_path / "mirror" / "model" / "model.safetensors").exists()


def test_old_host_stops_mirroring_after_a_restore(tmp_path):
    world, enough = start(tmp_path)
    wait_until(lambda: world.syncer.status()["mirror_step"], "an upload")
    world.stop_syncer()
    restore_if_empty(RunDirectory(tmp_path / "new host"), world.settings["mirror"])
    before = contents(tmp_path / "mirror")
    world.resume()
    world.await_warning("Another syncer has taken over the mirror")
    enough.set()
    world.join()
    assert "The mirror lacks the last checkpoint" in world.tape("warning")[-1]["text"]
    assert contents(tmp_path / "mirror") == before


@pytest.mark.filterwarnings("ignore:.*is training a run that is neither")
def test_running_learners_outlast_a_syncer_whose_mirror_is_not_mounted(tmp_path):
    world, enough = start(tmp_path)
    wait_until(lambda: world.syncer.status()["mirror_step"], "an upload")
    mirror = world.settings["mirror"]
    world.settings["mirror"] = str(tmp_path / "empty mount point")
    assert world.lose_disks() is None
    world.restart_syncer()
    for learner_id in (0, 1):
        world.await_warning(f"Learner {learner_id} is training a run that is neither")
    world.settings["mirror"] = mirror
    assert world.lose_disks() > 0
    world.resume()
    world.await_merges(times=2)
    enough.set()
    world.join()
    assert [row["restarts"] for row in world.syncer.status()["learners"]] == [0, 0]
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))
