"""Tests that the last checkpoint is in the ``output_dir`` of the script, and that no learner resumes from that link."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from test_distributed_data import learner, table
from transformers import trainer_utils

from hf_diloco import last_checkpoint
from hf_diloco.integrations.shared.position import GONE_BACK

pytestmark = pytest.mark.fast

SAVES = {"save_strategy": "steps", "save_steps": 4}


def assert_is_final(checkpoint, trainer):
    saved = load_file(checkpoint / "model.safetensors")
    torch.testing.assert_close(saved, dict(trainer.model.state_dict()), rtol=0, atol=0)


@pytest.mark.parametrize("has_links", [True, False])
def test_two_learners_leave_the_final_model_under_the_name_of_max_steps(run, monkeypatch, has_links):
    def refuse(*args, **kwargs):
        raise PermissionError

    if not has_links:
        monkeypatch.setattr(Path, "symlink_to", refuse)
    run = run(recipe_learners=1, expected_learners=2)
    trainers = [learner(run, who, table(64), max_steps=10, **SAVES) for who in range(2)]
    run.train(*trainers)
    out = run.path / "out"
    assert [path.name for path in out.glob("checkpoint-*")] == ["checkpoint-10"]
    assert_is_final(out / "checkpoint-10", trainers[0])
    assert not (out / GONE_BACK).exists()


def test_checkpoint_of_plain_training_is_kept_but_not_taken_for_the_result(run):
    run = run()
    out = run.path / "out"
    (plain := learner(run, None, table(64), max_steps=4, learning_rate=0.1, **SAVES)).train()
    run.train(joined := learner(run, 0, table(64), max_steps=4, **SAVES))
    assert_is_final(out / "checkpoint-4", joined)
    (kept,) = (out / GONE_BACK).iterdir()
    assert_is_final(kept, plain)


def test_extension_removes_the_link_to_a_deleted_checkpoint(run):
    for max_steps in 4, 8:
        part = run(may_extend=True)
        trainer = learner(part, 0, table(64), max_steps=max_steps, save_total_limit=1, **SAVES)
        part.train(trainer, resume_from_checkpoint=max_steps > 4)
    assert [path.name for path in (part.path / "out").glob("checkpoint-*")] == ["checkpoint-8"]


def test_new_learner_does_not_resume_the_checkpoint_of_another(run, monkeypatch):
    run = run()
    run.train(learner(run, 0, table(64), max_steps=4, **SAVES))
    out = run.path / "out"
    assert trainer_utils.get_last_checkpoint(out) == str(out / "checkpoint-4")
    monkeypatch.setenv("HF_DILOCO_SYNCER", "whole-data:1")
    monkeypatch.setenv("HF_DILOCO_LEARNER_ID", "1")
    assert trainer_utils.get_last_checkpoint(out) is None
    assert last_checkpoint(out) is None
    assert not list(Path(learner(run, 1, table(64)).args.output_dir).glob("checkpoint-*"))
