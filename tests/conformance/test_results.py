"""Tests that the best model and saved files are in the same locations as under DDP."""

from pathlib import Path

import pytest
from observed_script import Observer, adapter, digest, make_model, make_trainer, saved_digest
from transformers import EarlyStoppingCallback, TrainerCallback
from two_ways import intended, under_ddp, under_learners

pytestmark = [
    pytest.mark.conformance,
    pytest.mark.distributed,
]

ERRORS = [0.9, 0.5, 0.7, 0.8, 0.9, 1.0]  # by epoch


def keeps_best(worker, *, patience):
    """Train with scripted eval metrics that are best after the second epoch.

    Learner 1 reports slightly worse metrics than learner 0 and saves its model last.
    """
    observer, is_global = Observer(), []

    def compute_metrics(prediction):
        if worker.is_learner:
            learner = adapter(trainer).member.learner
            values = [(fragment, learner._value(fragment.index)) for fragment in learner._fragments]
            is_global.append(all(learner._parameters.holds(*pair) for pair in values))
        return {"error": ERRORS[round(trainer.state.epoch) - 1] + 0.01 * worker.index * worker.is_learner}

    strategies = {"eval_strategy": "epoch", "save_strategy": "epoch", "save_total_limit": 2}
    best = {"load_best_model_at_end": True, "metric_for_best_model": "error", "greater_is_better": False}
    trainer = make_trainer(worker, observer, EarlyStoppingCallback(patience), num_train_epochs=6, **strategies, **best)
    trainer.compute_metrics = compute_metrics
    worker.attach(trainer)
    trainer.train()
    if worker.is_learner and worker.index == 1:
        worker.wait("saved")
    trainer.save_model()
    worker.signal("saved")
    return {**observer.record, "model": digest(trainer.model), "is_global": is_global}


@pytest.mark.parametrize("patience", [9, 2])
def test_best_model_is_loaded_and_saved(tmp_path, patience):
    ranks = under_ddp(tmp_path, keeps_best, patience=patience)
    learners = under_learners(tmp_path, keeps_best, patience=patience)
    intended("Best model")
    for name, records in (("ddp", ranks), ("learners", learners)):
        assert [record["model"] for record in records] == [record["evaluated"][1] for record in records]
        assert saved_digest(tmp_path / name / "out") == records[0]["model"]
    for learner in learners:
        assert all(learner["is_global"])
        assert len(learner["evaluated"]) >= len(ranks[0]["evaluated"])


def saves_and_reloads(worker):
    """Write a file to `output_dir` before training, as ms-swift does, then save the model and reload it from there."""
    out, found = worker.path / "out", []

    class LooksNextToCheckpoint(TrainerCallback):
        def on_save(self, args, state, control, **kwargs):
            found.append((Path(args.output_dir) / "args.json").read_text())

    if worker.index == 0:
        make_model().save_pretrained(out)  # an earlier model
        (out / "args.json").write_text("{}")
    trainer = make_trainer(worker, LooksNextToCheckpoint(), max_steps=4, save_strategy="steps")
    worker.attach(trainer)
    trainer.train()
    if not trainer.is_world_process_zero():
        return None
    trainer.model.save_pretrained(trainer.args.output_dir)
    return {"found": found, "reloads_own_model": saved_digest(out) == digest(trainer.model)}


def test_output_dir_is_up_to_date_after_save(tmp_path):
    expected = under_ddp(tmp_path, saves_and_reloads)[0]
    assert expected == {"found": ["{}"], "reloads_own_model": True}
    intended("Main process")
    assert under_learners(tmp_path, saves_and_reloads) == [expected] * 2
