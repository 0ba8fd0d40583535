"""Tests for the checkpoints and saved models of attached loops, in directories of their own and in shared ones."""

import contextlib
import copy
import itertools
import json
import os
import pickle
import shutil
import tempfile
from types import SimpleNamespace

import pytest
import torch
from accelerate.utils import ProjectConfiguration
from support.children import DEADLINE_SECONDS
from test_attached_loop import PER_EPOCH, SIZE, Script, accelerator, assert_rejected, epochs  # noqa: F401

from hf_diloco import DiLoCo, DiLoCoPlugin
from hf_diloco.errors import ConfigError, LearnerRefusedError, UnsupportedError
from hf_diloco.integrations.loop import after_run, attached
from hf_diloco.integrations.loop.state_directories import STATE_FILE
from hf_diloco.integrations.shared.position import GONE_BACK
from hf_diloco.processes import lifecycle
from hf_diloco.protocol.ancestry import Ancestry, Fork

pytestmark = pytest.mark.fast


@pytest.fixture
def originals():
    """Return the functions from before this test. An earlier test with two loops may have left an inactive wrapper."""
    return torch.save, dict(vars(os)), dict(vars(shutil))


@pytest.fixture
def start(accelerator):  # noqa: F811
    """Return a function that creates the script of a learner, which saves a checkpoint to each of ``paths``."""

    def make(run, learner_id=0, paths=(), **options):
        script = Script(accelerator(run, learner_id=learner_id, **options))
        for path in paths:
            script.accelerator.save_state(path)
        return script

    return make


@pytest.fixture
def shared(monkeypatch):
    monkeypatch.setenv("HF_DILOCO_SHARED_DIRECTORY", "1")


def detach(script):
    attached.loop_of(script.accelerator).detach()


def train(script, num_steps):
    for batch in script.loader:
        script.train_on(batch)
        if len(script.rates) == num_steps:
            break


def states(directory):
    return sorted(str(path.parent.relative_to(directory)) for path in directory.rglob(STATE_FILE))


def test_learner_may_rename_a_checkpoint_of_its_own(run, start, tmp_path):
    script = start(run(), paths=[tmp_path / "step_0"])
    train(script, 2)
    script.accelerator.save_state(tmp_path / "new")
    shutil.rmtree(tmp_path / "step_0")
    os.rename(tmp_path / "new", tmp_path / "step_0")
    epochs(script)
    script.accelerator.load_state(tmp_path / "step_0")


def test_other_files_are_saved_as_usual(run, start, originals, tmp_path):
    script, out = start(run()), tmp_path / "out"
    train(script, 1)
    out.mkdir()
    torch.save({"feature": torch.zeros(1)}, out / "cache.pt")
    with tempfile.NamedTemporaryFile(dir=out) as file:
        torch.save(script.model.state_dict(), file.name)
        assert file.read()
    assert os.listdir(out) == ["cache.pt"]
    (out / "latest.pt").symlink_to(tmp_path / "stored.pt")
    torch.save(script.model.state_dict(), out / "latest.pt")
    assert torch.load(tmp_path / "stored.pt").keys() == script.model.state_dict().keys()
    assert pickle.loads(pickle.dumps((torch.save, shutil.rmtree))) == (torch.save, shutil.rmtree)
    assert vars(os) == originals[1]
    detach(script)
    assert (torch.save, vars(os), vars(shutil)) == originals


def test_two_learners_may_delete_a_checkpoint_at_once(run, start, tmp_path, monkeypatch):
    run, out, rmdir = run(), tmp_path / "out", os.rmdir
    detach(start(run, 0, [out / "step_2"]))
    start(run, 1, [out / "step_2"])
    (out / "step_1").mkdir()
    (tmp_path / "other").mkdir()

    def rmdir_second(*args, **kwargs):
        rmdir(*args, **kwargs)
        rmdir(*args, **kwargs)

    with monkeypatch.context() as patch:
        patch.setattr(os, "rmdir", rmdir_second)
        shutil.rmtree(out / "step_1")
        with pytest.raises(FileNotFoundError):
            shutil.rmtree(tmp_path / "other")
    assert os.listdir(out) == ["step_2"]


