"""Tests that a new process trains the parameters that a callback had unfrozen before it joined."""

import pytest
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
