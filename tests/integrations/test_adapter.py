"""Tests for the Trainer adapter: method overrides, global model evaluation and early validation."""

import contextlib
import copy
import gc
import inspect

import peft
import pytest
import torch
from safetensors.torch import load_file
from trainers import adapter, make_data, make_model, make_trainer, plugin
from transformers import EarlyStoppingCallback, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import CallbackHandler, DefaultFlowCallback

from hf_diloco import DiLoCoCallback, DiLoCoPlugin
from hf_diloco.errors import ConfigError, UnsupportedError
from hf_diloco.integrations.shared.overrides import Override
from hf_diloco.integrations.trainer.saving.checkpoints import saved_position

pytestmark = pytest.mark.fast

BEST = {"eval_strategy": "steps", "save_strategy": "steps", "load_best_model_at_end": True}


@pytest.mark.parametrize("on_class", [False, True])
def test_nested_overrides_can_be_removed_in_any_order(on_class):
    class Greeter:
        def greet(self, name):
            return name

    greeter = Greeter()
    first, second = (
        Override(Greeter if on_class else greeter, "greet", lambda original, name, mark=mark: original(name) + mark)
        for mark in "!?"
    )
    assert greeter.greet("a") == "a!?"
    assert list(inspect.signature(greeter.greet).parameters) == ["name"]
    first.remove()
    assert greeter.greet(name="a") == "a?"
    second.remove()
    assert greeter.greet("a") == "a"


def test_overridden_method_works_on_a_trainer_without_a_name(tmp_path):
    evaluate = make_trainer(tmp_path, DiLoCoCallback(plugin())).evaluate
    gc.collect()
    assert evaluate(make_data())["eval_loss"] > 0


def test_logging_summary_metrics_does_not_end_training(tmp_path, scripted):
    class Summary(TrainerCallback):
        def on_step_begin(self, args, state, control, **kwargs):
            trainer.log({"train_runtime": 1.0, "train_loss": 1.0, "total_flos": 1.0})
            trainer.log({"data_runtime": 1.0})

    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), Summary())
    trainer.train()
    assert len(scripted.instances[0].tokens) == 6
    assert not any("eval_of_global_model" in logs for logs in trainer.state.log_history)


def test_syncer_is_not_told_the_loss_that_trainer_logs_in_place_of_nan(tmp_path, scripted):
    logged, reported = [], []

    class Spoil(TrainerCallback):
        def on_step_begin(self, args, state, control, model, **kwargs):
            if state.global_step == 3:
                model.lm_head.weight.data.fill_(torch.nan)

        def on_log(self, args, state, control, logs, **kwargs):
            if "loss" in logs:
                logged.append(logs["loss"])
                reported.append(adapter(trainer)._session.loss.get())

    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), Spoil(), max_steps=6, logging_steps=2)
    trainer.train()
    assert logged[0] > logged[1] > logged[2] == 0
    assert reported == pytest.approx([logged[0]] * 3)


def test_callback_synchronizes_a_loop_that_is_not_a_trainer(tmp_path, scripted):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    handler = CallbackHandler([DefaultFlowCallback(), DiLoCoCallback(plugin())], model, None, optimizer, None)
    args = TrainingArguments(str(tmp_path), max_steps=3, use_cpu=True, report_to="none")
    state = TrainerState(max_steps=3)
    control = handler.on_train_begin(args, state, TrainerControl())
    tokens = torch.ones(2, 4, dtype=torch.long)
    while not control.should_training_stop:
        model(input_ids=tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        state.global_step += 1
        control = handler.on_step_end(args, state, control)
    handler.on_train_end(args, state, control)
    assert scripted.instances[0].tokens == [8] * 3
    assert scripted.instances[0].calls == ["join", "finish", "close"]


def test_trainer_lookup_is_cached(tmp_path, scripted, monkeypatch):
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), eval_steps=3, save_steps=3, **BEST)
    monkeypatch.setattr("hf_diloco.integrations.trainer.stack._trainer_calls", None)
    trainer.train()
    assert scripted.instances[0].calls == ["join", "finish", "close"]


def test_shared_callback_tracks_each_trainer_separately(tmp_path, scripted):
    callback = DiLoCoCallback(plugin())
    first, second = (make_trainer(tmp_path / name, callback) for name in "ab")
    first.train()
    assert first.evaluate()["eval_of_global_model"] == 1
    assert "eval_of_global_model" not in second.evaluate()


