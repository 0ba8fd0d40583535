"""A script's evaluations and its best checkpoint reach the user, whatever restarts."""

import copy
import errno
import json
import math
import os
import re
import shlex
import shutil
import signal
import threading
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.children import DEADLINE_SECONDS, wait_until
from test_outputs import hub  # noqa: F401
from trainers import adapter, make_data, make_trainer, plugin
from transformers import EarlyStoppingCallback, TrainerCallback
from typer.testing import CliRunner

from hf_diloco import shard_dataset
from hf_diloco.cli.app import make_app
from hf_diloco.errors import IncompleteResultError
from hf_diloco.integrations.trainer.saving.best_checkpoint import BestCheckpoint
from hf_diloco.integrations.trainer.stage import EvaluationStage
from hf_diloco.launcher.outcome import RunResult, caveats, cleanup_advice, progress_lines
from hf_diloco.learner.leader import Leader
from hf_diloco.protocol.messages import BestModel
from hf_diloco.storage.catalog.catalog import Catalog
from hf_diloco.storage.catalog.scores import Scores
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run, read_history
from hf_diloco.storage.stop_request import StopRequest
from hf_diloco.storage.tape import read_events
from hf_diloco.syncer.export.best_parts import read_part
from hf_diloco.syncer.history.continuation import branched, extended, rolled_back
from hf_diloco.syncer.history.restore import restore_if_empty
from hf_diloco.syncer.monitoring.formatting import evaluation_line
from hf_diloco.syncer.monitoring.result import selection_lines
from hf_diloco.syncer.status.completeness import is_incomplete
from hf_diloco.syncer.status.offers import script_results
from hf_diloco.tools.report.charts import overview
from hf_diloco.tools.report.timeline import Timeline

pytestmark = pytest.mark.fast

SELECTS = {
    "max_steps": 12, "eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2,
    "save_total_limit": 1, "load_best_model_at_end": True, "metric_for_best_model": "accuracy",
}  # fmt: skip


def selecting(run, accuracies, *callbacks, learner_id=0, **arguments):
    """Return a Trainer whose evaluations have the given accuracies, and then 0.1."""
    trainer, values = run.trainer(learner_id, *callbacks, **{**SELECTS, **arguments}), iter(accuracies)
    trainer.compute_metrics = lambda _: {"accuracy": next(values, 0.1)}
    return trainer


def scoring_download(trainer, accuracy):
    """Set the accuracy of the syncer's copy of the best model, which is evaluated after the training's last log."""

    class Rescores(TrainerCallback):
        def on_log(self, args, state, control, logs, **kwargs):
            if "train_loss" in logs:
                trainer.compute_metrics = lambda _: {"accuracy": accuracy}

    trainer.add_callback(Rescores())
    return trainer


def as_only_reader(trainer):
    """Make the data of learner 0 the run's only partition, so that the summary misses no other."""
    trainer.train_dataset = shard_dataset(trainer.train_dataset, num_shards=1, plugin=plugin(0))
    return trainer


def crash_both(run, accuracies, *, merges_steps=False):
    """End a learner after its step 6 and then the syncer, and return the path of the best checkpoint."""

    class Crash(TrainerCallback):
        def on_step_begin(self, args, state, control, **kwargs):
            if state.global_step == 6:
                wait_until(lambda: len(run.lines("script_evaluation")) == 3, "the reports")
                if merges_steps:
                    adapter(trainer).member.learner.drain("the test needs its steps", DEADLINE_SECONDS)
                raise MemoryError

    trainer = selecting(run, accuracies, Crash())
    run.thread.start()
    with pytest.raises(MemoryError):
        trainer.train()
    adapter(trainer).close()
    run.end()
    return Path(trainer.state.best_model_checkpoint)


def summary(run):
    status = run.directory.load_status()
    result = RunResult(finished=True, failed_learners={}, model_dir=run.directory.model, resumable=False)
    lines = [*progress_lines(result, status, 0), *caveats(result, status, [])]
    return "\n".join(
        [*lines, *cleanup_advice(result, status, run.directory), *selection_lines(status, result.model_dir)]
    )


def exported_by(text):
    """Run the export commands in a text, and return their output directories."""
    commands = [shlex.split(line) for line in re.findall(r"hf-diloco (export .*)", text)]
    for command in commands:
        assert CliRunner().invoke(make_app(), command, catch_exceptions=False).exit_code == 0
    return [Path(command[2]) for command in commands]


def weights_in(directory):
    return {name: value.clone() for name, value in load_file(f"{directory}/model.safetensors").items()}


def assert_equal(found, expected):
    torch.testing.assert_close(dict(found), expected, rtol=0, atol=0)


class AtStep(TrainerCallback):
    """Calls a function after the evaluation and the checkpoint of a step, or of the first after it."""

    def __init__(self, step, function):
        self._step, self._function = step, function

    def on_save(self, args, state, control, **kwargs):
        if state.global_step >= self._step:
            self._step = math.inf
            self._function()


