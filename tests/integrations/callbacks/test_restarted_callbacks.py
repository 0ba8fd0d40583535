"""Tests the callbacks of a process that joins in the middle of a run, without a checkpoint."""

from types import SimpleNamespace

import pytest
import torch
from test_distributed_data import learner, table
from transformers import TrainerCallback

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.integrations.trainer.callbacks.repeated_start import RepeatedStart
from hf_diloco.learner.model.parameters import ModelParameters

pytestmark = pytest.mark.fast


class BeforeStep(TrainerCallback):
    """Calls a function with the count before each step."""

    def __init__(self, function):
        self.function = function
        self.seen = []

    def on_step_begin(self, args, state, control, **kwargs):
        self.seen.append(state.global_step)
        self.function(state.global_step)


class InitializesLayer(TrainerCallback):
    def __init__(self, layer):
        self.layer = layer

    def on_train_begin(self, *args, **kwargs):
        self.layer.weight.data.zero_()


def test_new_process_unfreezes_what_was_unfrozen_in_a_skipped_step(run, caplog):
    def train(run, num_epochs):
        def freeze(step):
            if step in (0, 3):
                layer.requires_grad_(step == 3)

        trainer = learner(run, 0, table(32), num_train_epochs=num_epochs, logging_steps=1)
        layer = trainer.model.layers[0]
        trainer.remove_callback(trainer.recorder)
        trainer.add_callback(callback := BeforeStep(freeze))
        run.train(trainer)
        return trainer, callback.seen

    train(run(), 1)
    assert "(BeforeStep)" not in caplog.text
    trainer, seen = train(run(may_extend=True), 2)
    assert trainer.model.layers[0].weight.requires_grad
    assert seen == [0, *range(9, 16)]
    assert [log["step"] for log in trainer.state.log_history if "loss" in log] == list(range(9, 17))
    assert caplog.text.count("(BeforeStep)") == 1


@pytest.mark.parametrize("event", ["on_train_begin", "on_step_begin"])
def test_new_process_does_not_reset_a_trained_layer_again(run, caplog, event):
    first = run()
    first.train(learner(first, 0, table(32), num_train_epochs=1))
    second = run(may_extend=True)
    trainer = learner(second, 0, table(32), num_train_epochs=2)
    layer = trainer.model.layers[2]
    at_first_step = BeforeStep(lambda step: step == 0 and layer.weight.data.zero_())
    trainer.add_callback(InitializesLayer(layer) if event == "on_train_begin" else at_first_step)
    second.train(trainer)
    assert f"changes 'layers.2.weight' in {event}" in caplog.text
    # Eight steps at a rate of at most 0.001 move no weight this far.
    torch.testing.assert_close(second.syncer.model()[0], first.syncer.model()[0], rtol=0, atol=0.02)


def test_process_that_begins_the_run_initializes_its_layer(run):
    run = run()
    trainer = learner(run, 0, table(32), num_train_epochs=1)
    trainer.add_callback(InitializesLayer(trainer.model.layers[2]))
    run.train(trainer)
    assert run.syncer.model()[0]["layers.2.weight"].abs().max() < 0.02


def test_start_of_training_stays_in_what_the_run_has_not_merged():
    model = torch.nn.Embedding.from_pretrained(torch.ones(2, 3), freeze=False)
    model.teacher = torch.nn.Parameter(torch.zeros(1), requires_grad=False)
    fragments = sorted(FragmentLayout.build({"weight": (2, 3)}, 2).fragments, key=lambda one: one.slices[0].first_row)
    last_merges = list(zip(fragments, [20, 0], strict=True))
    data = SimpleNamespace(gather=lambda own: [last_merges])
    member = SimpleNamespace(learner=None, parameters=ModelParameters(model), data=data)
    callback = InitializesLayer(model)
    start = RepeatedStart(SimpleNamespace(callbacks=[callback]), member)

    start.before("on_train_begin")
    callback.on_train_begin()
    model.teacher.fill_(2)
    start.undo()
    assert (model.weight.tolist(), model.teacher.item()) == ([[1] * 3, [0] * 3], 2)
