"""Tests for Trainer logging, evaluation, retries and learning rate schedules in an in-process run."""

import json
import threading
import uuid
from pathlib import Path

import pytest
import torch
from support.children import DEADLINE_SECONDS
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from trainers import Recorder, adapter, make_model, make_trainer, mixtral, plugin
from transformers import EarlyStoppingCallback, TrainerCallback

from hf_diloco.errors import DiLoCoWarning, UnsupportedError
from hf_diloco.integrations.transformers import DiLoCoCallback

pytestmark = pytest.mark.fast

METRICS = {
    f"diloco/{name}"
    for name in (
        "outer_step", "staleness", "participants", "steps_overwritten", "bytes_sent", "bytes_received", "goodput",
        "merged_fraction", "learning_rate", "damping_factor",
    )
}  # fmt: skip


class Raises(TrainerCallback):
    """Raises an exception once, after the given step."""

    def __init__(self, error, step=5):
        self.error, self.step = error, step

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == self.step and self.error is not None:
            error, self.error = self.error, None
            raise error


def holds_the_runs_model(trainer, run):
    values, _, _ = run.syncer.model()
    return all(torch.equal(parameter, values[name]) for name, parameter in trainer.model.named_parameters())


def scalars(directory):
    (file,) = Path(directory).rglob("events.out.tfevents.*")
    events = EventAccumulator(str(file))
    events.Reload()
    return {tag: events.Scalars(tag) for tag in events.Tags()["scalars"]}


def test_diloco_metrics_are_logged(run):
    """The metrics must reach TensorBoard even though the Trainer puts user callbacks after its reporting callbacks."""
    run = run()
    trainer = run.trainer(
        0, max_steps=15, gradient_accumulation_steps=2, include_num_input_tokens_seen="non_padding", logging_steps=5,
        report_to="tensorboard", eval_strategy="steps", eval_steps=5,
    )  # fmt: skip
    run.train(trainer)
    history = trainer.state.log_history
    trained, (summary,) = [log for log in history if "loss" in log], [log for log in history if "train_loss" in log]
    assert [log["step"] for log in trained] == [5, 10, 15]
    assert all(log.keys() >= METRICS for log in (*trained, summary))
    for log in (*trained, summary):
        assert (log["diloco/participants"], log["diloco/steps_overwritten"]) in ((1, 0), (0, 0))
        assert 0 <= log["diloco/staleness"] <= log["diloco/outer_step"] <= 16, "the last merges follow step 15"
    assert trained[-1]["diloco/participants"] == 1
    assert summary["diloco/goodput"] == pytest.approx(1.0, abs=1e-3)
    assert [log["eval_of_global_model"] for log in history if "eval_loss" in log] == [0, 0, 1]

    status = run.syncer.status()
    (row,) = status["learners"]
    assert row["steps"] == 15, "updates, not micro-batches"
    assert row["tokens_trained"] == trainer.state.num_input_tokens_seen
    moved = summary["diloco/bytes_sent"], summary["diloco/bytes_received"]
    assert moved == (status["bytes_received"], status["bytes_sent"])

    found = scalars(trainer.args.output_dir)
    assert {f"train/{name}" for name in METRICS} | {"eval/of_global_model"} <= found.keys()
    goodput = [(event.step, pytest.approx(event.value)) for event in found["train/diloco/goodput"]]
    assert goodput == [(log["step"], log["diloco/goodput"]) for log in (*trained, summary)]
    evaluated = trainer.evaluate()
    assert evaluated.keys().isdisjoint(METRICS), "after the run there are no metrics of it"
    assert evaluated["eval_of_global_model"] == 1