def best_of(run):
    return run.directory.load_status().script_results.best


@pytest.mark.parametrize("restart", ["plain", "resumed", "from an earlier release"])
def test_restart_ends_with_the_earlier_best_model(run, restart):
    best = crash_both(run(), [0.5, 0.9])
    weights = weights_in(best)
    if restart == "from an earlier release":
        state = json.loads((best / "trainer_state.json").read_text())
        del state["stateful_callbacks"]["hf-diloco data"]["best_score"]
        (best / "trainer_state.json").write_text(json.dumps(state))
    second = run()
    trainer = selecting(second, [0.6])  # unless it resumes, it saves a checkpoint of step 4 again
    second.train(trainer, resume_from_checkpoint=str(best) if restart == "resumed" else None)
    (reported,) = best_of(second)
    assert reported.value == trainer.state.best_metric == 0.9
    assert trainer.state.best_global_step == 4
    for found in (trainer.model.state_dict(), load_file(f"{reported.checkpoint}/model.safetensors")):
        assert all(torch.equal(found[name], value) for name, value in weights.items())


def test_better_model_after_a_restart_replaces_the_earlier_one(run):
    own = crash_both(run(), [0.9]).parent
    second = run()
    second.train(selecting(second, [0.5, 0.95]))
    (reported,) = best_of(second)
    assert reported.value == 0.95
    assert not list(own.glob("_best/*"))


@pytest.mark.parametrize(("event", "strategy"), [("on_step_end", "steps"), ("on_epoch_end", "epoch")])
def test_training_continues_from_the_weights_that_a_callback_swaps_back(run, monkeypatch, event, strategy):
    class EvaluatesAverage(TrainerCallback):
        trained = None

        def swap_in(self, args, state, control, model, **kwargs):
            if control.should_evaluate:
                self.trained = copy.deepcopy(model.state_dict())
                model.load_state_dict(average)

        def on_evaluate(self, args, state, control, model, **kwargs):
            if self.trained:
                model.load_state_dict(self.trained)

        def on_step_begin(self, args, state, control, model, **kwargs):
            if self.trained:
                is_continued.append(torch.equal(model.lm_head.weight, self.trained["lm_head.weight"]))
            self.trained = None

    monkeypatch.setattr(Leader, "has_peers", True)  # Trainer then evaluates the global model.
    setattr(EvaluatesAverage, event, EvaluatesAverage.swap_in)
    run, is_continued = run(), []
    intervals = {"eval_strategy": strategy, "save_strategy": strategy, "eval_steps": 4, "save_steps": 4}
    trainer = selecting(run, [0.9], EvaluatesAverage(), max_steps=8, **intervals)
    average = copy.deepcopy(trainer.model.state_dict())
    run.train(trainer)
    assert is_continued
    assert all(is_continued)


def test_best_model_survives_the_loss_of_every_disk(run, tmp_path, monkeypatch):
    monkeypatch.setattr(Leader, "has_peers", True)  # Trainer then evaluates the global model.
    settings = {"mirror": str(tmp_path / "mirror"), "keep_checkpoints": 1, "rollback_window_seconds": 0}
    trained = run("lost")
    trained.train(trained.trainer(0, max_steps=3))
    # The best evaluation follows the first step of an extension, so no merge can overtake its checkpoint.
    first = run("lost", may_extend=True, **settings)

    class AfterFirstUpload(TrainerCallback):
        def on_train_begin(self, args, state, control, **kwargs):
            wait_until(lambda: first.directory.load_status().mirror_step, "the checkpoints of the start")

    trainer = selecting(first, [0.9], AfterFirstUpload(), eval_steps=1, save_steps=1, max_steps=8)
    first.train(trainer)
    weights = weights_in(trainer.state.best_model_checkpoint)
    shutil.rmtree(first.path)
    assert restore_if_empty(RunDirectory(tmp_path / "new host" / "run"), settings["mirror"])
    second = run("new host", may_extend=True, **settings)
    second.train(trainer := scoring_download(selecting(second, [0.6]), 0.9))
    trainer.save_model()
    assert [one.value for one in best_of(second)] == [0.9]
    assert "rm -r" not in summary(second)
    assert "holds the evaluated weights" in summary(second)
    for directory in (second.path / "out", second.directory.model):
        assert_equal(weights_in(directory), weights)
    assert re.search("best evaluation: .*accuracy 0.9000", (second.directory.model / "README.md").read_text())


def assert_holds_last_model(run):
    """Check that a score whose weights the syncer lacks has selected nothing, and that the run says so."""
    assert_equal(weights_in(run.directory.model), run.syncer.model()[0])
    assert is_incomplete(run.directory.load_status())


def after_loss_of_best_machine(run, **arguments):
    """Return a run whose best model only the syncer has, and a Trainer that finds a worse one."""
    shutil.rmtree(crash_both(run(), [0.9]).parent)
    second = run()
    return second, selecting(second, [0.6], **arguments)


