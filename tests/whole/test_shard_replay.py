"""Tests that results are bitwise identical for any number of syncer shards."""

import copy
import threading
from functools import partial

import pytest
import torch
from in_process_world import make_model, parameters
from sharded_world import ShardedWorld
from support.children import wait_until
from tools.simulate import test_replay

from hf_diloco.protocol import shard_messages as sm
from hf_diloco.protocol.shards import fragments_of, owner_of
from hf_diloco.protocol.syncer.transfers.link_policy import LinkSteps
from hf_diloco.protocol.syncer.transfers.traffic import Traffic
from hf_diloco.storage import events
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.journal import Journal
from hf_diloco.storage.saved_run import run_at_step
from hf_diloco.storage.tape import read_events, read_tape
from hf_diloco.syncer.shards.owner import FragmentOwner

pytestmark = pytest.mark.long

SETTINGS = {"expected_learners": 2, "num_fragments": 8, "sync_every": 8, "outer_momentum": 0.5}


def start_learners(world, **options):
    model = make_model()  # created once, because threads share the random seed
    for learner_id in (0, 1):
        world.start_learner(learner_id, model=copy.deepcopy(model), pace_seconds=0.02, **options)


@pytest.mark.parametrize("on_arrival", ["carry", "overwrite"])
def test_four_shard_tape_replays_on_one_shard(tmp_path, monkeypatch, on_arrival):
    """The replay must also reproduce the loss of momentum when a shard restarts."""
    monkeypatch.setattr(test_replay, "STEPS", 100_000)
    world, enough = ShardedWorld(tmp_path, syncer_shards=4, on_arrival=on_arrival, **SETTINGS), threading.Event()
    start_learners(world, steps=test_replay.STEPS, until=enough)
    world.await_merges(times=2)
    world.kill_shards(2)
    world.start_shards()
    world.await_merges(times=2)
    enough.set()
    world.join()
    again, threads = test_replay.replay(read_tape(world.directory.tape))
    found = again.state.tensors()
    assert all(torch.equal(found[name], value) for name, value in world.syncer.model()[0].items())
    assert torch.equal(parameters(threads.models[0]), parameters(world.models[0]))


def test_single_shard_merges_replay_on_four_shards(tmp_path, monkeypatch):
    received, receive = {}, FragmentOwner.receive

    def record(self, learner_id, update, payload, *rest):
        received[update.update_id] = learner_id, update, payload.clone()
        return receive(self, learner_id, update, payload, *rest)

    monkeypatch.setattr(FragmentOwner, "receive", record)
    world = ShardedWorld(tmp_path, syncer_shards=1, keep_checkpoints=1000, **SETTINGS)
    start_learners(world, steps=40)
    world.join()

    initial, owners = run_at_step(world.directory, 0), []
    for shard_index in range(4):
        state = GlobalState(initial.run_spec.layout, initial.run_spec.config, owned=fragments_of(shard_index, 4, 8))
        for index in state.owned:
            state.load_fragment(index, initial.fragment(index))
        owners.append(FragmentOwner(state, Journal(tmp_path)))
    merges = [event for event in read_events(world.directory.tape) if isinstance(event, events.Round)]
    assert len(merges) >= 8
    for merge in merges:
        owner = owners[owner_of(merge.fragment_index, 4)]
        for one in merge.participants:
            ticket = owner.receive(*received[one.update_id]).ticket
            command = sm.AddUpdate(ticket, one.weight, False, merge.round, one.diverged_at)
            owner.handle(sm.unpack(sm.pack(command)))
        updates = {one.learner_id: one.update_id for one in merge.participants}
        owner.handle(sm.Merge(merge.round, merge.fragment_index, merge.version, updates, merge.shares, merge.formats))
        assert [report.digest for report in owner.poll()] == [merge.digest]


@pytest.mark.parametrize("syncer_shards", [1, 2])
def test_tape_with_changing_formats_and_a_lagging_learner_replays(tmp_path, monkeypatch, syncer_shards):
    monkeypatch.setattr(test_replay, "STEPS", 100_000)
    links = [LinkSteps(), LinkSteps()]
    monkeypatch.setattr(Traffic, "_link_steps", lambda _, member: links[member.learner_id])
    world = ShardedWorld(tmp_path, syncer_shards=syncer_shards, expected_learners=2, num_fragments=2, sync_every=4)
    enough = threading.Event()
    start_learners(world, steps=test_replay.STEPS, until=enough)

    def has_merged(formats):
        return sum(line["formats"] == formats for line in world.tape("round")) >= 2

    world.await_merges()
    for links[1], formats in [
        (LinkSteps(40, 8), ["int2", "bf16"]),
        (LinkSteps(1, 20), ["int8", "bf16"]),
        (LinkSteps(8, 200), ["int4", "bf16"]),
    ]:
        wait_until(partial(has_merged, formats), f"merges in {formats}")
    wait_until(lambda: sum(line["rounding"] == ["int2", True] for line in world.tape("applied")) >= 4, "lagging")
    enough.set()
    world.join()
    assert world.tape("round")[-1]["participants"] == []
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))
    found = test_replay.replay(read_tape(world.directory.tape))[0].state.tensors()
    assert all(torch.equal(found[name], value) for name, value in world.syncer.model()[0].items())