def test_learners_delete_only_their_own_states(run, start, tmp_path):
    run, out = run(), tmp_path / "out"
    detach(start(run, 0, [out / "step_2", out / "step_4"]))
    script = start(run, 1, [out / "step_2", out / "step_3"])
    assert sorted(os.listdir(out)) == ["step_2", "step_3", "step_4"]
    script.accelerator.load_state(out / "step_4")  # falls back to learner 0's state
    for name in [*os.listdir(out), "step_1"]:  # another learner has deleted step_1 since it was listed
        shutil.rmtree(out / name)
    assert states(out) == ["step_2/learner-0-state", "step_4/learner-0-state"]
    assert not (out / "step_3").exists()


def test_checkpoint_total_limit_applies_per_learner(run, start, tmp_path):
    run = run()
    for learner_id, num_saves in [(0, 1), (1, 3), (1, 1), (2, 0)]:
        config = ProjectConfiguration(str(tmp_path), automatic_checkpoint_naming=True, total_limit=2)
        script = start(run, learner_id, [None] * num_saves, project_config=config)
        script.accelerator.load_state()
        detach(script)
    found = {(path.parent.name[-1], path.name[8]) for path in tmp_path.glob("checkpoints/*/learner-*")}
    assert found == {("0", "0"), ("2", "1"), ("3", "1")}
    assert json.loads(next(tmp_path.rglob(STATE_FILE)).read_text()) == {"num_updates": 0}


def test_interrupted_save_falls_back_to_the_previous_checkpoint(run, start, tmp_path):
    def interrupt(*_):
        raise KeyboardInterrupt

    first = start(run := run())
    train(first, 2)
    first.accelerator.save_state(tmp_path / "step_2")
    train(first, 4)
    first.accelerator.register_save_state_pre_hook(interrupt)
    with pytest.raises(KeyboardInterrupt):
        first.accelerator.save_state(tmp_path / "step_4")
    detach(first)
    second = start(run)
    second.accelerator.load_state(tmp_path / "step_4")
    assert {int(state["step"]) for state in second.optimizer.state.values()} == {2}
    assert attached.loop_of(second.accelerator)._loaded["num_updates"] == 4


def test_renaming_a_shared_checkpoint_is_rejected(run, start, shared, tmp_path, capsys):
    script = start(run(), paths=[tmp_path / "step_0-tmp"])
    os.rename(tmp_path / "step_0-tmp", tmp_path / "step_0")
    assert_rejected(capsys, lambda: epochs(script), "{learner_id}")
    assert not script.seen


def test_checkpoint_of_two_ranks_resumes_at_its_epoch(run, start, accelerator, tmp_path):  # noqa: F811
    plain = Script(accelerator())
    train(plain, PER_EPOCH)  # two epochs for two ranks, each of which steps the scheduler
    for _ in range(PER_EPOCH):
        plain.scheduler.step()
    plain.accelerator.save_state(tmp_path / "ddp")
    shutil.copy(tmp_path / "ddp" / "random_states_0.pkl", tmp_path / "ddp" / "random_states_1.pkl")
    script = start(run())
    script.accelerator.load_state(tmp_path / "ddp")
    train(script, None)
    assert script.seen == [*range(SIZE)]
    assert script.rates[0] == plain.optimizer.param_groups[0]["lr"]
    assert attached.loop_of(script.accelerator).training.member.holds_global


def test_rejected_loop_saves_although_its_script_does_not(run, start, scripted, tmp_path):
    def step(learner, *_, **__):
        learner.has_failed = True
        raise LearnerRefusedError("evicted")

    scripted.step, scripted.starts_at = step, 7
    with pytest.raises(LearnerRefusedError):
        epochs(start(run(), project_dir=str(tmp_path)))
    saved = json.loads((tmp_path / "hf-diloco-rescued" / "learner-0-state" / STATE_FILE).read_text())
    assert saved["global_step"] == 7


