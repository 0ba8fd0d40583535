"""Tests that a run stops dividing the device batch once its script has failed on a part."""

import pytest
import torch
from trainers import make_model, plugin
from transformers import Trainer, TrainingArguments, default_data_collator

from hf_diloco import DiLoCoCallback
from hf_diloco.integrations.shared.membership import current_membership
from hf_diloco.learner.leader import Leader
from hf_diloco.protocol.syncer.progress.recipe import Recipe
from hf_diloco.storage.saved_run import read_history

pytestmark = pytest.mark.fast

BATCH_SIZE = 8
ROWS = [{"input_ids": [index, 1, 2], "labels": [index, 1, 2]} for index in range(48)]


@pytest.fixture
def train(run, tmp_path, monkeypatch):
    """Return a function that starts a learner with half of each step, and returns the sizes of its batches."""
    adapt = Recipe.adapt
    monkeypatch.setattr(Recipe, "adapt", lambda *args: adapt(*args)._replace(batch_share=0.5))
    monkeypatch.setattr(Leader, "has_peers", True)
    run = run(recipe_learners=1, num_fragments=1)
    run.thread.start()

    def train(learner_id, check=lambda sizes: None, *, is_in_collator=False):
        sizes, model = [], make_model()

        def collate(rows):
            if is_in_collator:
                check([len(rows)])
            return default_data_collator(rows)

        def before_forward(module, args, batch):
            sizes.append(len(batch["input_ids"]))
            check(sizes)

        model.register_forward_pre_hook(before_forward, with_kwargs=True)
        options = {"use_cpu": True, "save_strategy": "no", "report_to": [], "disable_tqdm": True}
        args = TrainingArguments(tmp_path / "out", BATCH_SIZE, num_train_epochs=1, **options)
        trainer = Trainer(model, args, collate, ROWS)
        DiLoCoCallback(plugin(learner_id), link=lambda: run.hub.connect(learner_id)).attach(trainer)
        try:
            trainer.train()
        except Exception:
            current_membership().end()  # as when the process exits
            raise
        return sizes

    train.run = run
    return train


def needs_whole_batch(sizes):
    if sizes[-1] != BATCH_SIZE:
        raise ValueError("not a whole batch")


def fails_at(step, error):
    def check(sizes):
        if len(sizes) == step:
            raise error

    return check


@pytest.mark.parametrize(("is_in_collator", "next_id"), [(False, 1), (True, 0)])
def test_new_process_keeps_its_batch_after_a_failure_on_a_part(train, capsys, is_in_collator, next_id):
    with pytest.raises(ValueError, match="not a whole batch"):
        train(0, needs_whole_batch, is_in_collator=is_in_collator)
    assert set(train(next_id, needs_whole_batch, is_in_collator=is_in_collator)) == {BATCH_SIZE}
    assert "keeps the script's device batch, because the script has failed on a part" in capsys.readouterr().err
    assert read_history(train.run.directory.tape).recipe.fails_on_parts


@pytest.mark.parametrize(
    "checks",
    [
        [fails_at(3, ValueError("on a size that has worked"))],
        [fails_at(1, torch.OutOfMemoryError("CUDA out of memory."))],
        [fails_at(1, ValueError("on any batch"))] * 2,
    ],
)
def test_other_failures_leave_the_batch_divided(train, checks):
    for check in checks:
        with pytest.raises((ValueError, torch.OutOfMemoryError)):
            train(0, check)
    assert set(train(0)) == {BATCH_SIZE // 2}
