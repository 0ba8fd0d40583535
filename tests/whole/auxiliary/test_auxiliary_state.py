"""Tests that a run has the current buffers and frozen parameters at every moment, and that `export` has its merges."""

import contextlib
import copy
import threading
from functools import partial

import pytest
import torch
from in_process_world import RestartWorld, World, train
from ranked import RankedLearner
from safetensors.torch import load_file
from sharded_world import ShardedWorld
from support.children import DEADLINE_SECONDS, wait_until
from tools.simulate import test_replay
from torch import nn

from hf_diloco.algorithm.codec import digest
from hf_diloco.cli.commands.export import export
from hf_diloco.core import auxiliary
from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.tape import read_tape
from hf_diloco.syncer.history.branching import create_branch
from hf_diloco.syncer.service import Syncer

pytestmark = pytest.mark.fast

SETTINGS = {"num_fragments": 2, "sync_every": 4, "checkpoint_every_seconds": 3600}
ENDLESS = 100_000


class Drifting(nn.Module):
    """A model that counts its steps in a buffer, and in a frozen parameter that affects the gradients."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.linspace(-1, 1, 8).view(4, 2))
        self.shift = nn.Parameter(torch.zeros(2))
        self.bias = nn.Parameter(torch.zeros(4), requires_grad=False)
        self.register_buffer("seen", torch.tensor(0))

    def forward(self, inputs):
        self.seen = self.seen + 1
        self.bias.data += 1
        return inputs @ self.weight + self.shift + 0.1 * self.bias[:2].sin()


def counts(values):
    return int(values["seen"]), values["bias"].unique().item()


def run_state(world):
    return world.syncer._run.initial_model.auxiliary


def step_until(learner, condition, what):
    """Take steps that leave the model as it is."""
    wait_until(lambda: learner.step(tokens=1) and condition(), what)


def train_twelve(world):
    """Return learner 0 and its model once the run has the values after 12 forward passes."""
    model = Drifting()
    learner = world.learner(0, model=model, steps=ENDLESS)
    learner.join()
    for _ in range(12):
        model(torch.ones(1, 4))
        learner.step(tokens=1)
    step_until(learner, lambda: run_state(world).tensors["seen"] == 12, "the values of step 12")
    return learner, model


def train_and_die(world):
    learner, _ = train_twelve(world)
    learner.close()
    wait_until(lambda: world.tape("leave"), "the end of the connection")


def starts_from(world, learner_id, own=0, resumed_at=0):
    """Return the counts of a learner that has loaded the count ``own``, after it has joined."""
    model = Drifting()
    model.seen.fill_(own)
    model.bias.fill_(own)
    learner = world.learner(learner_id, model=model, steps=ENDLESS, resumed_at=resumed_at)
    assert learner.join()
    learner.close()
    return counts(model.state_dict())


def exported(path, out, **options):
    export(path, out, force=True, **options)
    return load_file(out / "model.safetensors")


def test_state_of_killed_learner_reaches_export_replacement_checkpoint_and_branch(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("hf_diloco.storage.saved_run._LINK_FROM_BYTES", 0)
    monkeypatch.setattr("hf_diloco.storage.saver.max_journal_bytes", lambda *_, **__: 1 << 30)
    world = RestartWorld(tmp_path, **SETTINGS)
    train_and_die(world)
    world.kill_syncer()
    assert counts(exported(world.directory.path, tmp_path / "out")) == (12, 12)
    assert counts(exported(world.directory.path, tmp_path / "out", checkpoint=0)) == (0, 0)

    world.restart_syncer()
    assert starts_from(world, 1) == (12, 12)
    assert "frozen parameters" not in caplog.text
    world.syncer.stop()
    world.join()
    saved = latest_run(world.directory)
    assert counts(saved.checkpoint.load("constants")) == (0, 0), "a large frozen base is not written again"
    create_branch(world.directory, tmp_path / "branch", saved.facts.outer_step)
    assert counts(latest_run(RunDirectory(tmp_path / "branch")).auxiliary_tensors) == (12, 12)


def test_resumed_learner_takes_the_state_of_the_run_with_its_parameters(tmp_path):
    world = World(tmp_path, **SETTINGS)
    train_and_die(world)
    step = run_state(world).changed_at["seen"]
    assert starts_from(world, 1, own=7, resumed_at=step - 1) == (12, 12)
    assert starts_from(world, 2, own=7, resumed_at=step + 1) == (12, 12)
    world.syncer.stop()
    world.join()


@pytest.mark.parametrize("is_last_step", [False, True])
def test_reset_restores_the_state_and_keeps_the_rejected_one_out_of_the_model(tmp_path, is_last_step):
    world = World(tmp_path, **SETTINGS)
    learner, model = train_twelve(world)
    for parameter in model.parameters():
        parameter.data.fill_(torch.nan)
    model.seen.fill_(1000)
    learner.step(tokens=1)
    if not is_last_step:
        step_until(learner, lambda: world.tape("reset"), "the reset")
        assert counts(model.state_dict()) == (12, 12)
    assert learner.finish()
    world.join()
    assert counts(world.syncer.model()[1]) == counts(model.state_dict()) == (12, 12)


def test_learner_that_resumes_from_an_undone_checkpoint_takes_the_state_of_the_rollback(tmp_path):
    world = World(tmp_path, **SETTINGS, keep_checkpoints=1000)
    learner, model = train_twelve(world)
    learner.close()
    world.syncer.stop()
    world.join()

    world = World(tmp_path, **SETTINGS, syncer_class=partial(Syncer, go_back_to=0))
    resumed = world.learner(0, model=model, steps=ENDLESS, resumed_at=12, resumed_from=learner.run_key)
    assert resumed.join()
    resumed.close()
    world.syncer.stop()
    world.join()
    assert counts(model.state_dict()) == (0, 0)


@pytest.mark.parametrize("max_bytes", [23, 24])
def test_oversized_state_warns_once_and_is_sent_at_the_end(tmp_path, monkeypatch, caplog, max_bytes):
    monkeypatch.setattr(auxiliary, "MAX_FOLLOWED_BYTES", max_bytes)
    is_oversized = max_bytes < 24
    world = World(tmp_path, **SETTINGS)
    train_and_die(world)
    assert caplog.text.count("(the first: 'bias') exceed") == is_oversized
    assert starts_from(world, 1) == (12, 0 if is_oversized else 12)
    assert starts_from(world, 2, own=13, resumed_at=13) == (12, 13 if is_oversized else 12)

    model = Drifting()
    learner = world.learner(3, model=model, steps=ENDLESS)
    learner.join()
    learner.step(tokens=1)
    model.seen += 1
    model.bias.fill_(50)
    learner.leave("enough", drain_seconds=DEADLINE_SECONDS)
    wait_until(lambda: any(line["learner_id"] == 3 for line in world.tape("leave")), "the goodbye")
    world.syncer.stop()
    world.join()
    _, bias = counts(world.syncer.model()[1])
    assert bias == 50 if is_oversized else 12 < bias < 50


def test_two_ranks_start_from_the_state_and_send_it(tmp_path):
    world, enough = World(tmp_path, **SETTINGS), threading.Event()
    train_and_die(world)
    ranked = RankedLearner(world, 0, steps=ENDLESS, make=Drifting, until=enough).start()
    wait_until(lambda: run_state(world).tensors["seen"] >= 20, "the state of both ranks")
    enough.set()
    world.join()
    assert ranked.ended == ["finished"] * 2
    num_steps = 12 + len(ranked.seen[0])
    for values in (world.syncer.model()[1], *(model.state_dict() for model in ranked.models)):
        assert counts(values) == (num_steps, num_steps)


def test_sharded_run_with_a_late_learner_replays(tmp_path, monkeypatch):
    monkeypatch.setattr(test_replay, "STEPS", ENDLESS)
    world, enough = ShardedWorld(tmp_path, syncer_shards=2, **SETTINGS), threading.Event()
    world.start_learner(0, model=Drifting(), steps=ENDLESS, until=enough, pace_seconds=0.01)
    wait_until(lambda: world.tape("state"), "an average")
    world.start_learner(1, model=Drifting(), steps=ENDLESS, until=enough, pace_seconds=0.01)

    def is_merged():
        return any(one["learner_id"] == 1 for line in world.tape("round") for one in line["participants"])

    wait_until(is_merged, "an update of the late learner")
    enough.set()
    world.join()
    assert [line["learner_id"] for line in world.tape("state_sent")] == [1]
    again, _ = test_replay.replay(read_tape(world.directory.tape), Drifting())
    torch.testing.assert_close(again.state.tensors(), world.syncer.model()[0], rtol=0, atol=0)


def train_with_adam(world, learner_id, *, model, **options):
    adam = torch.optim.Adam(model.parameters(), lr=0.01)
    train(world, learner_id, model=model, optimizer=adam, optimizer_class=lambda *_, **__: adam, **options)


def test_optimizer_summary_reaches_a_replay_and_a_branch_but_not_the_model(tmp_path, monkeypatch):
    monkeypatch.setattr("hf_diloco.protocol.learner.auxiliary_budget._SUMMARY_SHARE_OF_TRAFFIC", 1)
    monkeypatch.setattr(test_replay, "STEPS", ENDLESS)
    monkeypatch.setattr(test_replay, "train", train_with_adam)
    world, enough = World(tmp_path, **SETTINGS), threading.Event()
    start = partial(world.start, train_with_adam, world, steps=ENDLESS, until=enough, pace_seconds=0.01)
    start(0, model=Drifting())
    wait_until(lambda: world.tape("state") and auxiliary.OPTIMIZER_SUMMARY in run_state(world).changed, "a summary")
    start(1, model=Drifting(), at={8: enough.set})
    world.join()
    again, _ = test_replay.replay(read_tape(world.directory.tape), Drifting())
    torch.testing.assert_close(again.state.tensors(), world.syncer.model()[0], rtol=0, atol=0)

    create_branch(world.directory, tmp_path / "branch", latest_run(world.directory).facts.outer_step)
    assert auxiliary.OPTIMIZER_SUMMARY in latest_run(RunDirectory(tmp_path / "branch")).checkpoint.load("changed")
    assert load_file(world.directory.model / "model.safetensors").keys() == Drifting().state_dict().keys()
    assert exported(world.directory.path, tmp_path / "out").keys() == Drifting().state_dict().keys()


def test_one_learner_keeps_the_state_of_plain_training(tmp_path):
    world, model = World(tmp_path, **SETTINGS), nn.Sequential(nn.BatchNorm1d(4, affine=False), Drifting())
    plain = copy.deepcopy(model)

    def repeat_forward(_, inputs):
        plain(*inputs)

    model.register_forward_pre_hook(repeat_forward)
    train(world, 0, model=model, steps=14)
    world.join()
    tensors = world.syncer.model()[1]
    assert len(tensors) == 5
    for name, value in tensors.items():
        assert torch.equal(value, plain.state_dict()[name]), name
        assert torch.equal(value, model.state_dict()[name]), name


@pytest.mark.parametrize("syncer_shards", [1, 2])
def test_export_after_a_crash_has_all_readable_merges(tmp_path, monkeypatch, capsys, syncer_shards):
    monkeypatch.setattr("hf_diloco.storage.saver.max_journal_bytes", lambda *_, **__: 1 << 30)
    world = ShardedWorld(tmp_path, syncer_shards=syncer_shards, **SETTINGS)
    world.start_learner(0, model=Drifting(), steps=ENDLESS)
    world.await_merges(times=3)
    world.kill_syncer()
    world.kill_learners(0)
    world.kill_shards()
    run, merges = world.directory.path, world.tape("round")
    layout = latest_run(world.directory).run_spec.layout

    def check_export(num_merges):
        before = {path: path.stat().st_mtime_ns for path in run.rglob("*")}
        lack = f"lacks the last {len(merges) - num_merges} merges"
        with pytest.raises(DiLoCoError, match=lack) if num_merges < len(merges) else contextlib.nullcontext():
            export(run, tmp_path / "out", force=True)
        values = load_file(tmp_path / "out" / "model.safetensors")
        assert {path: path.stat().st_mtime_ns for path in run.rglob("*")} == before
        assert not list(tmp_path.glob(".out*"))
        expected = dict(enumerate(world.tape("values")[0]["digests"]))
        expected |= {merge["fragment_index"]: merge["digest"] for merge in merges[:num_merges]}
        for fragment in layout.fragments:
            parts = [values[piece.name][piece.first_row : piece.last_row].flatten() for piece in fragment.slices]
            assert digest(torch.cat(parts)) == expected[fragment.index]
        out = capsys.readouterr().out
        assert f"at step {max((merge['version'][1] for merge in merges[:num_merges]), default=0)} " in out

    indices = [merge["fragment_index"] for merge in merges]
    if syncer_shards > 1:
        check_export(indices.index(1))
        (run / "shards").mkdir(exist_ok=True)
        (tmp_path / "shard-1").rename(run / "shards" / "1")
    check_export(len(merges))

    damaged = indices.index(0, indices.index(0) + 1)
    name, first_byte = merges[damaged]["journal"]
    with (world.directory.journal / name).open("r+b") as file:
        file.seek(first_byte)
        file.write(b"\x55" * merges[damaged]["bytes_published"])
    check_export(damaged)


@pytest.mark.parametrize(("resumed_at", "expected"), [(0, 1), (13, 2)])
def test_oversized_state_comes_from_the_learner_with_the_longest_history(tmp_path, monkeypatch, resumed_at, expected):
    monkeypatch.setattr(auxiliary, "MAX_FOLLOWED_BYTES", 15)
    world = World(tmp_path, **SETTINGS | {"sync_every": 1000})

    def join(learner_id, **options):
        learner = world.learner(learner_id, model=Drifting(), steps=ENDLESS, **options)
        assert learner.join()
        return learner

    def deliver(learner, num_tokens, value):
        world.models[learner.learner_id].bias.fill_(value)
        learner.step(tokens=num_tokens)
        learner.leave("enough", drain_seconds=DEADLINE_SECONDS, permanently=False)
        learner.close()

    join(0).leave("later", permanently=False)
    crashed = join(1)
    crashed.step(tokens=1000)
    crashed.leave("lost", drain_seconds=DEADLINE_SECONDS, permanently=False)
    deliver(join(0), 100, 1)
    deliver(join(1, resumed_at=resumed_at), 10, 2)
    wait_until(lambda: len(world.tape("leave")) == 4, "the goodbyes")
    world.syncer.stop()
    world.join()
    assert counts(world.syncer.model()[1])[1] == expected