@pytest.mark.parametrize("saved_by", [0, 1], ids=["same id", "other id"])
def test_branch_does_not_save_among_the_states_of_its_parent(run, start, scripted, tmp_path, saved_by):
    run, scripted.run_key = run(), "a/0/3"
    train(script := start(run, saved_by), 2)
    script.accelerator.save_state(tmp_path / "out" / "step_2")
    detach(script)
    scripted.run_key, scripted.ancestry = "b/0/3", Ancestry("b", (Fork("branch", "a", 2, 2),))
    train(script := start(run), 2)
    with pytest.raises(ConfigError, match="their own output directory"):
        script.accelerator.save_state(tmp_path / "out" / "step_4")
    assert os.listdir(tmp_path / "out") == ["step_2"]


def test_rollback_sets_newer_states_aside(run, start, scripted, tmp_path):
    run, out = run(), tmp_path / "out"
    scripted.run_key = "a/0/3"
    for learner_id, steps in [(1, [4]), (0, [2, 4, 5])]:
        script = start(run, learner_id)
        for step in steps:
            train(script, step)
            script.accelerator.save_state(out / f"step_{step}")
        detach(script)
    scripted.run_key, scripted.starts_at = "a/1/3", 2
    scripted.ancestry = Ancestry("a", (Fork("rollback", "a", 2, 1),))
    script = start(run)
    script.accelerator.load_state(out / "step_5")
    next(iter(script.loader))
    assert not script.optimizer.state
    assert sorted(os.listdir(out)) == [GONE_BACK, "step_2", "step_4"]
    assert states(out)[2:] == ["step_2/learner-0-state", "step_4/learner-1-state"]


@pytest.mark.parametrize("method", ["torch.save", "accelerator.save", "accelerator.save_model"])
def test_local_model_does_not_overwrite_global_model(run, start, tmp_path, method):
    def save(script):
        if method == "accelerator.save_model":
            return script.accelerator.save_model(script.model, tmp_path, safe_serialization=False)
        saver = torch if method == "torch.save" else script.accelerator
        return saver.save(script.model.state_dict(), tmp_path / "pytorch_model.bin")

    run = run(link_timeout_seconds=1)  # the run waits this long for the learner that leaves
    train(early := start(run, 1), 1)
    attached.loop_of(early.accelerator).leave(permanently=False)
    epochs(script := start(run))
    save(script)
    detach(script)
    save(early)
    torch.testing.assert_close(torch.load(tmp_path / "pytorch_model.bin"), script.model.state_dict())
    torch.testing.assert_close(torch.load(tmp_path / "learner-1/pytorch_model.bin"), early.model.state_dict())


def explicit_block(run, script, learner_id):
    objects = script.accelerator, script.model, script.optimizer, script.scheduler
    plugin = DiLoCoPlugin(syncer="explicit:1", learner_id=learner_id)
    return DiLoCo(
        *objects, dataloader=script.loader, num_epochs=3, plugin=plugin, link=lambda: run.hub.connect(learner_id)
    )


@pytest.mark.parametrize("method", ["torch.save", "accelerator.save", "accelerator.save_model"])
def test_local_model_of_a_block_does_not_overwrite_global_model(run, accelerator, scripted, tmp_path, method):  # noqa: F811
    def save(script):
        if method == "accelerator.save_model":
            return script.accelerator.save_model(script.model, tmp_path, safe_serialization=False)
        saver = torch if method == "torch.save" else script.accelerator
        return saver.save(script.model.state_dict(), tmp_path / "pytorch_model.bin")

    run = run()
    with explicit_block(run, early := Script(accelerator()), 1) as first:
        train(early, 1)
        first.step()
        first.leave()
    with explicit_block(run, script := Script(accelerator()), 0) as second:
        for batch in (batch for _ in range(3) for batch in script.loader):
            script.train_on(batch)
            second.step()
    save(script)
    second._output_hooks.close()  # Each learner would have its own process.
    save(early)
    torch.testing.assert_close(torch.load(tmp_path / "pytorch_model.bin"), script.model.state_dict())
    torch.testing.assert_close(torch.load(tmp_path / "learner-1/pytorch_model.bin"), early.model.state_dict())


