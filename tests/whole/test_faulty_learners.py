"""Tests that a real syncer excludes faulty and evicted learners."""

import copy
import threading

import pytest
import torch
from in_process_world import RestartWorld, World, make_model, parameters, train, wait_for_merges
from sharded_world import ShardedWorld
from support.children import DEADLINE_SECONDS, wait_until
from tools.simulate import test_replay
from typer.testing import CliRunner

from hf_diloco.cli.app import make_app
from hf_diloco.errors import ConfigError, DiLoCoError, LearnerEvictedError
from hf_diloco.protocol.syncer.faults.detection import FaultDetector, Verdict
from hf_diloco.storage.tape import read_tape

ENDLESS = 100_000


def evict(*words):
    return CliRunner().invoke(make_app("evict"), ["evict", *map(str, words)])


@pytest.mark.parametrize(
    "syncer_shards", [pytest.param(1, marks=pytest.mark.fast), pytest.param(2, marks=pytest.mark.long)]
)
def test_learner_that_stays_faulty_is_excluded_and_named(tmp_path, syncer_shards):
    settings = {"expected_learners": 3, "min_quorum": 3, "num_fragments": 2, "sync_every": 4}
    world = ShardedWorld(tmp_path, syncer_shards=syncer_shards, **settings)
    done = threading.Event()

    def corrupt():
        with torch.no_grad():
            world.models[2][0].weight.add_(1e6)
            world.models[2][2].weight.add_(1e6)

    class Corrupting(torch.optim.SGD):
        def step(self):
            super().step()
            if len(world.tape("round")) >= 8:
                corrupt()

    for learner_id in (0, 1):
        world.start(train, world, learner_id, steps=ENDLESS, until=done)
    try:
        with pytest.raises(LearnerEvictedError, match=r"2 resets did not help.*hf-diloco evict /.*/run 2 --undo"):
            train(world, 2, steps=ENDLESS, optimizer_class=Corrupting)
        wait_for_merges(world, len(world.tape("round")) + 2)  # the quorum no longer counts it
    finally:
        done.set()
    world.join()
    row = world.accounts()[2]
    assert (row["state"], row["evicted"], row["resets"]) == ("left", True, 2)
    assert row["note"].startswith("evicted: its update")
    assert sum(line["learner_ids"] == [2] for line in world.tape("warning")) >= 2
    assert {line["learner_id"] for line in world.tape("reset")} == {2}
    assert float(parameters(world.models[0]).norm()) < 100


@pytest.mark.fast
def test_learner_that_leaves_just_after_a_reset_is_asked_again_for_its_rejected_steps(tmp_path):
    world = World(tmp_path, num_fragments=1, sync_every=200)
    learner = world.learner(0, steps=ENDLESS)
    learner.join()
    world.models[0][0].weight.data.fill_(torch.nan)
    for _ in range(200):
        learner.step(tokens=1)
    wait_until(lambda: learner.step(tokens=1) and world.models[0][0].weight.isfinite().all(), "the reset")
    world.models[0][0].weight.data.add_(0.01)
    learner.step(tokens=1)
    assert learner.drain("done", DEADLINE_SECONDS)
    learner.leave("done")
    world.syncer.stop()
    world.join()
    assert world.accounts()[0]["tokens_merged"] == 1


@pytest.mark.fast
@pytest.mark.parametrize(("num_rejections", "num_merged", "num_lost"), [(1, 3, 0), (2, 0, 3)])
def test_learner_that_leaves_is_reset_if_its_second_attempt_is_rejected(
    tmp_path, monkeypatch, num_rejections, num_merged, num_lost
):
    world = World(tmp_path, num_fragments=1, sync_every=200, merge="average")
    verdicts = iter([Verdict("reject", "it is an outlier")] * num_rejections)
    monkeypatch.setattr(FaultDetector, "classify", lambda *_, **__: next(verdicts, None))
    learner = world.learner(0, steps=ENDLESS)
    learner.join()
    world.models[0][0].weight.data.add_(0.01)
    for _ in range(3):
        learner.step(tokens=1)
    assert learner.drain("done", DEADLINE_SECONDS)
    learner.leave("done")
    world.syncer.stop()
    world.join()
    account = world.accounts()[0]
    assert (account["tokens_merged"], account["tokens_overwritten"]) == (num_merged, num_lost)


