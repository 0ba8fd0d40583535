"""Tests that the final model is saved to the script's output_dir and pushed to the Hub exactly once."""

import os
import threading
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from huggingface_hub import HfApi
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from trainers import DEADLINE_SECONDS, make_model, make_trainer, plugin
from transformers import TrainerCallback

from hf_diloco import DiLoCoCallback, last_checkpoint
from hf_diloco.errors import DiLoCoError
from hf_diloco.integrations.shared.saving import results
from hf_diloco.integrations.shared.saving.results import Result, adopt_weights, staged
from hf_diloco.integrations.shared.saving.saves import SaveGuard
from hf_diloco.integrations.shared.shutdown import Shutdown
from hf_diloco.integrations.trainer.saving.directories import REPLAY_OUTPUTS
from hf_diloco.learner.result_record import RECORD, priority

pytestmark = [pytest.mark.fast, pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing`:FutureWarning")]


def weights(directory):
    return {name: tensor.clone() for name, tensor in load_file(Path(directory) / "model.safetensors").items()}


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.fixture
def hub(monkeypatch):
    """Record the calls that the Trainer makes to the Hub."""
    calls = SimpleNamespace(repositories=set(), uploads=[])

    def create_repo(repo_id, **_):
        calls.repositories.add(repo_id)
        return SimpleNamespace(repo_id=repo_id)

    def upload_folder(*, repo_id, folder_path, **_):
        calls.uploads.append((repo_id, weights(folder_path)))

    for function in (create_repo, upload_folder):
        monkeypatch.setattr(HfApi, function.__name__, staticmethod(function))
        monkeypatch.setattr(f"transformers.trainer.{function.__name__}", function, raising=False)  # older releases
    return calls


class StopsEarly(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        control.should_training_stop = True


@pytest.mark.parametrize(
    ("arguments", "method", "repository"),
    [
        ({"push_to_hub": True}, "save_model", "out"),
        ({"push_to_hub": True, "hub_model_id": "team/model"}, "push_to_hub", "team/model"),
        ({}, "push_to_hub", "out"),
    ],
)
def test_global_model_is_saved_and_uploaded_once_if_learner_0_leaves(run, hub, arguments, method, repository):
    run = run(expected_learners=3)
    early = run.trainer(0, StopsEarly(), **arguments)
    first = run.trainer(1, save_strategy="steps", save_steps=3, **arguments)
    second = run.trainer(2, **arguments)
    run.train(early, first, second)
    assert not hub.uploads
    for trainer in (early, first, second):
        assert trainer.args.push_to_hub == ("push_to_hub" in arguments)
        getattr(trainer, method)()
    ((name, uploaded),) = hub.uploads
    assert hub.repositories == {name} == {repository}
    for found in (uploaded, weights(run.path / "out"), weights(run.path / "out" / "learner-2")):
        assert_same(found, weights(run.directory.model))
    assert [path.name for path in (run.path / "out").glob("checkpoint-*")] == ["checkpoint-6"]


def test_stale_model_files_are_removed(tmp_path, scripted):
    out = tmp_path / "out"
    (out / "learner-2").mkdir(parents=True)
    for name in ("learner-2/adapter_config.json", "model.safetensors.index.json", "config.json", "notes.txt"):
        (out / name).write_text("old")
        os.utime(out / name, (1, 1))
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()))
    trainer.train()
    trainer.create_model_card()
    trainer.save_model()
    assert [path.name for path in out.glob("*.*") if path.read_bytes() == b"old"] == ["notes.txt"]
    assert "\n# out\n" in (out / "README.md").read_text()


def test_model_is_not_copied_if_output_dir_is_learner_directory(tmp_path, scripted):
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), output_dir=str(tmp_path / "learner-2"))
    trainer.train()
    trainer.save_model()
    assert os.listdir(tmp_path) == ["learner-2"]


def test_copy_error_reports_original_model_path(tmp_path, scripted):
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()))
    trainer.train()
    (tmp_path / "out" / "config.json").mkdir()
    with pytest.raises(DiLoCoError, match=r"intact in .*learner-2"):
        trainer.save_model()
    (tmp_path / "out" / "config.json").rmdir()
    trainer.save_model()
    assert_same(weights(tmp_path / "out"), weights(trainer.args.output_dir))


def test_replay_does_not_access_original_outputs(tmp_path, scripted, monkeypatch):
    out = tmp_path / "out"
    make_trainer(tmp_path, DiLoCoCallback(plugin()), save_strategy="steps").train()
    before = {path: path.stat().st_mtime_ns for path in out.rglob("*")}
    monkeypatch.setenv("HF_DILOCO_SYNCER", "localhost:29600")
    monkeypatch.setenv("HF_DILOCO_LEARNER_ID", "2")
    assert last_checkpoint(str(out)) == str(out / "learner-2" / "checkpoint-6")

    monkeypatch.setenv(REPLAY_OUTPUTS, str(tmp_path / "replay"))
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), save_strategy="steps")
    assert [last_checkpoint(str(path)) for path in (out, out / "learner-2", trainer.args.output_dir)] == [None] * 3
    trainer.train()
    trainer.save_model()
    assert last_checkpoint(str(out)) == str(tmp_path / "replay" / "learner-2" / "checkpoint-6")
    assert {path: path.stat().st_mtime_ns for path in out.rglob("*")} == before


@pytest.mark.parametrize("place", ["out", "out/final", "elsewhere"])
@pytest.mark.parametrize("method", ["save_model", "save_pretrained"])
@pytest.mark.conformance
def test_earlier_model_never_overwrites_the_final_one(tmp_path, scripted, method, place):
    early = make_trainer(tmp_path, DiLoCoCallback(plugin(0)), StopsEarly())
    last = make_trainer(tmp_path, DiLoCoCallback(plugin(1)))
    early.train()
    last.train()
    for trainer in (early, last, early):
        getattr(trainer if method == "save_model" else trainer.model, method)(tmp_path / place)
    assert_same(weights(tmp_path / place), last.model.state_dict())
    assert_same(weights(tmp_path / place / "learner-0"), early.model.state_dict())
    assert [path.name for path in (tmp_path / place).glob(".*")] == [RECORD]
    assert priority(tmp_path / place / "model.safetensors") > priority(tmp_path / place / "learner-0" / "config.json")


def test_second_training_run_overwrites_saved_model(tmp_path, scripted):
    for callbacks in ([], [StopsEarly()]):
        trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), *callbacks)
        trainer.train()
        trainer.save_model()
        assert_same(weights(tmp_path / "out"), trainer.model.state_dict())


@pytest.mark.conformance
def test_editing_index_file_preserves_model_shards(tmp_path, scripted):
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()))
    trainer.train()
    trainer.model.save_pretrained(trainer.args.output_dir, max_shard_size="5KB")
    index = Path(trainer.args.output_dir, "model.safetensors.index.json")
    index.write_text(index.read_text() + "\n")
    for path in (index, next(index.parent.glob("model-00001-*"))):
        os.utime(path, ns=(0, path.stat().st_mtime_ns + 1))
    trainer.save_state()
    assert (tmp_path / "out" / index.name).read_text() == index.read_text()
    assert_same(type(trainer.model).from_pretrained(tmp_path / "out").state_dict(), trainer.model.state_dict())


def test_trainer_that_trained_longest_keeps_its_result(tmp_path, scripted):
    scripted.run_key = "a/0/3"
    for learner_id, scripted.starts_at in enumerate([4, 0, 5]):
        trainer = make_trainer(tmp_path, DiLoCoCallback(plugin(learner_id)))
        trainer.train()
        Path(trainer.args.output_dir, "average.txt").write_text(str(learner_id))
        trainer.save_model()
    assert (tmp_path / "out" / "average.txt").read_text() == "1"


def test_copies_of_a_model_can_be_guarded(tmp_path):
    model = make_model()
    for num_steps in (9, 2):
        result = Result(True, joined_at=0.0, num_steps=num_steps)
        guard = SaveGuard(model, 0, lambda result=result: result, is_writer=True, with_copies=True)
        make_model(num_steps).save_pretrained(tmp_path)
        guard.close()
    assert_same(weights(tmp_path), make_model(9).state_dict())


def test_weight_files_saved_one_by_one_are_all_kept(tmp_path):
    names = ["model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors", "model.safetensors"]
    for name in names:
        with staged(tmp_path, 0, Result(True, joined_at=0.0)) as staging:
            (staging / name).write_text(name)
    assert [path.read_text() for path in sorted(tmp_path.glob("model*"))] == names


@pytest.mark.parametrize(("is_preempted", "level"), [(True, "WARNING"), (False, "INFO")])
def test_checkpoint_of_a_requested_stop_is_no_warning(caplog, is_preempted, level):
    caplog.set_level("INFO", "hf_diloco")
    shutdown = Mock(_preemption=Mock(requested=lambda: is_preempted))
    Shutdown.exit(shutdown, lambda: "checkpoint-2", lambda: None)
    assert [one.levelname for one in caplog.records if "saved in checkpoint-2" in one.getMessage()] == [level]


def test_global_model_is_not_restored_if_another_rank_loaded_best():
    ranks, learner = SimpleNamespace(any=lambda _: True), SimpleNamespace(put_back=pytest.fail)
    Shutdown.keep_global(SimpleNamespace(holds_global=True, _ranks=ranks, _learner=learner), None)


def lora(seed=0):
    return get_peft_model(make_model(seed), LoraConfig(r=2, target_modules=["q_proj"]))


def test_local_adapter_of_second_rank_never_overwrites_global_adapter(tmp_path):
    saved = []
    for learner_id, result in enumerate([Result(True, joined_at=0.0), Result(False, joined_at=0.0)]):
        model = lora(learner_id)
        guard = SaveGuard(model, learner_id, lambda result=result: result, is_writer=learner_id == 0)
        model.save_pretrained(tmp_path)
        guard.close()
        saved.append((tmp_path / "adapter_model.safetensors").read_bytes())
    assert saved[0] == saved[1] != (tmp_path / "learner-1" / "adapter_model.safetensors").read_bytes()


def keeps_best(tmp_path, learner_id, errors, *callbacks, link=None, **arguments):
    """Create a Trainer that evaluates at every step, with the given results, and loads the best model at the end."""
    best = {"load_best_model_at_end": True, "metric_for_best_model": "error", "greater_is_better": False}
    steps = {"eval_strategy": "steps", "eval_steps": 1, "save_strategy": "steps", "save_steps": 1, **arguments}
    callback = DiLoCoCallback(plugin(learner_id), link=link)
    trainer = make_trainer(tmp_path, callback, *callbacks, model=make_model(learner_id), **best, **steps)
    trainer.compute_metrics = lambda _: {"error": errors[trainer.state.global_step - 1]}
    return trainer


@pytest.mark.parametrize(
    ("run_key", "is_deleted", "winner"), [("a/2", False, 0), ("a/2", True, 1), ("a/4", False, 1), ("", False, 1)]
)
def test_late_learner_keeps_better_model_of_the_same_run(tmp_path, scripted, monkeypatch, run_key, is_deleted, winner):
    trainers = []
    for learner_id, key in enumerate(("a/2", run_key)):
        monkeypatch.setattr(scripted, "run_key", key)
        trainers.append(keeps_best(tmp_path, learner_id, [0.5 + learner_id] * 2, max_steps=2))
        trainers[-1].train()
        shared = Path(trainers[-1].args.output_dir).parent
        if is_deleted:
            (shared / "model.safetensors").unlink(missing_ok=True)
        trainers[-1].save_model()
    assert_same(weights(shared), weights(trainers[winner].args.output_dir))


def test_best_checkpoint_is_ranked_by_its_own_score(tmp_path, scripted):
    trainer = keeps_best(tmp_path, 0, [0.9, 0.5, 0.1, 0.7], save_steps=2, max_steps=4)
    trainer.train()
    trainer.save_model()
    assert priority(tmp_path / "out" / "model.safetensors") == (3, -0.5)


def test_learners_that_all_stop_early_save_the_global_model_and_one_uploads_it(run, hub):
    class StopsLater(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            control.should_training_stop |= state.global_step >= 5

    run = run(expected_learners=2)
    stops = enumerate([StopsEarly(), StopsLater()])
    trainers = [run.trainer(who, stop, max_steps=50, output_dir=str(run.path / f"host-{who}")) for who, stop in stops]
    run.train(*trainers)
    for who, trainer in enumerate(trainers):
        trainer.push_to_hub()
        assert_same(weights(run.path / f"host-{who}"), weights(run.directory.model))
    ((_, uploaded),) = hub.uploads
    assert_same(uploaded, weights(run.directory.model))


@pytest.mark.parametrize("winner", [0, 1])
def test_machine_with_the_best_model_uploads_it(run, hub, winner):
    def selecting(who):
        intervals = {"eval_strategy": "steps", "eval_steps": 1, "save_strategy": "steps", "save_steps": 1}
        best = {"load_best_model_at_end": True, "metric_for_best_model": "accuracy"}
        output_dir = str(run.path / f"host-{who}")
        trainer = run.trainer(who, BeginsTogether(), max_steps=8, output_dir=output_dir, **intervals, **best)
        accuracies = iter([0.9 if who == winner else 0.5])
        trainer.compute_metrics = lambda _: {"accuracy": next(accuracies, 0.1)}
        return trainer

    class BeginsTogether(TrainerCallback):
        def on_save(self, args, state, control, **kwargs):
            if state.global_step == 1:
                barrier.wait(DEADLINE_SECONDS)

    run, barrier = run(expected_learners=2), threading.Barrier(2)
    trainers = [selecting(who) for who in range(2)]
    run.train(*trainers)
    trainers[1 - winner].push_to_hub()
    assert not hub.uploads
    trainers[winner].push_to_hub()
    ((_, uploaded),) = hub.uploads
    assert trainers[winner].state.best_metric == 0.9
    assert_same(uploaded, weights(trainers[winner].state.best_model_checkpoint))


def test_better_model_of_a_learner_that_has_left_is_uploaded_by_the_last_one(tmp_path, scripted, hub):
    scripted.run_key = "a/2"
    early = keeps_best(tmp_path, 0, [0.5], StopsEarly(), push_to_hub=True)
    last = keeps_best(tmp_path, 1, [0.7], max_steps=1, push_to_hub=True)
    for trainer in (early, last):
        trainer.train()
        trainer.save_model()
    ((_, uploaded),) = hub.uploads
    for found in (uploaded, weights(tmp_path / "out")):
        assert_same(found, early.model.state_dict())


def finished_learners(paths, scripted, errors, **arguments):
    """Train one learner for each error. Their best models differ, and the syncer chooses learner 0 to upload."""
    trainers = []
    scripted.run_key = "a/2"
    for learner_id, (path, error) in enumerate(zip(paths, errors, strict=True)):
        scripted.uploads = learner_id == 0
        trainers.append(keeps_best(path, learner_id, [error, 1.0], max_steps=2, push_to_hub=True, **arguments))
        trainers[-1].train()
    return trainers


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0)])
def test_hub_gets_the_best_model_of_output_dir(tmp_path, scripted, hub, order):
    trainers = finished_learners([tmp_path] * 3, scripted, [0.7, 0.5, 0.6])
    for learner_id in order:
        trainers[learner_id].save_model()
    assert len(hub.uploads) == (2 if order[0] == 0 else 1)
    for found in (hub.uploads[-1][1], weights(tmp_path / "out")):
        assert_same(found, trainers[1].model.state_dict())
    for _ in range(2):  # scripts push again, with arguments for the model card
        hub.uploads.clear()
        trainers[1].push_to_hub()
        assert len(hub.uploads) == 1


def test_background_upload_of_a_worse_model_cannot_arrive_after_the_best(tmp_path, scripted, hub, monkeypatch):
    class SlowUpload(Future):
        """Arrives only when someone waits for it."""

        def __init__(self, *, folder_path, **_):
            super().__init__()
            self.weights = weights(folder_path)

        def exception(self, timeout=None):
            if not self.done():
                hub.uploads.append(self.weights)
                self.set_result(None)
            return super().exception(timeout)

    monkeypatch.setattr(HfApi, "upload_folder", staticmethod(SlowUpload))
    monkeypatch.setattr("transformers.trainer.upload_folder", SlowUpload, raising=False)
    worse, best = finished_learners([tmp_path] * 2, scripted, [0.7, 0.5])
    uploads = [trainer.push_to_hub(blocking=False) for trainer in (worse, best)]
    for upload in reversed(uploads):
        assert upload.exception() is None
    assert_same(hub.uploads[-1], best.model.state_dict())


@pytest.mark.parametrize(("places", "errors"), [("aa", [0.5, 0.5]), ("ab", [0.7, 0.5])])
def test_only_chosen_learner_uploads_if_scores_tie_or_output_dirs_differ(tmp_path, scripted, hub, places, errors):
    trainers = finished_learners([tmp_path / place for place in places], scripted, errors)
    for trainer in trainers:
        trainer.push_to_hub()
    ((_, uploaded),) = hub.uploads
    assert_same(uploaded, trainers[0].model.state_dict())


def test_upload_waits_for_its_turn_after_the_save(tmp_path, scripted, hub, monkeypatch):
    def flock(descriptor, operation):
        if os.path.samefile(descriptor, lock):
            events.append((operation, len(hub.uploads)))

    (trainer,) = finished_learners([tmp_path], scripted, [0.5], ddp_timeout=0)
    events, lock = [], tmp_path / "out" / ".hf-diloco-upload.lock"
    lock.touch()
    monkeypatch.setattr(trainer, "_save", lambda *args, save=trainer._save: (events.append("save"), save(*args)))
    monkeypatch.setattr(results, "fcntl", SimpleNamespace(flock=flock, LOCK_EX="blocking"))
    trainer.push_to_hub()
    assert events == ["save", "save", ("blocking", 0)]  # with FSDP, the other ranks take part in each save
    assert len(hub.uploads) == 1


@pytest.mark.parametrize(("learner_id", "is_main"), [(0, False), (1, True)], ids=["other rank", "worse learner"])
def test_ranks_that_do_not_upload_save_as_often(tmp_path, scripted, hub, monkeypatch, learner_id, is_main):
    trainer = finished_learners([tmp_path] * 2, scripted, [0.5, 0.7])[learner_id]
    saves = []
    monkeypatch.setattr(trainer, "is_world_process_zero", lambda: is_main)
    monkeypatch.setattr(trainer, "_save", saves.append)
    trainer.push_to_hub()
    assert len(saves) == 2
    assert not hub.uploads


def test_change_to_the_model_during_push_to_hub_is_uploaded(tmp_path, scripted, hub, monkeypatch):
    (trainer,) = finished_learners([tmp_path], scripted, [0.5])

    def change_model(*args, init_hf_repo=trainer.init_hf_repo, **kwargs):
        trainer.model.lm_head.weight.data.fill_(3)
        init_hf_repo(*args, **kwargs)

    trainer.hub_model_id = None  # so that push_to_hub calls init_hf_repo before it saves
    monkeypatch.setattr(trainer, "init_hf_repo", change_model)
    trainer.push_to_hub()
    ((_, uploaded),) = hub.uploads
    assert uploaded["lm_head.weight"].eq(3).all()


def test_adopted_weights_replace_those_with_another_layout(tmp_path):
    own, better = tmp_path / "learner-0", make_model(1)
    with staged(tmp_path, 1, Result(True, joined_at=0.0, score=0.5)) as staging:
        better.save_pretrained(staging, max_shard_size="5KB")
    make_model(0).save_pretrained(own)
    adopt_weights(own, tmp_path, Result(True, joined_at=0.0, score=0.7))
    assert_same(type(better).from_pretrained(own).state_dict(), better.state_dict())


def test_model_card_lists_only_the_metrics_of_the_script(tmp_path, scripted):
    trainer = keeps_best(tmp_path, 0, [0.5, 0.7], max_steps=2)
    trainer.train()
    trainer.create_model_card()
    card = (tmp_path / "out" / "README.md").read_text()
    assert "- Error: 0.7" in card
    assert "Global Model" not in card
    assert any("eval_of_global_model" in logs for logs in trainer.state.log_history)


def train_alone(run, errors, **arguments):
    """Train and save as the only learner of a run, and return the learner's model."""
    trainer = keeps_best(run.path, 0, errors, link=lambda: run.hub.connect(0), **arguments)
    run.train(trainer)
    trainer.save_model()
    return trainer.model.state_dict()


def test_resume_that_trains_nothing_keeps_and_uploads_best_model(run, hub):
    best = train_alone(first := run(), [0.9, 0.5, 0.8], max_steps=3)
    assert not torch.equal(best["lm_head.weight"], first.syncer.model()[0]["lm_head.weight"])
    train_alone(run(may_extend=True), [0.8] * 3, max_steps=3, push_to_hub=True)
    ((_, uploaded),) = hub.uploads
    for found in (uploaded, weights(first.path / "out")):
        assert_same(found, best)


def test_result_after_rollback_replaces_better_discarded_model(run):
    discarded = train_alone(first := run(keep_checkpoints=100), [0.1, 0.2, 0.3], max_steps=3)
    kept = train_alone(run(keep_checkpoints=100, go_back_to=0), [0.9, 0.5, 0.7], max_steps=3)
    assert not torch.equal(kept["lm_head.weight"], discarded["lm_head.weight"])
    assert_same(weights(first.path / "out"), kept)