def test_single_learner_best_model_matches_plain_training(run):
    run = run(wire_format="fp32")
    best = {"save_strategy": "steps", "eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "max_steps": 10}
    best |= {"load_best_model_at_end": True, "greater_is_better": True}  # so that the first checkpoint is the best
    plain = make_trainer(run.path, **best)
    plain.train()
    trainer = make_trainer(run.path, DiLoCoCallback(plugin(0), link=lambda: run.hub.connect(0)), **best)
    run.train(trainer)
    assert trainer.state.best_model_checkpoint.endswith("checkpoint-4")
    torch.testing.assert_close(trainer.model.state_dict(), plain.model.state_dict(), atol=1e-5, rtol=0)


def test_updates_after_run_ends_are_reverted_with_warning(run):
    def move_weights(prediction):
        trainer.model.lm_head.weight.data.mul_(0.5)
        return {}

    run = run()
    trainer = run.trainer(0, max_steps=4, eval_strategy="steps", eval_steps=4)
    trainer.compute_metrics = move_weights
    with pytest.warns(DiLoCoWarning, match=r"^1 tensors .* changed after the run ended .*'lm_head.weight'"):
        run.train(trainer)
    assert holds_the_runs_model(trainer, run)


class AtTheEnd(TrainerCallback):
    """Records the parameters after the last step."""

    def on_step_end(self, args, state, control, model=None, **kwargs):
        self.values = {name: value.detach().clone() for name, value in model.named_parameters()}


@pytest.mark.parametrize("model", [make_model, mixtral])
def test_early_stop_merges_last_step_and_loads_best_checkpoint(run, model):
    run = run(outer_lr=1.0, outer_momentum=0.0, wire_format="fp32")
    last = AtTheEnd()
    trainer = run.trainer(
        0, last, EarlyStoppingCallback(2), max_steps=100, learning_rate=1e-2, load_best_model_at_end=True,
        save_strategy="steps", eval_strategy="steps", eval_steps=4, save_steps=4,
        metric_for_best_model="eval_loss", greater_is_better=True,  # so that the first checkpoint is the best
        model=model(0),
    )  # fmt: skip
    run.train(trainer)
    assert trainer.state.best_model_checkpoint.endswith("checkpoint-4")
    values, _, _ = run.syncer.model()
    best = type(trainer.model).from_pretrained(trainer.state.best_model_checkpoint).state_dict()
    assert all(torch.equal(value, best[name]) for name, value in trainer.model.named_parameters())
    moved = sum((last.values[name] - best[name]).square().sum() for name in values)
    missed = sum((last.values[name] - values[name]).square().sum() for name in values)
    assert missed < 1e-6 * moved


BATCH_SHRINKS = pytest.mark.filterwarnings("ignore:.*but now the recipe's batch is 3")


class StepRates(TrainerCallback):
    """Records the optimizer's learning rates in each training attempt."""

    def __init__(self):
        self.attempts = []

    def on_train_begin(self, args, state, control, optimizer=None, **kwargs):
        rates = []
        self.attempts.append(rates)
        optimizer.optimizer.register_step_pre_hook(lambda optimizer, *_: rates.append(optimizer.param_groups[0]["lr"]))
        optimizer.optimizer.register_step_post_hook(lambda *_: None)


@BATCH_SHRINKS
def test_warmup_continues_across_retries(run):
    run, rates = run(), StepRates()
    arguments = {"num_steps": 60, "learning_rate": 1e-3, "lr_scheduler_type": "constant"}
    killed = run.counting_trainer(0, Raises(ValueError("killed")), **arguments)
    too_large = Raises(RuntimeError("CUDA out of memory."), step=3)
    again = run.counting_trainer(0, too_large, rates, auto_find_batch_size=True, **arguments)
    run.thread.start()
    with pytest.raises(ValueError, match="killed"):
        killed.train()
    adapter(killed).close()  # simulates the exit of its process
    again.train()
    run.thread.join(DEADLINE_SECONDS)
    assert not run.thread.is_alive()
    rising = [pytest.approx(1e-3 * step / 20) for step in range(1, 21)]
    first, second = rates.attempts
    assert first[:3] == rising[:3]
    assert second[:20] == [*rising[3:], *[1e-3] * 3]


@BATCH_SHRINKS
def test_trainer_rejoins_after_batch_size_retry(run):
    """The Trainer restarts with a smaller batch size without notifying callbacks that the first attempt failed."""
    run = run()
    trainer = run.trainer(0, Raises(RuntimeError("CUDA out of memory.")), max_steps=20, auto_find_batch_size=True)
    run.train(trainer)
    joined = run.lines("join")
    assert len(joined) == 2
    assert len({line["incarnation"] for line in joined}) == 2
    assert holds_the_runs_model(trainer, run)
    assert run.syncer.status()["recipe_step"] == 20


@pytest.mark.parametrize("error", [ValueError("a mistake"), KeyboardInterrupt()], ids=["mistake", "interrupted cell"])
def test_trainer_can_rejoin_after_exception(run, error):
    run = run()
    trainer = run.trainer(0, Raises(error), max_steps=20)
    run.thread.start()
    with pytest.raises(type(error)):
        trainer.train()
    trainer.train()
    run.thread.join(DEADLINE_SECONDS)
    assert not run.thread.is_alive()
    assert len(run.lines("join")) == 2
    assert run.num_merged_steps() == pytest.approx(20, abs=0.7), "the run continues from its merged steps"
    assert holds_the_runs_model(trainer, run)
    assert run.syncer.status()["recipe_step"] == 20


def test_notebook_cell_can_be_rerun_after_exception(run):
    """A notebook stores the last exception, whose traceback keeps the first Trainer alive."""
    run = run()
    run.thread.start()

    def trainer(*callbacks):
        link = DiLoCoCallback(plugin(0), link=lambda: run.hub.connect(0, uuid.uuid4().hex))
        return make_trainer(run.path, link, *callbacks, max_steps=20)

    with pytest.raises(ValueError, match="a mistake") as kept:
        trainer(Raises(ValueError("a mistake"))).train()
    again = trainer()
    again.train()
    run.thread.join(DEADLINE_SECONDS)
    assert not run.thread.is_alive()
    assert kept.tb is not None
    assert len(run.lines("join")) == 2
    assert holds_the_runs_model(again, run)


def test_trainer_joins_two_runs_in_sequence(run, tmp_path):
    runs = iter([run("first"), run("second")])
    both = []

    def link():
        both.append(next(runs))
        both[-1].thread.start()
        return both[-1].hub.connect(0)

    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin(0), link=link), max_steps=10)
    for number in (0, 1):
        trainer.train()
        both[number].thread.join(DEADLINE_SECONDS)
        assert not both[number].thread.is_alive()
        assert holds_the_runs_model(trainer, both[number])
        assert trainer.state.global_step == 10
    first, second = (one.syncer.model()[0] for one in both)
    assert any(not torch.equal(first[name], second[name]) for name in first)