@pytest.mark.parametrize(("accuracy", "is_better"), [(0.61, True), (0.6, False)])
def test_best_model_of_a_lost_machine_is_saved_and_uploaded(run, hub, caplog, capfd, accuracy, is_better):  # noqa: F811
    run, trainer = after_loss_of_best_machine(run, push_to_hub=True)
    run.train(scoring_download(trainer, accuracy))
    trainer.save_model()
    ((_, uploaded),) = hub.uploads
    (near_copy,) = exported_by(summary(run))
    for found in (uploaded, weights_in(run.path / "out")):
        assert_equal(found, weights_in(near_copy if is_better else trainer.state.best_model_checkpoint))
    assert_holds_last_model(run)
    assert "train_loss" in trainer.state.log_history[-1]
    assert "cannot load" not in caplog.text
    assert ("has loaded the best model of the run: loss" in capfd.readouterr().err) == is_better


def test_downloaded_best_model_has_its_buffers(run):
    first = run()
    first.train(with_counter(selecting(first, [0.9], max_steps=2)))
    shutil.rmtree(first.path / "out")
    second = run(may_extend=True)
    second.train(trainer := scoring_download(with_counter(selecting(second, [0.6], max_steps=6)), 0.9))
    assert trainer.model.count == 2
    assert_equal(trainer.model.state_dict(), weights_in(second.directory.model))


@pytest.mark.parametrize("failure", ["link breaks", "model is gone"])
def test_script_does_not_continue_if_the_download_of_the_best_model_fails(run, monkeypatch, failure):
    def fail_at_second_part(catalog, request):
        if request.fragment_index == 0:
            return read_part(catalog, request)
        return run.hub.drop(0, "the network failed") if failure == "link breaks" else None

    monkeypatch.setattr("hf_diloco.syncer.learners.score_reports.read_part", fail_at_second_part)
    run, trainer = after_loss_of_best_machine(run)
    run.thread.start()
    with pytest.raises(IncompleteResultError, match=r"Restart the learner.*accuracy 0\.9") as raised:
        trainer.train()
    run.thread.join(DEADLINE_SECONDS)
    assert_equal(trainer.model.state_dict(), weights_in(trainer.state.best_model_checkpoint))
    (exported,) = exported_by(str(raised.value))
    assert_holds_last_model(run)
    assert re.search("best evaluation: .*accuracy 0.9000", (exported / "README.md").read_text())


@pytest.mark.parametrize("appears_late", [False, True])
def test_learner_loads_the_best_model_of_a_failed_one_on_shared_storage(run, tmp_path, appears_late, caplog):
    best = crash_both(run(), [0.9])
    weights = weights_in(best)
    change = AtStep(2, lambda: shutil.rmtree(best.parent))
    if appears_late:
        hidden = best.rename(tmp_path / "hidden")
        change = AtStep(2, lambda: hidden.rename(best))
    second = run(link_timeout_seconds=1.0)
    trainer = selecting(second, [0.6], change, learner_id=1)
    second.train(trainer)
    trainer.save_model()
    assert_equal(weights_in(second.path / "out"), weights)
    assert not (second.path / "out" / "_best").exists()
    assert "cannot load" not in caplog.text


def test_best_model_of_a_failed_learner_is_loaded_in_place_if_it_cannot_be_linked(run, monkeypatch):
    weights = weights_in(crash_both(run(), [0.9]))
    failing = Mock(side_effect=OSError("No space left on device"))
    monkeypatch.setattr("hf_diloco.integrations.trainer.saving.best_checkpoint.link_tree", failing)
    second = run(link_timeout_seconds=1.0)
    second.train(trainer := selecting(second, [0.6], learner_id=1))
    assert failing.called
    assert_equal(trainer.model.state_dict(), weights)


@pytest.mark.parametrize(("output_dir", "warns"), [("out", False), ("other", True)])
def test_learner_names_a_better_model_that_another_one_saves_elsewhere(tmp_path, caplog, output_dir, warns):
    checkpoint = tmp_path / output_dir / "learner-1" / "checkpoint-2"
    checkpoint.mkdir(parents=True)
    best = BestModel(cost=-0.9, checkpoint=str(checkpoint), description="accuracy 0.9")
    trainer = Mock(args=Mock(output_dir=str(tmp_path / "out" / "learner-0")), state=Mock(best_metric=None))
    assert BestCheckpoint(trainer).to_download(member_told_of(best)) is None
    assert ("cannot load the best model of the run: accuracy 0.9" in caplog.text) == warns


def member_told_of(best, *, has_finished=True, has_peers=False):
    learner = Mock(Leader, has_peers=has_peers, reports=Mock(best_model=best))
    return Mock(learner=learner, holds_global=has_finished, data=Mock(gather=lambda own: [own]))


