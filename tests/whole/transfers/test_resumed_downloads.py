"""Tests that a learner on a slow link does not download the whole model again when its run continues."""

import copy
import threading

import pytest
import torch
from in_process_world import World, make_model, parameters, train
from stored_world import StoredWorld
from support.children import DEADLINE_SECONDS, wait_until
from tools.simulate import test_replay

from hf_diloco.protocol.syncer.transfers.link_policy import LinkSteps
from hf_diloco.protocol.syncer.transfers.traffic import Traffic
from hf_diloco.storage.stop_request import StopRequest
from hf_diloco.storage.tape import read_tape
from hf_diloco.syncer.service import Syncer

pytestmark = pytest.mark.fast

STEPS = 100_000


class StoppableWorld(StoredWorld):
    """Its learners react to `hf-diloco stop` as the integrations do."""

    def learner(self, *args, **options):
        learner = super().learner(*args, **options)
        take_step = learner.step

        def step(**counts):
            is_training = take_step(**counts)
            if learner.is_suspended:
                learner.drain("stopped", DEADLINE_SECONDS)
                learner.leave("stopped", permanently=False, preempted=True)
                raise SystemExit
            return is_training

        learner.step = step
        return learner


def test_stopped_learner_continues_from_its_checkpoint_and_the_tape_replays(tmp_path, monkeypatch):
    monkeypatch.setattr(test_replay, "STEPS", STEPS)
    monkeypatch.setattr("hf_diloco.syncer.suspension._READ_EVERY_SECONDS", 0.0)
    links = [LinkSteps(), LinkSteps(8, 200)]
    monkeypatch.setattr(Traffic, "_link_steps", lambda _, member: links[member.learner_id])
    world = StoppableWorld(tmp_path, syncer_shards=2, expected_learners=2, num_fragments=2, sync_every=4)
    enough = threading.Event()

    def start(learner_id, model):
        world.start(train, world, learner_id, model=copy.deepcopy(model), steps=STEPS, until=enough, pace_seconds=0.02)

    def roundings(incarnation):
        lines = [line for line in world.tape("applied") if line["version"][0] == incarnation]
        return [line["rounding"] for line in lines if line["rounding"]]

    for learner_id, model in enumerate([make_model()] * 2):
        start(learner_id, model)
    wait_until(lambda: len(roundings(1)) >= 4, "lagging")
    StopRequest(world.directory.path).write(DEADLINE_SECONDS)
    wait_until(lambda: len(world.died) == 2 and not world.syncer_thread.is_alive(), "the stop")
    world.kill_shards()
    # An extended or restored run lacks the initial parameters.
    references = list(tmp_path.glob("*/held-fragments/*/-1"))
    assert len(references) == 2
    for path in references:
        path.unlink()

    world.resume()
    start(0, world.models[0])
    world.await_merges()
    start(1, world.models[1])
    wait_until(lambda: len(roundings(2)) >= 4, "lagging after the resume")
    assert all(is_difference for _, is_difference in roundings(2))
    wait_until(lambda: not list(tmp_path.glob("*/held-fragments/*/stop-*")), "the deletion of the stored values")
    enough.set()
    world.join()

    *_, merged, rounded = (line for line in world.tape("round") if line["fragment_index"] == 0)
    assert rounded["participants"] == []
    assert rounded["digest"] != merged["digest"]
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))
    found = test_replay.replay(read_tape(world.directory.tape))[0].state.tensors()
    assert all(torch.equal(found[name], value) for name, value in world.syncer.model()[0].items())


def test_mirror_gets_the_model_before_the_last_download_ends(tmp_path, monkeypatch):
    downloaded, is_over = threading.Event(), Syncer._is_over
    monkeypatch.setattr(Syncer, "_is_over", lambda syncer: downloaded.is_set() and is_over(syncer))
    world = World(tmp_path, mirror=str(tmp_path / "mirror"))
    world.start(train, world, 0, steps=2)
    wait_until((tmp_path / "mirror" / "model" / "model.safetensors").exists, "the model in the mirror")
    downloaded.set()
    world.join()
    assert world.syncer.status()["mirror_error"] is None