def test_explicit_block_replaces_its_own_saves_and_does_not_stage_checkpoints(run, accelerator, tmp_path):  # noqa: F811
    run, script, out = run(), Script(accelerator()), tmp_path / "out"
    run.thread.start()
    with explicit_block(run, script, 0) as diloco:
        for batch in (batch for _ in range(3) for batch in script.loader):
            script.train_on(batch)
            diloco.step()
            script.accelerator.save_model(script.model, out, safe_serialization=False)
    script.accelerator.save_model(script.model, out, safe_serialization=False)
    torch.testing.assert_close(torch.load(out / "pytorch_model.bin"), script.model.state_dict(), rtol=0, atol=0)
    assert not (out / "learner-0").exists()
    script.accelerator.save_state(tmp_path / "state", safe_serialization=False)
    assert not list((tmp_path / "state").rglob(".*"))


def test_explicit_blocks_share_a_checkpoint_path(run, accelerator, scripted, tmp_path):  # noqa: F811
    run, path = run(), tmp_path / "out" / "latest"
    for learner_id, num_steps in enumerate([2, 3]):
        with explicit_block(run, script := Script(accelerator()), learner_id) as diloco:
            for batch in itertools.islice(script.loader, num_steps):
                script.train_on(batch)
                diloco.step()
            assert script.accelerator.save_state(path) == path
            diloco.leave()
        diloco._output_hooks.close()  # Each learner would have its own process.
    for learner_id, num_steps in enumerate([2, 3, 2]):  # A new learner takes another one's state.
        explicit_block(run, script := Script(accelerator()), learner_id)
        diloco = explicit_block(run, script, learner_id)  # as in a notebook cell that runs again
        script.accelerator.load_state(path)
        assert {int(state["step"]) for state in script.optimizer.state.values()} == {num_steps}
        assert diloco.state_dict()["global_step"] == num_steps
        if learner_id < 2:
            diloco._output_hooks.close()
    script.accelerator.save_state(path)
    assert states(path) == [f"learner-{learner_id}-state" for learner_id in range(3)]
    shutil.rmtree(path)
    assert states(path) == ["learner-0-state", "learner-1-state"]


def test_explicit_block_loads_a_checkpoint_without_subdirectories(run, accelerator, tmp_path):  # noqa: F811
    plain, saved = Script(accelerator()), {"global_step": 7, "position": 28, "num_updates": 5}
    DiLoCo(plain.accelerator, plain.model, plain.optimizer).load_state_dict(saved)
    plain.accelerator.save_state(tmp_path / "state")
    diloco = explicit_block(run(), script := Script(accelerator()), 0)
    script.accelerator.load_state(tmp_path / "state")
    assert diloco.state_dict() == saved


def test_launcher_learns_of_a_local_checkpoint_that_is_saved_as_the_result(run, start, tmp_path, monkeypatch):
    reports = []
    monkeypatch.setattr(lifecycle, "report", lambda *event: reports.append(event))
    script = start(run(), paths=[tmp_path / "first"])
    epochs(script)
    script.accelerator.save_state(tmp_path / "last")
    for name in ("last", "first"):
        script.accelerator.load_state(tmp_path / name)
        script.accelerator.save_model(script.model, tmp_path / f"{name}-model")
    assert [event[1] for event in reports if event[0] is lifecycle.EventKind.SAVED_LOCAL] == [
        str(tmp_path / "first-model")
    ]


