"""Tests the steps that a Trainer's callbacks and its console see."""

import ast
import re
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file
from test_distributed_data import batches, learner, table
from trainers import adapter
from transformers import ProgressCallback, TrainerCallback, TrainerState

from hf_diloco import recipe_step
from hf_diloco.errors import UnsupportedError
from hf_diloco.integrations.trainer.callbacks.step_warnings import StepWarnings
from hf_diloco.integrations.trainer.console import Console
from hf_diloco.protocol.syncer.progress.recipe import Recipe

pytestmark = [pytest.mark.conformance, pytest.mark.fast]


class AfterStep(TrainerCallback):
    """Calls a function with the state after each step, and keeps its results."""

    def __init__(self, trainer, function):
        self.function = function
        self.results = []
        trainer.add_callback(self)

    def on_step_end(self, args, state, control, **kwargs):
        self.results.append(self.function(state))


@pytest.mark.parametrize(("unit", "length"), [("max_steps", 8), ("num_train_epochs", 1)])
def test_trainer_without_a_checkpoint_continues_the_count_after_its_first_step(run, unit, length):
    first = run(recipe_learners=1)
    first.train(learner(first, 0, table(32), **{unit: length}))
    second = run(recipe_learners=1, may_extend=True)
    trainer = learner(second, 0, table(32), logging_steps=1, **{unit: 2 * length})
    trainer.model.register_forward_hook(lambda model, args, output: {"loss": output["loss"] * 0 + 3})
    seen = AfterStep(trainer, lambda state: (state.global_step, state.max_steps, recipe_step(-1)))
    second.train(trainer)

    steps, lengths, recipe_steps = zip(*seen.results, strict=True)
    assert (steps, set(lengths)) == ((1, *range(10, 17)), {16})
    assert recipe_steps[:7] == tuple(range(9, 16))
    *logs, summary = trainer.state.log_history
    assert logs[0]["step"] == steps[1] - 1 > 8
    assert [log["loss"] for log in logs] == [3] * 8
    assert summary["train_loss"] == 3
    assert recipe_step(-1) == -1


@pytest.mark.parametrize(("unit", "length"), [("max_steps", 8), ("num_train_epochs", 1)])
def test_length_and_fractional_intervals_of_a_late_learner_refer_to_the_whole_run(run, unit, length):
    class AtStart(TrainerCallback):
        def on_train_begin(self, args, state, control, **kwargs):
            self.seen = state.max_steps, state.eval_steps

    first = run(recipe_learners=1)
    first.train(learner(first, 0, table(32), **{unit: length}))
    second = run(recipe_learners=1, may_extend=True)
    trainer = learner(second, 0, table(32), eval_strategy="steps", eval_steps=0.25, **{unit: 2 * length})
    trainer.add_callback(at_start := AtStart())
    second.train(trainer)
    assert at_start.seen == (16, 4)


@pytest.mark.parametrize(("before", "after", "share"), [(2, 8, 1), (1, 4, 1), (4, 2, 1), (2, 8, 0.5)])
def test_changed_accumulation_trains_the_batches_that_it_trains_alone(run, caplog, monkeypatch, before, after, share):
    def with_ramp(learner_id):
        class Ramp(TrainerCallback):
            def on_optimizer_step(self, args, state, control, **kwargs):
                if len(batches(trainer)) >= 4 * before:
                    args.gradient_accumulation_steps = after

        arguments = {"max_steps": 10, "per_device_train_batch_size": 1, "gradient_accumulation_steps": before}
        trainer = learner(run, learner_id, table(256), **arguments)
        trainer.add_callback(Ramp())
        return trainer

    adapt = Recipe.adapt
    monkeypatch.setattr(Recipe, "adapt", lambda *args: adapt(*args)._replace(batch_share=share))
    run = run(recipe_learners=1)
    plain, joined = with_ramp(None), with_ramp(0)
    plain.train()
    run.train(joined)
    assert batches(joined) == batches(plain)
    assert joined.state.global_step == 10
    assert caplog.text.count(f"changed gradient_accumulation_steps from {before} to {after}") == 1


@pytest.mark.parametrize(
    ("name", "module", "is_named"),
    [("_Clears", "sentence_transformers.base", False), ("Ramps", "trl.trainer", True), ("_Mine", "callbacks", True)],
)
def test_private_callback_of_a_library_draws_no_warning(name, module, is_named, caplog):
    class Owner(SimpleNamespace):
        """Can be referenced weakly."""

    callback = type(name, (TrainerCallback,), {"__module__": module, "on_step_end": lambda *_, **__: None})()
    trainer = Owner(
        args=SimpleNamespace(gradient_accumulation_steps=1),
        state=TrainerState(),
        callback_handler=SimpleNamespace(callbacks=[callback]),
    )
    StepWarnings(trainer, None, skips_steps=True).after_step()
    assert [f"({name})" in message for message in caplog.messages] == ([True] if is_named else [])