# Late joiners


class Rates(TrainerCallback):
    """A callback that records the learning rate at each global step.

    If ``hold_at`` is given, it sets the ``reached`` event at that step and pauses until ``waits_for`` is set.
    Otherwise, it sets ``reached`` when training begins.
    """

    def __init__(self, learner_id, *, hold_at=None, reached=None, waits_for=None):
        self.rates = {}
        self.held = hold_at
        self.reached = reached
        self.waits_for = waits_for
        self.adapter = self.last = None

    def on_train_begin(self, args, state, control, lr_scheduler=None, **kwargs):
        self.begins_at = self.adapter.member.learner.global_step
        self.rates[self.begins_at] = lr_scheduler.get_last_lr()[0]
        if self.held is None:
            self.reached.set()

    def on_step_end(self, args, state, control, lr_scheduler=None, **kwargs):
        self.last = self.adapter.member.learner.global_step
        self.rates[self.last] = lr_scheduler.get_last_lr()[0]
        if state.global_step < (self.held or 0):
            threading.Event().wait(0.02)  # so that the syncer is told of nearly every step
        elif state.global_step == self.held:
            self.reached.set()
            assert self.waits_for.wait(DEADLINE_SECONDS)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("linear", {}),
        pytest.param("cosine", {}, marks=pytest.mark.long),
        pytest.param("cosine_with_restarts", {"num_cycles": 3}, marks=pytest.mark.long),
        ("warmup_stable_decay", {"num_decay_steps": 12}),
    ],
)
def test_late_learner_uses_global_lr_schedule(run, request, tmp_path, kind, options):
    schedule = {"lr_scheduler_type": kind, "lr_scheduler_kwargs": options, "warmup_steps": 4, "max_steps": 40}
    arguments = {**schedule, "optim": "sgd"}  # a stateless optimizer needs no warmup
    whole = Recorder()
    make_trainer(tmp_path, whole, **arguments).train()
    expected = dict(enumerate([whole.first_rate, *whole.rates]))

    run = run(finish_wait_seconds=DEADLINE_SECONDS)
    joined = threading.Event()
    ahead = threading.Event()
    for event in (joined, ahead):
        request.addfinalizer(event.set)  # release the threads if the test fails
    first = Rates(0, hold_at=10, reached=ahead, waits_for=joined)
    late = Rates(1, reached=joined)
    trainers = [
        run.counting_trainer(number, rates, num_steps=40, **arguments) for number, rates in enumerate((first, late))
    ]
    for trainer, rates in zip(trainers, (first, late), strict=True):
        rates.adapter = adapter(trainer)
    begin = trainers[1].train

    def begin_late():
        assert ahead.wait(DEADLINE_SECONDS)
        begin()

    trainers[1].train = begin_late
    run.train(*trainers)
    assert late.begins_at >= 5
    assert trainers[1].state.global_step < 35
    for rates in (first, late):
        assert rates.last == 40
        assert rates.rates == {step: expected[step] for step in rates.rates}
    assert len(set(late.rates.values())) > 3
    json.dumps(trainers[1].state.log_history)


def test_moving_reference_model_is_refused(run):
    run = run(expected_learners=1)
    trainer = run.trainer(0, max_steps=2)
    trainer.args.sync_ref_model = True
    with pytest.raises(UnsupportedError, match="Set sync_ref_model=False"):
        trainer.train()
    trainer.args.sync_ref_model = False
    run.train(trainer)
    assert len(run.lines("join")) == 1