@pytest.mark.parametrize("saves_average", [True, False])
def test_late_learner_does_not_replace_a_longer_average(run, start, scripted, tmp_path, saves_average):
    run, out, scripted.run_key = run(), tmp_path / "out", "a/0/3"
    saved = []
    for learner_id, scripted.starts_at in enumerate([0, 16]):
        epochs(script := start(run, learner_id))
        layer = script.model[2]
        if saves_average:
            torch.nn.init.constant_(layer.weight, learner_id)
        script.accelerator.save_model(layer, out, safe_serialization=False)
        saved.append(layer.state_dict())
        detach(script)
    torch.testing.assert_close(torch.load(out / "pytorch_model.bin"), saved[0])
    assert (out / "learner-1").exists() == saves_average, "an identical model is not stored twice"


@pytest.mark.parametrize("saves_final_model", [False, True])
def test_restarted_loop_keeps_the_model_that_it_replaces(run, start, tmp_path, capsys, caplog, saves_final_model):
    path, run = tmp_path / "best.pt", run()
    train(crashed := start(run), 4)
    torch.save(crashed.model.state_dict(), path)
    best = path.read_bytes()
    attached.loop_of(crashed.accelerator).leave(permanently=False)
    detach(crashed)

    train(script := start(run), 2)
    for _ in range(2):
        torch.save(script.model.state_dict(), path)
    (kept,) = tmp_path.glob("_earlier/*/best.pt")
    assert kept.read_bytes() == best != path.read_bytes()
    assert str(kept.parent) in caplog.text
    epochs(script)
    end = attached.loop_of(script.accelerator).training.after_script
    if saves_final_model:
        torch.save(script.model.state_dict(), path)
        end()
    else:
        assert_rejected(capsys, end, f"the earlier one in {kept.parent} may be better")
    assert list(tmp_path.glob("_earlier/*/*")) == [kept]


@pytest.mark.parametrize("restores_optimizer", [False, True])
def test_only_a_resumed_loop_reads_ahead_in_its_first_pass(run, start, monkeypatch, restores_optimizer):
    """One that starts again would first evaluate the final model, and save that in place of its best one."""
    train(crashed := start(run := run()), 4)
    attached.loop_of(crashed.accelerator).leave(permanently=False)
    detach(crashed)

    monkeypatch.setattr("hf_diloco.learner.data.feed.DataFeed.furthest_epoch", 1)
    script = start(run)
    if restores_optimizer:
        script.optimizer.load_state_dict(crashed.optimizer.state_dict())
    train(script, 1)
    assert attached.loop_of(script.accelerator).training.session.data.epoch == int(restores_optimizer)


def test_loop_that_restores_its_optimizer_may_replace_its_model(run, start, tmp_path):
    path, run = tmp_path / "best.pt", run()
    train(crashed := start(run), 4)
    torch.save(crashed.model.state_dict(), path)
    attached.loop_of(crashed.accelerator).leave(permanently=False)
    detach(crashed)

    script = start(run)
    script.optimizer.load_state_dict(crashed.optimizer.state_dict())
    train(script, 2)
    torch.save(script.model.state_dict(), path)
    epochs(script)
    attached.loop_of(script.accelerator).training.after_script()
    assert len(list(tmp_path.glob("_earlier/*/best.pt"))) == 1


def test_restarted_loop_cannot_save_an_average_that_lacks_the_missed_steps(run, accelerator, tmp_path):  # noqa: F811
    def start(run, num_epochs):
        own = accelerator(run, length={"num_epochs": num_epochs})
        return Script(own, lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 30))

    first = run()
    epochs(earlier := start(first, 3))
    first.thread.join(DEADLINE_SECONDS)
    detach(earlier)
    script = start(run(may_extend=True), 4)
    initial = {name: value.clone() for name, value in script.model.state_dict().items()}
    for _ in range(4):
        train(script, None)
    average = {name: value.lerp(initial[name], 0.5) for name, value in script.model.named_parameters()}
    with pytest.raises(UnsupportedError, match="RUN_DIR/model"):
        torch.save({"model": average}, tmp_path / "average.pt")
    torch.save(script.model.state_dict(), tmp_path / "model.pt")
    assert [path.name for path in tmp_path.glob("*.pt")] == ["model.pt"]


