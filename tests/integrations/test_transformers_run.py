"""Tests for Trainers that join an in-process run."""

import contextlib
import json
import logging
import warnings
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.children import wait_until
from trainers import adapter, make_trainer, mixtral
from transformers import TrainerCallback

from hf_diloco.algorithm.codec import digest
from hf_diloco.integrations.trainer.stack import trainer_above
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.rank import Rank
from hf_diloco.protocol.messages import SetSchedule
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("optim", ["adamw_torch", "schedule_free_adamw"])
def test_two_trainers_end_with_the_global_model(run, optim):
    run = run(expected_learners=2)
    # A schedule-free optimizer changes the weights for each evaluation and restores them for the next step.
    options = {"max_steps": 30, "optim": optim, "eval_strategy": "steps", "eval_steps": 10}
    first, second = (run.trainer(learner_id, **options) for learner_id in (0, 1))
    run.train(first, second)
    values, _, files = run.syncer.model()
    for trainer in (first, second):
        trainer.evaluate()
        for name, parameter in trainer.model.named_parameters():
            assert torch.equal(parameter, values[name]), name
        trainer.save_model()
        saved = load_file(f"{trainer.args.output_dir}/model.safetensors")
        assert saved.keys() == values.keys()
        assert all(torch.equal(saved[name], values[name]) for name in values)
    assert any(len(line["participants"]) == 2 for line in run.lines("round"))
    assert json.loads(files["config.json"])["architectures"] == ["LlamaForCausalLM"]
    assert first.args.output_dir != second.args.output_dir


def test_first_step_after_an_evaluation_has_the_rate_of_the_run(run):
    run, positions = run(), []
    trainer = run.counting_trainer(0, num_steps=30, eval_strategy="steps", eval_steps=2)

    class LongEvaluation(TrainerCallback):
        def on_step_begin(self, args, state, control, **kwargs):
            positions.append(trainer.lr_scheduler.last_epoch)

        def on_evaluate(self, args, state, control, **kwargs):
            message = SetSchedule(schedule=Schedule(min_global_step=28), at_step=2)
            adapter(trainer).member.learner._exchange.state.handle(message, 0.0)

    trainer.add_callback(LongEvaluation())
    run.train(trainer)
    assert positions == [0, 1, 28, 29]


class Evaluations(TrainerCallback):
    """A callback that pauses at steps 3 and 6 until the syncer requests an evaluation."""

    def __init__(self, run):
        self.run = run

    def on_step_begin(self, args, state, control, **kwargs):
        if state.global_step in (2, 5):
            exchange = adapter(trainer_above()).member.learner._exchange
            progress, wanted = exchange.state, 1 + (state.global_step == 5)
            exchange.send(progress.report())  # fast steps may have skipped their progress report
            wait_until(lambda: progress.must_evaluate or len(self.answers()) >= wanted, "the request")

    def answers(self):
        return self.run.lines("evaluation") + self.run.lines("warning")


@pytest.mark.parametrize("optim", ["adamw_torch", "schedule_free_adamw"])
def test_global_model_is_evaluated_during_training(run, monkeypatch, optim):
    """The global parameters are loaded for the evaluation, and the local parameters are restored afterwards."""
    run, same = run(eval_every=1), []
    published = Rank.published

    @contextlib.contextmanager
    def watched(learner):
        optimizer, weights = learner._optimizer, learner._parameters.trainable.values()
        before = [value.clone() for value in weights]
        with published(learner):
            values = [(fragment, learner._value(index)) for index, fragment in enumerate(learner._fragments)]
            same.append(all(learner._parameters.holds(*pair) for pair in values))
            same.append(run.syncer.status()["learners"][0]["note"] == "evaluating the global model")
            yield
        getattr(optimizer, "train", lambda: None)()
        same.append(all(torch.allclose(*pair, rtol=1e-5, atol=1e-7) for pair in zip(before, weights, strict=True)))

    monkeypatch.setattr(Rank, "published", watched)
    trainer = run.trainer(0, Evaluations(run), max_steps=10, optim=optim, eval_strategy="steps", eval_steps=1)
    run.train(trainer)
    assert same
    assert all(same)
    evaluations = [logs for logs in trainer.state.log_history if "eval_global_loss" in logs]
    assert [line["loss"] for line in run.lines("evaluation")] == [logs["eval_global_loss"] for logs in evaluations]
    assert all(logs["eval_of_global_model"] for logs in evaluations)
    assert run.syncer.status()["evaluations"][-1][1] == evaluations[-1]["eval_global_loss"]
    assert sum("eval_loss" in logs for logs in trainer.state.log_history) == 10, "the regular evaluations continue"
    assert run.syncer.status()["saved_model_loss"] == trainer.evaluate()["eval_loss"]


