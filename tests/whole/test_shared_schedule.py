"""Tests for the length, learning rate and weight decay that the syncer gives its learners."""

import copy
import threading
from functools import partial

import pytest
import torch
from in_process_world import RestartWorld, World, make_model, parameters, train
from ranked import RankedLearner
from support.children import wait_until
from tools.simulate import test_replay

from hf_diloco.protocol.messages import SetSchedule
from hf_diloco.protocol.schedule import Schedule
from hf_diloco.storage.tape import read_events, read_tape
from hf_diloco.tools.report.timeline import Timeline

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("min_quorum", [1, 2])
def test_learner_whose_loop_ends_early_does_not_stop_the_others(tmp_path, min_quorum):
    world = World(tmp_path, expected_learners=2, min_quorum=min_quorum, sync_every=4, finish_wait_seconds=0.0)
    ended = threading.Event()
    wait_for_warning = partial(wait_until, lambda: world.tape("warning"), "the warning")
    world.start(train, world, 0, steps=40, at={5: wait_for_warning})
    world.start(train, world, 1, steps=40, at={3: ended.set}, until=ended)
    world.join()
    assert "The training loop of learner 1 ended at" in world.tape("warning")[0]["text"]
    assert world.syncer.status()["outer_step"] == 40
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))


def test_all_ranks_scale_their_rate_and_stop_at_the_token_budget(tmp_path):
    world = World(tmp_path, total_tokens=8 * 30, lr_scale=0.5)
    ranked = RankedLearner(world, 0, steps=10_000).start()
    world.join()
    ranked.check_ranks_agree()
    status = world.syncer.status()
    assert status["progress"] == 1
    assert status["learners"][0]["learning_rate"] == 0.025
    assert Timeline().read(read_events(world.directory.tape)).merges[-1].learning_rates == (0.025, 0.025)
    assert ranked.optimizers[1].param_groups[0]["lr"] == 0.05, "checkpoints keep the script's rate"


def announce(leader, **position):
    state = leader._exchange.state
    message = SetSchedule(schedule=Schedule(**position), at_step=state.counters.steps)
    with leader._exchange._changed:
        state.handle(message, 0.0)


def test_all_ranks_catch_up_with_the_run(tmp_path):
    world, reached = World(tmp_path), []

    def pause(rank, ranked):
        learner = ranked.learners[rank]
        if rank == 0:
            announce(learner, min_global_step=20, progress=0.5)
        reached.append((learner.catch_up(), learner.global_step, learner.schedule.progress, learner.catch_up()))

    ranked = RankedLearner(world, 0, at={(rank, 2): partial(pause, rank) for rank in (0, 1)}).start()
    world.join()
    ranked.check_ranks_agree()
    assert reached == [(True, 20, 0.5, False)] * 2


def test_replay_repeats_the_catching_up_after_a_pause(tmp_path):
    world = World(tmp_path, num_fragments=2, sync_every=4)
    learner = world.learner(0, steps=test_replay.STEPS)
    world.learner = lambda *_, **__: learner

    def pause():
        announce(learner, min_global_step=test_replay.STEPS)
        learner.catch_up()

    train(world, 0, at={5: pause})
    world.join()
    assert world.accounts()[0]["steps"] == 5
    _, threads = test_replay.replay(read_tape(world.directory.tape))
    assert torch.equal(parameters(threads.models[0]), parameters(world.models[0]))


def test_replay_repeats_a_clock_that_is_set_back(tmp_path):
    world = World(tmp_path, num_fragments=1, sync_every=1000)
    learner = world.learner(0, steps=test_replay.STEPS)
    world.learner = lambda *_, **__: learner
    train(world, 0, at={5: partial(announce, learner, steps_set_back=3)})
    world.join()
    assert world.accounts()[0]["steps"] == test_replay.STEPS + 3
    _, threads = test_replay.replay(read_tape(world.directory.tape))
    assert torch.equal(parameters(threads.models[0]), parameters(world.models[0]))


def train_adamw(world, learner_id, *, model, **options):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.5)
    train(world, learner_id, model=model, optimizer=optimizer, optimizer_class=lambda *_, lr: optimizer, **options)


def test_replay_repeats_the_changes_of_rate_and_decay(tmp_path, monkeypatch):
    world, model = RestartWorld(tmp_path, num_fragments=2, sync_every=4), make_model()
    has_stepped, may_continue = threading.Event(), threading.Event()

    def start(learner_id, at):
        world.start(train_adamw, world, learner_id, steps=test_replay.STEPS, model=copy.deepcopy(model), at=at)

    def add_learner():
        start(1, {2: lambda: (has_stepped.set(), wait_until(may_continue.is_set, "the restart"))})
        wait_until(has_stepped.is_set, "the second learner")

    def halve_rate():
        world.kill_syncer()
        world.settings["lr_scale"] = 0.5
        world.restart_syncer()
        wait_until(lambda: len(world.tape("join")) == 4, "both learners")
        may_continue.set()

    start(0, {5: add_learner, 15: halve_rate})
    world.join()
    assert {line["learner_id"] for line in world.tape("schedule") if line["schedule"][0] == 0.5} == {0, 1}
    monkeypatch.setattr(test_replay, "train", train_adamw)
    _, threads = test_replay.replay(read_tape(world.directory.tape))
    assert torch.equal(parameters(threads.models[0]), parameters(world.models[0]))