@pytest.mark.parametrize("name", ["num_epochs", "total_steps"])
def test_callback_rejects_run_length_set_on_plugin(name):
    with pytest.raises(ConfigError, match="TrainingArguments"):
        DiLoCoCallback(DiLoCoPlugin(**{name: 3}))


def test_trained_model_can_be_copied_and_pickled(tmp_path, scripted):
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()))
    trainer.train()
    torch.save(trainer.model, tmp_path / "whole.pt")
    twin = copy.deepcopy(trainer.model)
    torch.nn.init.zeros_(twin.lm_head.weight)
    twin.save_pretrained(tmp_path / "twin")
    assert not type(twin).from_pretrained(tmp_path / "twin").lm_head.weight.any()


@pytest.mark.parametrize("names", [[""], ["a_", "b_"]])
@pytest.mark.conformance
def test_global_loss_ignores_other_loss_metrics(tmp_path, scripted, names):
    found = []

    class Evaluate(TrainerCallback):
        def on_train_begin(self, args, state, control, **kwargs):
            found.append(adapter(trainer)._evaluations.evaluate_for_syncer(adapter(trainer).member)[0])

    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), Evaluate(), max_steps=1)
    trainer.compute_metrics = lambda prediction: {"hamming_loss": 0.1}
    if len(names) > 1:
        trainer.eval_dataset = {"a": make_data(4), "b": make_data(8)}
    trainer.train()
    logged = {name: value for logs in trainer.state.log_history for name, value in logs.items()}
    assert found == [sum(logged[f"eval_global_{name}loss"] for name in names) / len(names)]


@pytest.mark.conformance
def test_early_stopping_does_not_trigger_without_new_merges(tmp_path, scripted):
    """The global model only changes with a merge, so an unchanged metric must not count toward the patience."""
    scripted.has_peers = True
    options = {"eval_steps": 1, "save_steps": 1, "learning_rate": 0.0, **BEST}
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), EarlyStoppingCallback(2), **options)
    trainer.train()
    assert trainer.state.global_step == 6


def test_checkpoints_of_an_outage_hold_the_local_steps_and_the_best_one_the_global_model(tmp_path, scripted):
    @contextlib.contextmanager
    def published(learner, trained=None):
        local = head.clone()
        head.zero_()
        yield
        head.copy_(local)

    scripted.has_peers, scripted.published = True, published
    scripted.work_record = lambda learner: "local" if head.any() else "global"
    options = {"max_steps": 4, "eval_steps": 1, "save_steps": 1, **BEST}
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), EarlyStoppingCallback(2), **options)
    head = trainer.model.lm_head.weight.data
    trainer.train()
    for step, kind in {1: "global", 2: "local", 3: "local"}.items():
        checkpoint = f"{trainer.args.output_dir}/checkpoint-{step}"
        assert load_file(f"{checkpoint}/model.safetensors")["lm_head.weight"].any() == (kind == "local")
        assert saved_position(TrainerState.load_from_json(f"{checkpoint}/trainer_state.json"))["work"] == kind


def test_resaving_does_not_overwrite_best_checkpoint(tmp_path, scripted):
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), max_steps=1, eval_steps=1, save_steps=1, **BEST)
    trainer.train()
    torch.nn.init.zeros_(trainer.model.lm_head.weight)
    trainer._save_checkpoint(trainer.model, None)
    assert type(trainer.model).from_pretrained(trainer.state.best_model_checkpoint).lm_head.weight.all()


@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")  # PEFT's
@pytest.mark.parametrize("prunes", [False, True])
@pytest.mark.conformance
def test_adalora_pruning_is_rejected_at_first_step(tmp_path, scripted, prunes):
    class Allocate(TrainerCallback):
        def on_optimizer_step(self, args, state, control, model=None, **kwargs):
            model.base_model.update_and_allocate(state.global_step)

    config = peft.AdaLoraConfig(task_type="CAUSAL_LM", init_r=4, target_r=2, total_step=6, target_modules=["q_proj"])
    model = peft.get_peft_model(make_model(), config)
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), *[Allocate()] * prunes, model=model)
    if prunes:
        with pytest.raises(UnsupportedError, match="Use LoraConfig"):
            trainer.train()
    else:
        trainer.train()
    assert trainer.state.global_step == (0 if prunes else 6)