@pytest.mark.parametrize("length", [{"max_steps": 12}, {"num_train_epochs": 1}])
def test_bars_of_two_learners_show_the_recipe_and_end_full(run, length):
    class KeepsBar(TrainerCallback):
        def __init__(self, progress):
            self.progress = progress

        def on_train_begin(self, *args, **kwargs):
            bars.append((self.progress.training_bar.total, self.progress.training_bar))

    bars = []
    run = run(recipe_learners=1, expected_learners=2)
    trainers = [learner(run, who, table(48), disable_tqdm=False, **length) for who in range(2)]
    for trainer in trainers:
        trainer.add_callback(KeepsBar(trainer.callback_handler.callbacks[-1]))
    run.train(*trainers)
    assert [(first_total, bar.n, bar.total) for first_total, bar in bars] == [(12, 12, 12)] * 2


def test_bar_of_a_late_learner_measures_its_speed_from_where_it_joins():
    progress = ProgressCallback()
    console = Console()
    console.begin(SimpleNamespace(callback_handler=SimpleNamespace(callbacks=[progress])), 0.3, 100)
    progress.on_train_begin(None, TrainerState(), None)
    with progress.training_bar as bar:
        assert (bar.initial, bar.n, bar.total, progress.current_step) == (30, 30, 100, 30)


@pytest.mark.parametrize("disable_tqdm", [False, True])
def test_console_prints_the_keys_of_plain_training(run, capsys, disable_tqdm):
    class Tracker(TrainerCallback):
        def on_log(self, *args, logs, **kwargs):
            tracked.append(dict(logs))

    def printed_keys():
        return [list(ast.literal_eval(line)) for line in re.findall(r"{.*}", capsys.readouterr().out)]

    tracked = []
    run = run()
    plain, joined = (learner(run, who, table(4), disable_tqdm=disable_tqdm) for who in (None, 0))
    plain.train()
    expected = printed_keys()
    joined.add_callback(Tracker())
    run.train(joined)
    assert printed_keys() == expected != []
    for logs in tracked, joined.state.log_history:
        assert [sum(name.startswith("diloco/") for name in log) for log in logs] == [10, 10]


@pytest.mark.parametrize("length", [{"max_steps": 4}, {"num_train_epochs": 1}])
def test_saved_model_has_what_a_callback_changed_at_the_last_step(run, length):
    run = run()
    trainer = learner(run, 0, table(16), **length)
    model = trainer.model
    model.register_buffer("count", torch.zeros(1))
    model.frozen = torch.nn.Parameter(torch.zeros(1), requires_grad=False)
    AfterStep(trainer, lambda state: (model.count.add_(1), model.frozen.add_(2)))
    run.train(trainer)
    for tensors in load_file(run.directory.model / "model.safetensors"), model.state_dict():
        assert (tensors["count"].item(), tensors["frozen"].item()) == (4, 8)


@pytest.mark.parametrize("has_buffer", [False, True])
def test_last_step_shows_the_global_model_with_or_without_buffers(run, has_buffer):
    run = run()
    trainer = learner(run, 0, table(16), max_steps=2)
    trainer.model.register_buffer("count", torch.zeros(1), persistent=has_buffer)
    seen = AfterStep(trainer, lambda state: adapter(trainer).member.holds_global)
    run.train(trainer)
    assert seen.results == [False, True]


@pytest.mark.parametrize("changed_at", [(), (1, 2), (2,)], ids=str)
def test_last_step_shows_the_global_model_unless_a_frozen_parameter_has_changed(run, changed_at):
    run = run()
    trainer = learner(run, 0, table(16), max_steps=2)
    frozen = trainer.model.frozen = torch.nn.Parameter(torch.zeros(1), requires_grad=False)
    AfterStep(trainer, lambda state: frozen.add_(int(state.global_step in changed_at)))
    seen = AfterStep(trainer, lambda state: adapter(trainer).member.holds_global)
    run.train(trainer)
    assert seen.results == [False, 1 not in changed_at]
    assert frozen.item() == len(changed_at)
    assert load_file(run.directory.model / "model.safetensors")["frozen"].item() == len(changed_at)


def test_progress_by_epochs_does_not_move_in_the_steps_of_a_batch_that_was_too_large(run):
    def need_memory(model, args, kwargs):
        if len(kwargs["input_ids"]) > 2:
            raise RuntimeError("CUDA out of memory.")

    run = run()
    trainer = learner(run, 0, table(12), num_train_epochs=1, auto_find_batch_size=True)
    trainer.model.register_forward_pre_hook(need_memory, with_kwargs=True)
    seen = AfterStep(trainer, lambda state: state.max_steps)
    run.train(trainer)
    assert seen.results == [6] * 6


def test_shortened_epochs_are_refused_and_train_as_many_steps_with_max_steps(run):
    def shortened(run, learner_id, **length):
        trainer = learner(run, learner_id, table(32), **length)
        AfterStep(trainer, lambda state: setattr(trainer.control, "should_epoch_stop", state.global_step % 3 == 0))
        return trainer

    by_epochs, by_steps = run("by epochs"), run("by steps")
    (plain := shortened(by_epochs, None, num_train_epochs=2)).train()
    refused = shortened(by_epochs, 0, num_train_epochs=2)
    by_epochs.thread.start()
    with pytest.raises(UnsupportedError, match=r"should_epoch_stop.*Set max_steps"):
        refused.train()
    adapter(refused).close()
    by_steps.train(joined := shortened(by_steps, 0, max_steps=plain.state.global_step))
    assert len(batches(joined)) == len(batches(plain)) == 6
