"""Tests that a loop which stops early saves the global model, or fails with a remedy."""

import contextlib
import copy
import itertools

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.children import DEADLINE_SECONDS
from test_attached_loop import NUM_EPOCHS, PER_EPOCH, Script, accelerator, assert_holds_global, assert_rejected

from hf_diloco import DiLoCo, DiLoCoPlugin
from hf_diloco.errors import DiLoCoWarning
from hf_diloco.integrations.loop import attached
from hf_diloco.learner.leader import Leader
from hf_diloco.processes import lifecycle
from hf_diloco.processes.target import NOT_ATTACHABLE
from hf_diloco.syncer.status.completeness import is_incomplete

__all__ = ["accelerator"]

pytestmark = pytest.mark.fast

REMEDY = "call accelerator.end_training() after the loop"


@pytest.fixture
def peers(monkeypatch):
    monkeypatch.setattr(Leader, "has_peers", True)


def train_epoch(script):
    for batch in script.loader:
        script.train_on(batch)


def save(script, path):
    script.accelerator.save_model(script.model, path)


def end(script):
    """End the script as one that hf-diloco has started."""
    loop = attached.loop_of(script.accelerator)
    loop.leave(permanently=True)
    loop.training.after_script()


def assert_saved_global(run, script, path):
    assert_holds_global(run, script.model)
    torch.testing.assert_close(load_file(path / "model.safetensors"), script.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("ends_training", [False, True])
def test_local_result_fails_after_its_steps_are_merged(run, accelerator, peers, tmp_path, capsys, ends_training):
    train_epoch(script := Script(accelerator(run := run())))
    save(script, tmp_path / "out")
    if ends_training:
        script.accelerator.end_training()
    assert_rejected(capsys, lambda: end(script), REMEDY)
    assert run.num_merged_steps() == len(script.rates)


@pytest.mark.parametrize("follows_remedy", [False, True])
def test_local_result_fails_the_guard_of_another_launcher(
    run, accelerator, peers, tmp_path, monkeypatch, follows_remedy
):
    reports = []
    monkeypatch.setattr(lifecycle, "report", lambda *event: reports.append(event))
    monkeypatch.setattr(lifecycle, "is_guarded", lambda: True)
    monkeypatch.delattr("sys.last_value", raising=False)
    train_epoch(script := Script(accelerator(run())))
    if follows_remedy:
        script.accelerator.end_training()
    save(script, tmp_path / "out")
    attached.loop_of(script.accelerator)._at_exit()
    assert ((lifecycle.EventKind.INCOMPLETE, str(NOT_ATTACHABLE)) in reports) != follows_remedy


@pytest.mark.parametrize("follows_remedy", [False, True])
def test_file_that_the_script_writes_itself_must_hold_the_global_model(
    run, accelerator, peers, tmp_path, capsys, follows_remedy
):
    script = Script(accelerator(run := run(outer_lr=0.5)))
    for batch in script.loader:
        script.train_on(batch)
        script.model.state_dict()
    save_file(script.model.state_dict(), tmp_path / "model.safetensors")
    script.accelerator.end_training()
    if follows_remedy:
        save_file(script.model.state_dict(), tmp_path / "model.safetensors")
        end(script)
        assert_saved_global(run, script, tmp_path)
    else:
        assert_rejected(capsys, lambda: end(script), REMEDY)
        assert run.num_merged_steps() == len(script.rates)


@pytest.mark.parametrize(
    ("read_steps", "fails"),
    [((3,), False), ((1, 2, 3, 4), False), ((2, 4), True)],
    ids=["best model", "moving average", "last step"],
)
def test_state_dict_within_the_loop_is_a_result_only_at_the_last_step(
    run, accelerator, peers, tmp_path, capsys, read_steps, fails
):
    script = Script(accelerator(run()))
    for step, batch in enumerate(itertools.islice(script.loader, 4), 1):
        script.train_on(batch)
        if step in read_steps:
            script.model.state_dict()
    script.accelerator.save_state(tmp_path / "checkpoint")
    if fails:
        assert_rejected(capsys, lambda: end(script), "state_dict()")
    else:
        end(script)


def test_save_after_end_training_holds_the_global_model(run, accelerator, peers, tmp_path):
    train_epoch(script := Script(accelerator(run := run(outer_lr=0.5))))
    save(script, tmp_path / "out")
    script.accelerator.end_training()
    save(script, tmp_path / "out")
    end(script)
    assert_saved_global(run, script, tmp_path / "out")
    row = run.directory.load_status().learners[0]
    assert row.finished, "otherwise the summary would say that the learner has left with local parameters"


def test_break_inside_an_explicit_block_saves_the_global_model(run, accelerator, peers, tmp_path):
    script = Script(accelerator())
    (run := run(outer_lr=0.5)).thread.start()
    objects = script.accelerator, script.model, script.optimizer, script.scheduler
    options = {"plugin": DiLoCoPlugin(syncer="explicit:1", learner_id=0), "link": lambda: run.hub.connect(0)}
    diloco = DiLoCo(*objects, dataloader=script.loader, num_epochs=NUM_EPOCHS, **options)
    with diloco:
        for batch in script.loader:
            script.train_on(batch)
            diloco.step()
    save(script, tmp_path / "out")
    assert_saved_global(run, script, tmp_path / "out")


def test_leaving_an_explicit_block_keeps_the_weights_that_the_script_has_loaded(run, accelerator, peers):
    script = Script(accelerator())
    best = copy.deepcopy(script.model.state_dict())
    (run := run(outer_lr=0.5)).thread.start()
    objects = script.accelerator, script.model, script.optimizer, script.scheduler
    options = {"plugin": DiLoCoPlugin(syncer="explicit:1", learner_id=0), "link": lambda: run.hub.connect(0)}
    with DiLoCo(*objects, dataloader=script.loader, num_epochs=NUM_EPOCHS, **options) as diloco:
        for batch in script.loader:
            script.train_on(batch)
            diloco.step()
        script.model.load_state_dict(best)
        diloco.leave()
    torch.testing.assert_close(script.model.state_dict(), best, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("options", "num_steps", "is_early_stop"),
    [
        ({"num_epochs": NUM_EPOCHS}, 2, True),
        ({"num_epochs": NUM_EPOCHS}, PER_EPOCH, True),
        ({"total_steps": 18}, PER_EPOCH, True),
        ({"total_steps": 18}, 15, True),
        ({"total_steps": 18}, 16, False),  # A script may count steps that fp16 has skipped.
        ({"total_steps": 18, "distribute_data": False}, 2, True),
        ({"total_steps": 18, "distribute_data": False}, PER_EPOCH, False),  # Its own data may have run out.
    ],
)
def test_break_beside_a_lost_learner_completes_the_run(
    run, accelerator, monkeypatch, options, num_steps, is_early_stop
):
    monkeypatch.setattr("hf_diloco.protocol.syncer.waits.RETURN_SECONDS", 0)
    (run := run(link_timeout_seconds=0.1)).thread.start()

    def block(script, learner_id):
        objects = script.accelerator, script.model, script.optimizer, script.scheduler
        plugin = DiLoCoPlugin(syncer="explicit:1", learner_id=learner_id)
        return DiLoCo(
            *objects, dataloader=script.loader, plugin=plugin, link=lambda: run.hub.connect(learner_id), **options
        )

    with block(Script(accelerator()), 1) as lost:
        lost._session.member.shutdown.leave("the machine is lost", permanently=False)
    script = Script(accelerator())
    ending = contextlib.nullcontext() if is_early_stop else pytest.warns(DiLoCoWarning, match="ran out of")
    with ending, block(script, 0) as diloco:
        batches = itertools.chain.from_iterable([script.loader] * NUM_EPOCHS)
        for batch in script.loader if num_steps == PER_EPOCH else itertools.islice(batches, num_steps):
            script.train_on(batch)
            diloco.step()
    run.thread.join(DEADLINE_SECONDS)
    status = run.directory.load_status()
    assert (status.state, status.stopped_early, is_incomplete(status)) == ("finished", is_early_stop, not is_early_stop)
    assert_holds_global(run, script.model)


def test_learner_that_leaves_before_the_others_may_save(run, accelerator, scripted, monkeypatch, tmp_path):
    monkeypatch.setattr("hf_diloco.integrations.loop.training.Leader", scripted)
    monkeypatch.setattr(scripted, "has_peers", True)
    train_epoch(script := Script(accelerator(run())))
    script.accelerator.end_training()
    save(script, tmp_path / "out")
    end(script)
    assert scripted.instances[0].calls[:2] == ["join", "stop early"]
    assert (tmp_path / "out" / "model.safetensors").exists()


@pytest.mark.parametrize("settings", [{}, {"outer_lr": 0.5}], ids=["defaults", "merges change the weights"])
def test_weights_that_the_script_has_loaded_are_a_valid_result(run, accelerator, peers, tmp_path, settings):
    train_epoch(script := Script(accelerator(run(**settings))))
    best = copy.deepcopy(script.model.state_dict())
    train_epoch(script)
    script.model.load_state_dict(best)
    script.accelerator.end_training()
    save(script, tmp_path / "out")
    end(script)
    torch.testing.assert_close(load_file(tmp_path / "out" / "model.safetensors"), best, rtol=0, atol=0)


@pytest.mark.parametrize("choice", ["saved in the loop", "loaded checkpoint"])
def test_best_model_of_an_earlier_epoch_is_a_valid_result(run, accelerator, peers, tmp_path, choice):
    train_epoch(script := Script(accelerator(run())))
    best = copy.deepcopy(script.model.state_dict())
    script.accelerator.save_state(tmp_path / "best")
    save(script, tmp_path / "out")
    train_epoch(script)
    if choice == "loaded checkpoint":
        script.accelerator.load_state(tmp_path / "best")
        save(script, tmp_path / "out")
    script.accelerator.end_training()
    end(script)
    torch.testing.assert_close(load_file(tmp_path / "out" / "model.safetensors"), best, rtol=0, atol=0)


def test_only_learner_may_save_at_any_time(run, accelerator, tmp_path, capsys):
    train_epoch(script := Script(accelerator(run())))
    save(script, tmp_path / "out")
    end(script)
    assert REMEDY not in capsys.readouterr().err