@pytest.mark.parametrize(
    ("fields", "has_finished", "own_metric", "is_needed"),
    [
        ({"digest": "d"}, True, 0.6, True),
        ({}, True, 0.6, True),
        ({"digest": "d"}, False, 0.6, False),
        ({"digest": "d"}, True, 0.9, False),
        ({"is_exact": True}, True, 0.6, False),
        ({"checkpoint": "/other/machine"}, True, 0.6, False),
    ],
    ids=["copy", "gone", "the run continues", "not saved by choice", "final model", "its holder uploads it"],
)
def test_when_a_script_must_not_continue_without_the_best_model(tmp_path, fields, has_finished, own_metric, is_needed):
    best = BestModel(**{"cost": -0.9, "checkpoint": "", "description": "accuracy 0.9", "is_exact": False} | fields)
    trainer = Mock(args=Mock(output_dir=str(tmp_path), greater_is_better=True), state=Mock(best_metric=own_metric))
    found = BestCheckpoint(trainer).to_download(member_told_of(best, has_finished=has_finished))
    assert found == (best if is_needed else None)


def test_learner_with_peers_loads_the_best_model_although_it_has_not_saved_that_one(tmp_path):
    best = BestModel(cost=-0.9, checkpoint="", description="accuracy 0.9", digest="d")
    trainer = Mock(args=Mock(output_dir=str(tmp_path), greater_is_better=True), state=Mock(best_metric=0.9))
    assert BestCheckpoint(trainer).to_download(member_told_of(best, has_peers=True)) == best


def test_script_fails_until_the_only_holder_of_the_best_model_has_returned(run, monkeypatch, tmp_path):
    monkeypatch.setattr(Catalog, "_with_stand_in", lambda self, entry, earlier: entry)
    best = crash_both(run(), [0.9])
    weights, hidden = weights_in(best), best.parent.rename(tmp_path / "hidden")
    second = run(link_timeout_seconds=1.0)
    second.thread.start()
    with pytest.raises(IncompleteResultError, match=r"Restart the learner that has saved it.*accuracy 0\.9"):
        selecting(second, [0.6], learner_id=1).train()
    second.thread.join(DEADLINE_SECONDS)
    assert second.directory.load_status().missing_best.value == 0.9

    hidden.rename(best.parent)
    third = run(may_extend=True)
    third.train(selecting(third, []))
    assert third.directory.load_status().missing_best is None
    assert_equal(weights_in(third.directory.model), weights)
    shutil.rmtree(best.parent)
    fourth = run(may_extend=True)
    fourth.train(trainer := scoring_download(selecting(fourth, [], learner_id=1), 0.9))
    assert_equal(trainer.model.state_dict(), weights)