@pytest.mark.parametrize(("better", "kept"), [("higher", -1), ("lower", 0)])
def test_best_global_model_uses_the_trainer_metric(run, better, kept):
    run, saved = run(eval_every=1), []

    class Rising(Evaluations):  # each evaluation is higher than the one before
        def on_evaluate(self, args, state, control, metrics=None, model=None, **kwargs):
            if "eval_global_loss" in metrics:
                saved.append({name: value.clone() for name, value in model.state_dict().items()})

    trainer = run.trainer(
        0, Rising(run), max_steps=8, eval_strategy="steps", eval_steps=8, save_strategy="best",
        load_best_model_at_end=True, metric_for_best_model="height", greater_is_better=better == "higher",
    )  # fmt: skip
    trainer.compute_metrics = lambda prediction: {"height": len(saved)}
    run.train(trainer)
    assert len(saved) > 1
    best = load_file(Path(trainer.args.output_dir).parent / "best" / "model.safetensors")
    assert all(torch.equal(value, saved[kept][name]) for name, value in best.items())
    assert run.syncer.status()["best_evaluation"][0] == run.lines("evaluation")[kept]["outer_step"]


def test_missing_eval_dataset_warns(run):
    run = run(eval_every=1)
    trainer = run.trainer(0, Evaluations(run), max_steps=4)
    trainer.eval_dataset = None
    run.train(trainer)
    assert ["nothing to evaluate" in line["text"] for line in run.lines("warning")] == [True]


class AtStart(TrainerCallback):
    """Records the parameters at the start of the run."""

    def on_train_begin(self, args, state, control, model=None, **kwargs):
        self.values = {name: value.detach().clone() for name, value in model.named_parameters()}


@pytest.mark.filterwarnings("ignore:Learner 0 ran out of")  # Trainer's step count starts at 3
def test_run_starts_from_checkpoint_of_first_learner(run, tmp_path):
    before = make_trainer(tmp_path / "before", model=mixtral(0), max_steps=3, save_strategy="steps", save_steps=3)
    before.train()
    run, start = run(), AtStart()
    trainer = run.trainer(0, start, model=mixtral(1), max_steps=6)
    run.train(trainer, resume_from_checkpoint=f"{before.args.output_dir}/checkpoint-3")
    assert all(torch.equal(value, start.values[name]) for name, value in before.model.named_parameters())


def test_run_continues_after_a_learner_stops_early(run):
    class StopAt(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 5:
                control.should_training_stop = True

    class WaitsForExit(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 3:
                wait_until(lambda: run.lines("leave"), "the exit of the other learner")

    def held_digests(trainer):
        parameters = ModelParameters(trainer.model)
        fragments = run.syncer._run.run_spec.layout.fragments
        return {digest(parameters.read(fragment).result()) for fragment in fragments}

    run = run(expected_learners=2, finish_wait_seconds=0, max_grace_seconds=0, wire_format="fp32")
    first, second = run.trainer(0, StopAt(), max_steps=30), run.trainer(1, WaitsForExit(), max_steps=30)
    run.train(first, second)
    assert first.state.global_step == 5
    values, _, _ = run.syncer.model()
    assert all(torch.equal(parameter, values[name]) for name, parameter in second.model.named_parameters())
    assert not all(torch.equal(parameter, values[name]) for name, parameter in first.model.named_parameters())
    assert held_digests(first) <= {line["digest"] for line in run.lines("round")}, "it leaves with a global model"
    reasons = [line["reason"] for line in run.lines("leave") if line["learner_id"] == 0]
    assert "training ended early at this learner" in reasons
    row = run.syncer.status()["learners"][0]
    assert row["tokens_merged"] == pytest.approx(row["tokens_trained"], abs=1)
    assert row["tokens_trained"] > 0


def test_all_trained_tokens_are_merged(run):
    run = run()
    trainer = run.trainer(0, max_steps=30, include_num_input_tokens_seen="non_padding")
    run.train(trainer)
    (row,) = run.syncer.status()["learners"]
    assert row["tokens_trained"] == trainer.state.num_input_tokens_seen
    assert row["tokens_merged"] == pytest.approx(row["tokens_trained"], abs=1)


def test_valid_script_emits_no_warnings(run, caplog):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        run = run()
        run.train(run.trainer(0, warmup_steps=2))
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_batch_size_retry_updates_the_run_length(run):
    """With auto_find_batch_size, the first attempt fails and the smaller batch size increases the step count."""
    run = run()
    trainer = run.trainer(0, max_steps=-1, num_train_epochs=5, auto_find_batch_size=True)

    def need_memory(model, args, kwargs):
        if len(kwargs["input_ids"]) > 3:
            torch.empty(1 << 50, dtype=torch.uint8)

    trainer.model.register_forward_pre_hook(need_memory, with_kwargs=True)
    run.train(trainer)
    assert trainer.state.train_batch_size == 3
    assert (trainer.state.epoch, trainer.state.global_step) == (5, 25)
    assert run.syncer.status()["total_steps"] == 25
