"""Tests that the parameters that a callback unfreezes are trained as they are alone, also by a later process."""

import pytest
import torch
from test_distributed_data import learner, table
from transformers import TrainerCallback

from hf_diloco.storage.saved_run import latest_run

pytestmark = pytest.mark.fast


class FreezesByEpoch(TrainerCallback):
    """Freezes the first layer, and changes that when one of the given epochs begins."""

    def __init__(self, changes):
        self.changes = changes

    def on_train_begin(self, args, state, control, model, **kwargs):
        model.layers[0].requires_grad_(False)

    def on_epoch_begin(self, args, state, control, model, **kwargs):
        if state.epoch in self.changes:
            model.layers[0].requires_grad_(self.changes[state.epoch])


class UnfreezesAfterOneEpoch(TrainerCallback):
    def on_epoch_begin(self, args, state, control, model, **kwargs):
        if state.epoch == 1:
            model.requires_grad_(True)


def with_frozen_embedding(run, learner_id, *, is_held, num_epochs=2):
    """Return a Trainer whose script freezes a layer before ``train()``. Its own optimizer leaves such layers out."""
    trainer = learner(run, learner_id, table(16), num_train_epochs=num_epochs, max_grad_norm=0.1)
    trainer.model.layers[0].requires_grad_(False)
    trainer.add_callback(UnfreezesAfterOneEpoch())
    if is_held:
        trainer.optimizer = torch.optim.AdamW(trainer.model.parameters(), lr=1e-3)
    return trainer


@pytest.mark.parametrize("is_held", [True, False])
def test_single_learner_equals_plain_training(run, is_held):
    run = run(wire_format="fp32")
    plain = with_frozen_embedding(run, None, is_held=is_held)
    plain.train()
    run.train(alone := with_frozen_embedding(run, 0, is_held=is_held))
    torch.testing.assert_close(alone.model.state_dict(), plain.model.state_dict(), atol=1e-5, rtol=0)
    assert ("layers.0.weight" in latest_run(run.directory).run_spec.layout.shapes) == is_held


def test_new_process_trains_the_layers_that_the_run_has_added(run):
    first = run()
    first.train(before := with_frozen_embedding(first, 0, is_held=True))
    second = run(may_extend=True)
    second.train(after := with_frozen_embedding(second, 0, is_held=True, num_epochs=3))
    weight = after.model.layers[0].weight
    assert weight.equal(latest_run(second.directory).tensors()["layers.0.weight"])
    assert not weight.equal(before.model.layers[0].weight)


@pytest.mark.parametrize(("changes", "is_trained"), [({1: True}, True), ({}, False), ({1: True, 2: False}, False)])
def test_new_process_trains_the_layers_that_the_script_has_unfrozen(run, changes, is_trained):
    def train(run, num_epochs):
        trainer = learner(run, 0, table(16), num_train_epochs=num_epochs)
        trainer.add_callback(FreezesByEpoch(changes))
        run.train(trainer)
        return trainer.model.layers[0].weight

    before = train(first := run(), 3)
    names = latest_run(first.directory).facts.unfrozen_names
    assert ("layers.0.weight" in names) == is_trained
    after = train(run(may_extend=True), 4)
    assert after.requires_grad == is_trained
    assert not (is_trained and after.equal(before))