def test_learner_that_stops_early_uploads_its_best_model_while_the_run_continues(run, monkeypatch):
    class StopsAfterItsBest(TrainerCallback):
        def on_save(self, args, state, control, **kwargs):
            control.should_training_stop = True

        def on_train_end(self, args, state, control, **kwargs):
            has_left.set()

    class Outlasts(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            assert has_left.wait(DEADLINE_SECONDS)

    monkeypatch.setattr(Catalog, "_checkpoint", lambda self, entry: None)  # The syncer has no copy of its own.
    run, has_left = run(expected_learners=2, finish_wait_seconds=0), threading.Event()
    early = selecting(run, [0.9], StopsAfterItsBest())
    later = selecting(run, [], Outlasts(), learner_id=1, eval_steps=12, save_steps=12)
    run.train(early, later)
    assert run.directory.load_status().missing_best is None
    assert_equal(weights_in(run.directory.model), weights_in(early.state.best_model_checkpoint))


@pytest.mark.parametrize("is_edited", [False, True])
def test_extension_keeps_the_final_model_with_the_edits_of_callbacks(run, is_edited):
    class Prunes(TrainerCallback):
        def on_step_end(self, args, state, control, model, **kwargs):
            if is_edited and control.should_training_stop:
                model.lm_head.weight.data[0].zero_()

    first = run()
    first.train(selecting(first, [0.9], Prunes(), max_steps=2))
    second = run(may_extend=True)
    second.train(trainer := selecting(second, [], max_steps=4))
    (best,) = best_of(second)
    assert (best.value, best.weights.incarnation) == (0.9, 1)
    assert "holds the evaluated weights." in summary(second)
    assert_equal(weights_in(second.directory.model), weights_in(trainer.state.best_model_checkpoint))
    assert bool(second.directory.load_status().uploaded_stage) == is_edited, "an exact copy needs no upload"


def with_counter(trainer):
    """Give a Trainer's model a buffer that counts its training batches."""
    trainer.model.register_buffer("count", torch.zeros(()))
    trainer.model.register_forward_pre_hook(lambda model, _: model.count.add_(model.training) and None)
    return trainer


@pytest.mark.parametrize("has_stand_in", [True, False])
def test_best_model_is_uploaded_and_reaches_an_empty_disk_after_the_run(run, monkeypatch, has_stand_in):
    """A learner that trains alone evaluates steps that are not merged, so the syncer never has those weights."""
    monkeypatch.setattr("hf_diloco.protocol.learner.last_upload._PART_BYTES", 4096)
    if not has_stand_in:
        monkeypatch.setattr(Catalog, "_with_stand_in", lambda self, entry, earlier: entry)
    first = run()
    first.train(trainer := with_counter(selecting(first, [0.9], max_steps=6)))
    weights = weights_in(trainer.state.best_model_checkpoint)
    assert weights["count"] == 2
    assert_equal(weights_in(first.directory.model), weights)
    assert "stored here: the evaluated weights\n" in (first.directory.model / "README.md").read_text()

    shutil.rmtree(first.path / "out")
    second = run(may_extend=True)
    second.train(latecomer := scoring_download(with_counter(selecting(second, [], max_steps=6)), 0.9))
    latecomer.save_model()
    for directory in (second.path / "out", second.directory.model):
        assert_equal(weights_in(directory), weights)
    assert summary(second).endswith("holds the evaluated weights. `hf-diloco export` gives the last model.")


def test_uploaded_model_is_restored_from_the_mirror(run, tmp_path):
    mirror = str(tmp_path / "mirror")
    first = run("old host", mirror=mirror)
    first.train(trainer := as_only_reader(selecting(first, [0.9], max_steps=4)))
    weights = weights_in(trainer.state.best_model_checkpoint)
    shutil.rmtree(first.path)
    shutil.rmtree(tmp_path / "mirror" / "model")  # as if the syncer had died before that upload
    restore_if_empty(restored := RunDirectory(tmp_path / "new host" / "run"), mirror)
    assert_equal(weights_in(restored.model), weights)
    second = run("new host", may_extend=True, mirror=mirror)
    second.train(as_only_reader(scoring_download(selecting(second, [0.6], max_steps=6), 0.9)))
    assert not is_incomplete(second.directory.load_status())
    assert_equal(weights_in(second.directory.model), weights)


def test_upload_is_deleted_when_an_extension_ends_with_a_better_model(run):
    first = run()
    first.train(selecting(first, [0.5], max_steps=4))
    assert (first.directory.evaluated / "uploaded").is_dir()
    second = run(may_extend=True)
    second.train(trainer := selecting(second, [0.9], max_steps=6, eval_steps=6, save_steps=6))
    assert_equal(weights_in(second.directory.model), dict(trainer.model.state_dict()))
    assert not (second.directory.evaluated / "uploaded").exists()


def test_upload_waits_for_room(run, monkeypatch):
    def save_when_told(values, path):
        if not any("upload of the best model waits" in note for note in run.directory.load_status().wait_notes):
            raise OSError(errno.ENOSPC, "No space left on device")
        save_file(values, path)

    run = run()
    monkeypatch.setattr("hf_diloco.storage.uploaded_model.save_file", save_when_told)
    run.train(trainer := as_only_reader(selecting(run, [0.9], max_steps=4)))
    assert not is_incomplete(run.directory.load_status())
    assert_equal(weights_in(run.directory.model), weights_in(trainer.state.best_model_checkpoint))


@pytest.mark.parametrize("cause", ["stop", "signal"])
def test_best_model_does_not_leave_with_a_learner_that_is_stopped(run, monkeypatch, cause):
    class Stops(TrainerCallback):
        def on_step_begin(self, args, state, control, **kwargs):
            if state.global_step == 4 and cause == "signal":
                os.kill(os.getpid(), signal.SIGTERM)
            elif state.global_step == 4:
                StopRequest(first.directory.path).write(DEADLINE_SECONDS)
                wait_until(lambda: first.syncer._run.view.members.suspended_until, "the stop")

    first = run()
    trainer = as_only_reader(selecting(first, [0.9], Stops(), max_steps=40))
    first.thread.start()
    with pytest.raises(SystemExit):
        trainer.train()
    first.end()
    weights = weights_in(trainer.state.best_model_checkpoint)
    shutil.rmtree(first.path / "out")
    second = run()
    second.train(
        successor := as_only_reader(
            scoring_download(selecting(second, [], max_steps=40, eval_steps=20, save_steps=20), 0.9)
        )
    )
    assert not is_incomplete(second.directory.load_status())
    for found in (successor.model.state_dict(), weights_in(second.directory.model)):
        assert_equal(found, weights)


@pytest.mark.parametrize("stored_as", ["upload", "checkpoint"])
def test_damaged_best_model_is_uploaded_again(run, monkeypatch, stored_as):
    first = run()
    first.train(trainer := as_only_reader(selecting(first, [0.9], max_steps=4)))
    evaluated = first.directory.evaluated
    if stored_as == "checkpoint":
        shutil.rmtree(evaluated / "uploaded")
    path = max(evaluated.glob("*/*.safetensors" if stored_as == "checkpoint" else "uploaded/*"), key=os.path.getsize)
    damaged = path.read_bytes()[:-64] + bytes(64)
    path.unlink()
    path.write_bytes(damaged)
    second = run(may_extend=True)
    second.train(as_only_reader(selecting(second, [], max_steps=6)))
    assert any("is damaged" in line["text"] for line in second.lines("warning"))
    assert not is_incomplete(second.directory.load_status())
    assert_equal(weights_in(second.directory.model), weights_in(trainer.state.best_model_checkpoint))


def test_run_is_incomplete_until_the_upload_can_be_stored(run, monkeypatch):
    failing, first = Mock(side_effect=OSError(errno.EIO, "Input/output error")), run()
    with monkeypatch.context() as broken_disk:
        broken_disk.setattr("hf_diloco.storage.uploaded_model.save_file", failing)
        first.train(trainer := as_only_reader(selecting(first, [0.9], max_steps=4)))
    assert failing.call_count == 1
    assert "has kept global weights within about" in summary(first)
    assert not (first.directory.evaluated / "uploaded").exists()
    assert_holds_last_model(first)
    assert re.search("lacks the exact weights.*checkpoint-2.*--extend", summary(first))

    second = run(may_extend=True)
    second.train(as_only_reader(selecting(second, [], max_steps=4)))
    assert not is_incomplete(second.directory.load_status())
    assert_equal(weights_in(second.directory.model), weights_in(trainer.state.best_model_checkpoint))


@pytest.mark.parametrize("deleted", ["_gone-back", "_best"])
def test_script_ends_with_a_model_after_a_cleanup(run, deleted):
    best = crash_both(run(), [0.9])
    weights = weights_in(best)
    second = run()
    is_lost = deleted == "_best"

    def clean_up():
        for path in (best.parent / deleted, *[best] * is_lost):
            shutil.rmtree(path, ignore_errors=True)

    second.train(trainer := selecting(second, [], AtStep(2, clean_up)))
    assert_equal(trainer.model.state_dict(), weights_in(*exported_by(summary(second))) if is_lost else weights)


def test_other_metric_begins_a_new_selection_and_keeps_the_earlier_model(run, caplog):
    own = crash_both(run(), [0.9]).parent
    second = run()
    trainer = selecting(second, [], metric_for_best_model="loss")
    second.train(trainer)
    assert trainer.state.best_metric > 1
    (kept,) = own.glob("_gone-back/checkpoint-2.*")
    assert str(kept) in caplog.text


def test_run_directory_holds_the_selected_model_and_export_gives_the_last(run, tmp_path, monkeypatch):
    monkeypatch.setattr(Leader, "has_peers", True)  # Trainer then evaluates the global model.
    trained = run()
    trained.train(trained.trainer(0, max_steps=3))
    # The best evaluation follows the first step of an extension, so no merge can overtake its checkpoint.
    run = run(may_extend=True, mirror=str(tmp_path / "mirror"))
    trainer = selecting(run, [0.9], eval_steps=1, save_steps=1)
    run.train(trainer)
    for directory in (run.directory.model, tmp_path / "mirror" / "model"):
        assert_equal(weights_in(directory), dict(trainer.model.state_dict()))
    assert re.search("best evaluation: .*accuracy 0.9000", (run.directory.model / "README.md").read_text())
    (last,) = exported_by(f"hf-diloco export {run.directory.path} {tmp_path / 'last'}")
    assert_equal(weights_in(last), run.syncer.model()[0])
    assert not torch.equal(weights_in(last)["lm_head.weight"], trainer.model.lm_head.weight)


@pytest.mark.parametrize("loads_best", [True, False])
def test_summary_leads_to_the_best_model_after_early_stopping(run, loads_best):
    run = run()
    trainer = selecting(run, [0.5, 0.9], EarlyStoppingCallback(2), load_best_model_at_end=loads_best)
    run.train(trainer)
    text = summary(run)
    assert "accuracy 0.9000 (the global model at step 4)" in text
    assert ("`hf-diloco export` gives the last model" in text) == loads_best
    assert ("does not hold the model that the script selected" in text) == len(exported_by(text)) == (not loads_best)
    assert "Last evaluation by the script, before the last merges" in text
    assert "local parameters" not in text
    assert "--extend" not in text


def test_time_limit_after_a_worse_evaluation_is_extended_with_the_same_best_model(run):
    first = run()
    trainer = selecting(first, [0.9], AtStep(4, lambda: setattr(trainer.control, "should_training_stop", True)))
    first.train(as_only_reader(trainer))
    assert "--extend" in summary(first)
    second = run(may_extend=True)
    extension = selecting(second, [0.6])
    second.train(as_only_reader(extension))
    assert "--extend" not in summary(second)
    assert [one.value for one in best_of(second)] == [0.9]
    assert_equal(extension.model.state_dict(), dict(trainer.model.state_dict()))


def test_extension_that_selects_no_model_ends_with_its_last_one(run):
    first = run()
    first.train(selecting(first, [0.9], max_steps=4))
    second = run(may_extend=True)
    second.train(trainer := second.trainer(0, max_steps=8))
    assert_equal(weights_in(second.directory.model), dict(trainer.model.state_dict()))


@pytest.mark.parametrize("logging_steps", [4, 100])
def test_summary_has_the_loss_of_the_last_steps_and_the_card_names_the_optimizer(run, logging_steps):
    run, losses = run(), []
    trainer = run.trainer(0, max_steps=-1, num_train_epochs=1.5, logging_steps=logging_steps)
    trainer.model.register_forward_hook(lambda module, inputs, output: losses.append(output.loss.item()))
    run.train(trainer)
    last = losses[4:] if logging_steps == 4 else losses[1:]
    assert run.directory.load_status().training_loss == pytest.approx(sum(last) / len(last))
    assert "inner optimizer: AdamW with" in (run.directory.model / "README.md").read_text()


def test_last_evaluation_reaches_every_output_and_follows_the_history(run):
    run = run(expected_learners=2)
    trainers = [run.trainer(who, max_steps=12, eval_strategy="steps", eval_steps=1) for who in (0, 1)]
    run.train(*trainers)
    directory, loss = run.directory, trainers[0].evaluate()["eval_loss"]
    for text in (summary(run), evaluation_line(directory.load_status()), (directory.model / "README.md").read_text()):
        assert f"loss {loss:.4f} (the final global model)" in text
    curves = {trace.name: trace.y for trace in overview(Timeline().read(read_events(directory.tape))).data}
    assert curves["held-out, global model"][-1] == pytest.approx(loss)
    assert len(curves["held-out, a learner's model"]) > 1

    final = latest_run(directory)
    assert script_results(final.catalog(final.history(directory.tape))) == directory.load_status().script_results
    assert script_results(extended(directory, final, final.run_spec).catalog()).latest.model != "final"
    assert branched(directory, final, "other", 0).facts.scores == Scores()


def test_evaluation_after_the_training_reaches_the_summary_and_the_card(run):
    run = run()
    trainer = run.trainer(0, do_eval=True)
    run.thread.start()
    trainer.train()
    trainer.evaluate(trainer.train_dataset)
    loss = trainer.evaluate()["eval_loss"]
    run.thread.join(DEADLINE_SECONDS)
    for text in (summary(run), (run.directory.model / "README.md").read_text()):
        assert f"loss {loss:.4f} (the final global model)" in text


@pytest.mark.parametrize("is_replaced", [False, True])
def test_loss_of_other_weights_is_not_taken_for_that_of_the_final_model(run, is_replaced):
    run = run()
    trainer = run.trainer(0, do_eval=True)
    run.thread.start()
    trainer.train()
    if is_replaced:
        trainer.model = trainer.model_wrapped = copy.deepcopy(trainer.model)
    trainer.model.load_state_dict({name: value / 2 for name, value in trainer.model.state_dict().items()})
    trainer.evaluate()
    run.thread.join(DEADLINE_SECONDS)
    assert not run.thread.is_alive()
    assert run.directory.load_status().script_results.latest is None


def test_syncer_ends_although_a_script_never_takes_its_last_evaluation(run, monkeypatch):
    monkeypatch.setattr("hf_diloco.syncer.learners.score_reports._UNCERTAIN_SECONDS", 0.0)
    run = run()
    trainer = run.trainer(0, do_eval=True)
    run.thread.start()
    trainer.train()
    run.thread.join(DEADLINE_SECONDS)
    assert not run.thread.is_alive()
    assert "eval_loss" in trainer.evaluate()


class InLastEvaluation(TrainerCallback):
    """Calls a function once, when the syncer has exported the final model and its score is still unknown."""

    def __init__(self, run, function):
        self._run, self._function = run, function

    def on_prediction_step(self, args, state, control, **kwargs):
        if state.global_step == state.max_steps and self._function:
            wait_until((self._run.directory.model / "model.safetensors").exists, "the export")
            function, self._function = self._function, None
            function()


@pytest.mark.parametrize("last_accuracy", [0.4, 0.9])
def test_last_score_and_best_model_are_repeated_on_a_new_connection(run, last_accuracy):
    run = run()
    breaks = InLastEvaluation(run, lambda: run.hub.drop(0, "the network failed"))
    run.train(trainer := as_only_reader(selecting(run, [0.5, last_accuracy], breaks, max_steps=4)))
    assert [one.value for one in best_of(run)] == [max(0.5, last_accuracy)]
    assert_equal(weights_in(run.directory.model), dict(trainer.model.state_dict()))
    assert not is_incomplete(run.directory.load_status())


@pytest.mark.parametrize("last_accuracy", [0.4, 0.9])
def test_final_model_stays_until_its_score_is_known(run, monkeypatch, caplog, last_accuracy):
    monkeypatch.setattr("hf_diloco.syncer.learners.score_reports.RECONNECT_SECONDS", 0.0)
    first = run()
    crashes = InLastEvaluation(first, Mock(side_effect=MemoryError))
    trainer = as_only_reader(selecting(first, [0.5], crashes, max_steps=4))
    first.thread.start()
    with pytest.raises(MemoryError):
        trainer.train()
    adapter(trainer).close()
    first.thread.join(DEADLINE_SECONDS)
    final, earlier = weights_in(first.directory.model), weights_in(trainer.state.best_model_checkpoint)
    assert_equal(trainer.model.state_dict(), final)
    assert is_incomplete(first.directory.load_status())
    assert re.search("holds the final model, whose score has not arrived.*accuracy 0.5.*--extend", summary(first))

    second = run(may_extend=True)
    second.train(latecomer := as_only_reader(selecting(second, [last_accuracy], max_steps=4)))
    assert not is_incomplete(second.directory.load_status())
    for found in (latecomer.model.state_dict(), weights_in(second.directory.model)):
        assert_equal(found, final if last_accuracy > 0.5 else earlier)
    assert "cannot load" not in caplog.text


def test_last_model_can_be_the_best_until_a_rollback_undoes_it(run):
    run = run()
    run.train(selecting(run, [0.1, 0.2, 0.3, 0.4, 0.5, 0.6]))
    assert "accuracy 0.6000 (the final global model)" in summary(run).splitlines()[-1]
    final = latest_run(run.directory)
    earlier = replace(final, facts=replace(final.facts, outer_step=5, bytes_sent=0))
    facts = rolled_back(run.directory, final, earlier, skips_data=False).facts
    assert facts.bytes_sent == final.facts.bytes_sent > 0, "traffic cannot be undone"
    scores = final.history(run.directory.tape).scores.rolled_back(5, Scores())
    assert {one.value for one in (*scores.recent, *scores.entries)} == {0.1, 0.2}


def test_summary_repeats_a_difference_that_was_only_reported(run, monkeypatch):
    crash_both(run(), [], merges_steps=True)  # A dataset that was never trained on may change without a notice.
    second = run()
    trainer = selecting(second, [])
    trainer.train_dataset = make_data(50)
    monkeypatch.setenv("HF_DILOCO_OWN_DATA", "1")
    with pytest.warns(UserWarning, match="The new one is read from its start"):
        second.train(trainer)
    assert "The new one is read from its start" in summary(second)
    assert "Learner restarts: 1" in summary(second)


def test_run_of_another_length_continues_the_selection(run):
    weights = weights_in(crash_both(run(), [0.9]))
    second = run(total_steps=14)
    trainer = selecting(second, [0.6], max_steps=14)
    second.train(trainer)
    assert [one.value for one in best_of(second)] == [0.9]
    assert_equal(trainer.model.state_dict(), weights)


def test_streamed_evaluation_set_is_identified_by_its_examples(tmp_path):
    def stage(data, length):
        trainer.eval_dataset = data
        return EvaluationStage.of(trainer, f"run/0/{length}").name

    trainer, stream = make_trainer(tmp_path, **SELECTS), make_data().to_iterable_dataset()
    assert stage(stream, 10) == stage(stream, 20) != stage(stream.skip(20), 20)
    assert stage(object(), 10) != stage(object(), 20), "unknown data may change with an extension"


def test_stage_with_another_evaluation_set_selects_a_new_model(run):
    own = crash_both(run(), [0.9]).parent
    second = run()
    trainer = selecting(second, [0.6])
    trainer.eval_dataset = [trainer.eval_dataset[0]] * len(trainer.eval_dataset)
    second.train(trainer)
    assert trainer.state.best_metric == 0.6
    assert list(own.glob("_gone-back/checkpoint-2.*/model.safetensors"))
    text = summary(second)
    assert re.findall(r"(Best model.*?): .*accuracy (0..)", text) == [
        ("Best model", "0.6"),
        ("Best model of another stage or evaluation set", "0.9"),
    ]
    assert len(exported_by(text)) == 1, "RUN_DIR/model holds that of the latest stage"


def test_run_ends_with_the_saved_checkpoint_if_nobody_has_the_weights_of_the_best_evaluation(run):
    run = run()
    trainer = selecting(run, [0.5, 0.6, 0.9], save_steps=4, max_steps=8)
    run.train(trainer)
    results = run.directory.load_status().script_results
    assert [(one.value, one.checkpoint) for one in results.best] == [(0.6, trainer.state.best_model_checkpoint)]
    assert_equal(weights_in(run.directory.model), weights_in(trainer.state.best_model_checkpoint))
    assert re.search("Best model: .*accuracy 0.6.*\n.*\n.*scored better: .*accuracy 0.9", summary(run))
    assert run.directory.load_status().missing_best is None, "the script has chosen not to keep it"
    from_tape = latest_run(run.directory).catalog(read_history(run.directory.tape))
    assert script_results(from_tape) == results