@pytest.mark.fast
def test_fault_detector_learns_that_a_script_has_frozen_a_layer(tmp_path, monkeypatch):
    world = World(tmp_path, num_fragments=1, sync_every=200)
    updates = []
    monkeypatch.setattr(FaultDetector, "classify", lambda _, who, update, *__, **___: updates.append(update))
    learner = world.learner(0, steps=ENDLESS)
    learner.join()
    learner.step(tokens=1)
    world.models[0][0].requires_grad_(False)
    learner.step(tokens=1)
    assert learner.drain("done", DEADLINE_SECONDS)
    learner.leave("done")
    world.syncer.stop()
    world.join()
    assert (updates[0].max_rate, updates[-1].min_rate ** 2) == pytest.approx((1, 18 / 58))


@pytest.mark.fast
def test_eviction_outlasts_a_restart_and_can_be_undone(tmp_path):
    world = RestartWorld(tmp_path, num_fragments=2, sync_every=4)
    path = world.directory.path

    def assert_evicted(**options):
        with pytest.raises(LearnerEvictedError, match="evicted: bad memory") as raised:
            train(world, 0, steps=ENDLESS, **options)
        assert raised.value.exit_code == 78
        for link in list(world.hub._ends):
            link.close()

    assert_evicted(at={10: lambda: evict(path, 0, "--reason", "bad\nmemory")})
    # The syncer sends the refusal before it has finished handling the eviction.
    wait_until(lambda: world.syncer.status()["state"] == "no learners", "the run to wait for a replacement")
    world.kill_syncer()
    world.restart_syncer()
    assert_evicted()
    assert evict(path, 0, "--undo").output == "Learner 0 may join again.\n"
    done = threading.Event()
    train(world, 0, steps=ENDLESS, at={10: done.set}, until=done)
    world.join()
    assert not world.accounts()[0]["evicted"]


@pytest.mark.fast
def test_evict_reports_mistakes(tmp_path):
    assert "has no run" in str(evict(tmp_path, 0).exception)
    (tmp_path / "tape.jsonl").write_text("\n")
    assert isinstance(evict(tmp_path, 7, "--undo").exception, ConfigError)
    assert "lists no learner with this id" in evict(tmp_path, 7).output


@pytest.mark.fast
def test_failure_to_receive_stops_the_learner(tmp_path):
    world = World(tmp_path, num_fragments=2, sync_every=4)
    learner = world.learner(0, steps=ENDLESS)
    learner.join()
    learner._exchange._link.receive = lambda seconds: 1 / 0
    wait_until(lambda: learner._exchange.state.fatal, "the failure")
    with pytest.raises(DiLoCoError, match="ZeroDivisionError"):
        learner.step(tokens=1)
    assert learner.has_failed
    learner.close()
    world.syncer.stop()
    world.join()


@pytest.mark.fast
def test_replay_reproduces_a_reset(tmp_path, monkeypatch):
    def train_badly(world, learner_id, **options):
        def corrupt():
            world.models[1][0].weight.data.fill_(float("nan"))

        train(world, learner_id, **{**options, "steps": ENDLESS}, at={5: corrupt} if learner_id else None)

    def is_merged_again():
        resets = world.tape("reset")
        updates = [one for line in world.tape("round") for one in line["participants"] if one["learner_id"] == 1]
        return resets and sum(one["at_step"] > resets[0]["at_step"] for one in updates) >= 3

    world = World(tmp_path, expected_learners=2, min_quorum=2, num_fragments=3, sync_every=6)
    model, enough = make_model(), threading.Event()  # created once, because threads share the random seed
    for learner_id in (0, 1):
        world.start(train_badly, world, learner_id, model=copy.deepcopy(model), until=enough)
    try:
        wait_until(is_merged_again, "merges after the reset")
    finally:
        enough.set()
    world.join()
    monkeypatch.setattr(test_replay, "train", train_badly)
    _, threads = test_replay.replay(read_tape(world.directory.tape))
    assert torch.equal(parameters(threads.models[1]), parameters(world.models[1]))
