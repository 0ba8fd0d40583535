"""Tests that a Trainer's loss keeps its value and its gradient in divided steps, however it is normalized."""

import pytest
import torch
from trainers import plugin
from transformers import Trainer, TrainerCallback, TrainingArguments

from hf_diloco import DiLoCoCallback
from hf_diloco.protocol.syncer.progress.recipe import Recipe

pytestmark = [pytest.mark.conformance, pytest.mark.fast]

ACCUMULATION = 4


class TwoTerms(torch.nn.Module):
    """Has a loss of 3 per label, and adds one of `extra` per batch, as a mixture of experts does."""

    def __init__(self, extra):
        super().__init__()
        self.terms = torch.nn.Parameter(torch.tensor([3.0, extra]))

    def forward(self, input_ids, labels, num_items_in_batch=None, **kwargs):
        share = 1 if num_items_in_batch is None else (labels != -100).sum() / num_items_in_batch
        return {"loss": self.terms[0] * share + self.terms[1]}


class IgnoresCount(Trainer):
    def compute_loss(self, model, inputs, num_items_in_batch=None):
        return model(**inputs)["loss"]


class DeclaresMean(IgnoresCount):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.model_accepts_loss_kwargs = False


class DividesByCount(Trainer):
    def compute_loss(self, model, inputs, num_items_in_batch=None):
        return model(**inputs)["loss"] * (inputs["labels"] != -100).sum() / num_items_in_batch


class Gradients(TrainerCallback):
    def __init__(self):
        self.values = []

    def on_pre_optimizer_step(self, *args, model, **kwargs):
        self.values.append(model.terms.grad.clone())


class Losses(TrainerCallback):
    """Takes the loss of each trained step out of the sum that Trainer would log."""

    def __init__(self, trainer):
        self.values, self._trainer = [], trainer
        trainer.add_callback(self)

    def on_optimizer_step(self, *args, **kwargs):
        self.values.append(self._trainer._tr_loss.item())
        self._trainer._tr_loss.zero_()


@pytest.fixture
def train(run, tmp_path, monkeypatch):
    """Return a function that trains on answers of the given lengths, and returns each step's loss and gradient."""

    def train(kind, lengths, extra=0.0, mean_batches=None):
        ids = torch.arange(10)
        rows = [{"input_ids": ids + n, "labels": ids.masked_fill(ids >= size, -100)} for n, size in enumerate(lengths)]
        args = TrainingArguments(
            tmp_path / "out",
            use_cpu=True,
            num_train_epochs=1,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=ACCUMULATION,
            learning_rate=1e-6,
            max_grad_norm=0,
            logging_strategy="no",
            save_strategy="no",
            train_sampling_strategy="sequential",
            report_to=[],
        )
        trainer = kind(TwoTerms(extra), args, train_dataset=rows, callbacks=[gradients := Gradients()])
        losses = Losses(trainer)
        if mean_batches is None:
            trainer.train()
        else:
            share = mean_batches / ACCUMULATION
            monkeypatch.setattr(Recipe, "adapt", lambda self, who, schedule: schedule._replace(batch_share=share))
            divided = run(recipe_learners=1, num_fragments=1)
            DiLoCoCallback(plugin(0), link=lambda: divided.hub.connect(0)).attach(trainer)
            divided.train(trainer)
        return losses.values, torch.stack(gradients.values)

    return train


@pytest.mark.parametrize(
    ("kind", "lengths"), [(Trainer, [5, 5]), (DividesByCount, [5, 5]), (IgnoresCount, [1, 9]), (DeclaresMean, [1, 9])]
)
def test_steps_of_two_sizes_have_the_loss_and_the_mean_gradient_of_whole_ones(train, kind, lengths):
    (whole_loss,), (whole_gradient,) = train(kind, lengths * 2, extra=0.5)
    losses, gradients = train(kind, lengths * 3, extra=0.5, mean_batches=1.5)
    assert losses == pytest.approx([whole_loss] * 4, rel=1e-3)
    torch.testing.assert_close(gradients, torch.outer(torch.tensor([2, 1, 2, 1]) / 1.5, whole_gradient))


@pytest.mark.parametrize("kind", [Trainer, DividesByCount])
def test_tokens_keep_the_weight_that_they_have_in_a_whole_step(train, kind):
    losses, gradients = train(kind, [1, 9] * 10 + [0], mean_batches=1)
    assert losses == pytest.approx([3] * 20 + [0], abs=1e-3)
    # The script's steps have two short and two long answers.
    assert gradients[-3:, 0].tolist() == pytest.approx([4 * 1 / 20, 4 * 9 / 20, 0])