def test_whole_model_loads_with_only_its_own_classes(run, start, tmp_path):
    script = start(run())
    train(script, 1)
    torch.save(script.model, tmp_path / "early.pt")
    torch.save(copy.deepcopy(script.model), tmp_path / "copy.pt")
    epochs(script)
    torch.save(script.model, tmp_path / "final.pt")
    with torch.serialization.safe_globals([type(module) for module in script.model.modules()]):
        loaded = {name: torch.load(tmp_path / f"{name}.pt") for name in ("early", "copy", "final")}
    torch.testing.assert_close(loaded["early"].state_dict(), loaded["copy"].state_dict())
    torch.testing.assert_close(loaded["final"].state_dict(), script.model.state_dict())


@pytest.mark.parametrize("follows_restart", [False, True])
def test_explicit_loop_saves_only_an_average_that_follows_its_restart(run, accelerator, tmp_path, follows_restart):  # noqa: F811
    def train_with_average(run, num_epochs):
        script = Script(accelerator(), lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 30))
        objects = script.accelerator, script.model, script.optimizer, script.scheduler
        options = {"plugin": DiLoCoPlugin(syncer="explicit:1", learner_id=0), "link": lambda: run.hub.connect(0)}
        run.thread.start()
        first_values = None if follows_restart else copy.deepcopy(script.model.state_dict())
        with DiLoCo(*objects, dataloader=script.loader, num_epochs=num_epochs, **options) as diloco:
            for batch in (batch for _ in range(num_epochs) for batch in script.loader):
                script.train_on(batch)
                diloco.step()
                first_values = first_values or copy.deepcopy(script.model.state_dict())
        run.thread.join(DEADLINE_SECONDS)
        torch.save(script.model.state_dict(), tmp_path / "model.pt")
        for name, parameter in script.model.named_parameters():
            parameter.data.lerp_(first_values[name], 0.5)
        script.accelerator.save_model(script.model, tmp_path / f"average-{num_epochs}")

    train_with_average(run(), 3)
    with contextlib.nullcontext() if follows_restart else pytest.raises(UnsupportedError, match="first training step"):
        train_with_average(run(may_extend=True), 4)
    assert (tmp_path / "average-4" / "model.safetensors").exists() == follows_restart


@pytest.mark.parametrize("reason", [None, "nothing saved", "fast steps", "another run", "own directory"])
def test_idle_loop_exits_unless_it_has_a_reason_to_continue(run, start, scripted, tmp_path, monkeypatch, reason):
    monkeypatch.setenv("HF_DILOCO_SAVED_MARKER", str(tmp_path / "saved"))
    monkeypatch.setenv("HF_DILOCO_SHARED_DIRECTORY", str(reason != "own directory"))
    clock = itertools.count(step=1 if reason == "fast steps" else 2)
    monkeypatch.setattr(after_run, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    run, scripted.run_key, scripted.starts_at = run(), "a/0/18", 17
    epochs(fast := start(run))
    if reason != "nothing saved":
        fast.accelerator.save_model(fast.model, tmp_path / "out")
    attached.loop_of(fast.accelerator).training.after_script()
    detach(fast)
    scripted.run_key = "b/0/18" if reason == "another run" else "a/0/18"
    slow = start(run, 1)
    with contextlib.nullcontext() if reason else pytest.raises(SystemExit, match="0"):
        while len(slow.rates) < 18:
            train(slow, 18)
    assert len(slow.rates) == (18 if reason else 3)


@pytest.mark.parametrize("saves_at_end", [False, True])
def test_script_that_misses_the_final_model_is_told(run, start, scripted, tmp_path, capsys, saves_at_end):
    loop = start(run())
    train(loop, 18)
    loop.accelerator.save_model(loop.model, tmp_path / "out")
    while len(loop.rates) < 18:
        train(loop, 18)
    if saves_at_end:
        loop.accelerator.save_model(loop.model, tmp_path / "out")
    attached.loop_of(loop.accelerator).training.after_script()
    assert ("last known save was after 6 of its 18 steps" in capsys.readouterr().err) != saves_at_end
