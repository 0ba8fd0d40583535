"""Tests that a learner which takes fewer or more steps than the recipe shows each of them to its callbacks once."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from test_distributed_data import batches, connection, learner, table
from trainers import adapter
from transformers import TrainerCallback

from hf_diloco import DiLoCoCallback, last_checkpoint, recipe_step
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.protocol.learner.position import Position
from hf_diloco.protocol.learner.script_steps import (
    MAX_EMPTY_STEPS,
    Interruption,
    final_step,
    first_step,
    interrupted_step,
    next_step,
)

pytestmark = [pytest.mark.fast, pytest.mark.filterwarnings("ignore:.*the recipe's batch is")]


class Counts(TrainerCallback):
    """Records the steps, and requests a checkpoint at one of them."""

    def __init__(self, trainer, saves_at=None):
        self.begun, self.ended, self.saves_at = [], [], saves_at
        trainer.add_callback(self)

    def on_step_begin(self, args, state, control, **kwargs):
        assert len(self.begun) == len(self.ended)
        self.begun.append(state.global_step)

    def on_step_end(self, args, state, control, **kwargs):
        self.ended.append(state.global_step)
        if self.saves_at:
            control.should_save = state.global_step == self.saves_at


@pytest.fixture
def lagging_run(run, monkeypatch):
    """Return a run whose only learner takes a quarter of the recipe's steps, as each of four learners would."""
    monkeypatch.setenv("HF_DILOCO_DIVIDE_BATCH", "off")
    return run(recipe_batch_size=1)


def saved_steps(trainer):
    return sorted(int(path.name.partition("-")[2]) for path in Path(trainer.args.output_dir).glob("checkpoint-*"))


@pytest.mark.parametrize("length", [{"max_steps": 40}, {"num_train_epochs": 1}], ids=str)
def test_callbacks_see_each_step_of_the_recipe_once(lagging_run, length):
    trainer = learner(lagging_run, 0, table(40), save_strategy="steps", save_steps=15, **length)
    trainer.model.register_forward_hook(lambda model, args, output: {"loss": output["loss"] * 0 + 3})
    counts = Counts(trainer)
    lagging_run.train(trainer)

    assert len(batches(trainer)) == 10
    assert (counts.begun, counts.ended) == (list(range(40)), list(range(1, 41)))
    assert saved_steps(trainer) == [15, 30, 40]
    *logs, summary = trainer.state.log_history
    assert {log["loss"] for log in logs} == {summary["train_loss"]} == {3}


@pytest.mark.parametrize("length", [{"max_steps": 10}, {"num_train_epochs": 1}], ids=str)
def test_learner_that_is_ahead_holds_the_count(run, length):
    run = run(recipe_learners=4)
    trainer = learner(run, 0, table(160), save_strategy="steps", save_steps=4, **length)
    trainer.model.register_forward_hook(lambda model, args, output: {"loss": output["loss"] * 0 + 3})
    counts = Counts(trainer)
    run.train(trainer)

    assert len(batches(trainer)) == 40
    assert (counts.begun, counts.ended) == (list(range(10)), list(range(1, 11)))
    assert saved_steps(trainer) == [4, 8, 10]
    *logs, summary = trainer.state.log_history
    assert [(log["step"], log["loss"]) for log in logs] == [(step, 3) for step in range(2, 11, 2)]
    assert summary["train_loss"] == 3


@pytest.mark.parametrize("is_set_by_hand", [True, False])
@pytest.mark.filterwarnings("ignore:.*without a scheduler")
def test_held_step_keeps_a_rate_that_a_callback_has_set(run, is_set_by_hand):
    class Rates(TrainerCallback):
        def on_step_begin(self, args, state, control, optimizer, **kwargs):
            if is_set_by_hand:
                optimizer.param_groups[0]["lr"] = 1e-5 / (state.global_step + 1)

        def on_pre_optimizer_step(self, args, state, control, optimizer, **kwargs):
            rates.append(optimizer.param_groups[0]["lr"])
            by_schedule = 1e-3 * (1 - recipe_step(0) / 5)
            expected.append(1e-5 / (state.global_step + 1) if is_set_by_hand else by_schedule)

    run, rates, expected = run(recipe_learners=4), [], []
    trainer = learner(run, 0, table(160), max_steps=5)
    trainer.add_callback(Rates())
    run.train(trainer)
    assert len(rates) == 20
    assert rates == pytest.approx(expected)


def test_same_weights_are_evaluated_once(lagging_run):
    trainer = learner(lagging_run, 0, table(40), max_steps=40, eval_strategy="steps", eval_steps=1)
    lagging_run.train(trainer)
    evaluated = [log["step"] for log in trainer.state.log_history if "eval_runtime" in log]
    assert (len(evaluated), evaluated[-1]) == (len(batches(trainer)), 40)


def test_count_is_completed_if_the_run_ends_while_the_learner_waits_for_a_batch(run, monkeypatch):
    def end_at_the_last_batch(member):
        if len(batches(trainer)) < 8:
            return next_batch(member)
        member.shutdown.finish(is_early_stop=True)
        member.position.named_step = lambda step: step  # The other learners would have trained the rest.
        return None

    next_batch = Membership.next_batch
    monkeypatch.setattr(Membership, "next_batch", end_at_the_last_batch)
    run = run()
    trainer = learner(run, 0, table(64), max_steps=12, save_strategy="steps", save_steps=5)
    counts = Counts(trainer)
    run.train(trainer)
    assert (counts.begun, counts.ended) == (list(range(12)), list(range(1, 13)))
    assert saved_steps(trainer) == [5, 10, 12]


def test_error_in_an_empty_step_names_the_remedy(lagging_run):
    class NeedsBatch(TrainerCallback):
        def on_optimizer_step(self, *args, **kwargs):
            self.losses = [1.0]

        def on_step_end(self, *args, **kwargs):
            self.losses.pop()

    trainer = learner(lagging_run, 0, table(40), max_steps=40)
    trainer.add_callback(NeedsBatch())
    lagging_run.thread.start()
    with pytest.raises(IndexError, match="use on_optimizer_step"):
        trainer.train()
    adapter(trainer).close()


def test_request_in_an_empty_step_is_carried_out_at_that_step(lagging_run):
    trainer = learner(lagging_run, 0, table(40), max_steps=40)
    Counts(trainer, saves_at=18)
    lagging_run.train(trainer)
    assert saved_steps(trainer) == [18]


@pytest.mark.parametrize(
    ("num_examples", "is_added_late", "recipe_batch"), [(64, False, 1), (20, False, 1), (20, True, 1), (12, False, 8)]
)
def test_undistributed_data_resumes_after_the_last_trained_batch(
    run, monkeypatch, num_examples, is_added_late, recipe_batch
):
    def train(run, max_steps):
        arguments = {"train_sampling_strategy": "sequential", "save_strategy": "steps", "save_steps": 100}
        trainer = learner(run, None, table(num_examples), max_steps=max_steps, **arguments)
        callback = DiLoCoCallback(**connection(run, 0))
        trainer.add_callback(callback) if is_added_late else callback.attach(trainer)
        run.train(trainer, resume_from_checkpoint=last_checkpoint(run.path / "out" / "learner-0"))
        assert trainer.state.global_step == max_steps
        return [number for batch in batches(trainer) for number in batch]

    monkeypatch.setenv("HF_DILOCO_DISTRIBUTE_DATA", "0")
    read = train(run(recipe_batch_size=recipe_batch), 16 // recipe_batch)
    read += train(run(recipe_batch_size=recipe_batch, may_extend=True), 48 // recipe_batch)
    assert read == [number % num_examples for number in range(48)]


def test_two_learners_that_cannot_divide_the_batch_reach_the_last_step(run, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_DIVIDE_BATCH", "off")
    run = run(recipe_learners=1, expected_learners=2)
    trainers = [learner(run, who, table(256), max_steps=60) for who in range(2)]
    counts = [Counts(trainer) for trainer in trainers]
    run.train(*trainers)
    for one in counts:
        assert one.ended == list(range(1, 61))


OPEN_RUN = {"has_epoch_limit": False, "has_ended": False}


def position_at(run_step, *, expects_end=False):
    position = SimpleNamespace(
        run_step=run_step, num_run_steps=1000, shares_steps=True, has_fixed_steps=False, expects_end=expects_end
    )
    position.named_step = lambda step: Position.named_step(position, step)
    return position


@pytest.mark.parametrize(
    ("step", "run_step", "expected"),
    [
        (40, 44, 41),
        (40, 45, 45),
        (40, 40, 41),
        (40, 39, 40),
        (40, 10, 40),
        (40, 41 + MAX_EMPTY_STEPS, 41 + MAX_EMPTY_STEPS),
        (40, 42 + MAX_EMPTY_STEPS, 41 + MAX_EMPTY_STEPS),
        (990, 1000, 999),
        (999, 1000, 999),
    ],
)
def test_count_after_a_trained_step(step, run_step, expected):
    assert next_step(position_at(run_step), step) == expected


@pytest.mark.parametrize(("step", "run_step", "expected"), [(40, 80, 41), (40, 10, 41), (999, 990, 999)])
def test_count_of_a_learner_that_must_stop(step, run_step, expected):
    assert interrupted_step(position_at(run_step), step) == expected


@pytest.mark.parametrize(
    ("step", "run_step", "expects_end", "expected"),
    [(700, 953, False, 1000), (700, 952, False, 952), (700, 700, False, 701), (700, 900, True, 1000)],
)
def test_last_count_is_short_only_if_the_run_is(step, run_step, expects_end, expected):
    assert final_step(position_at(run_step, expects_end=expects_end), step) == expected


@pytest.mark.parametrize(
    ("step", "run_step", "num_missed_steps", "expected"),
    [(20, 23, 3, 20), (20, 24, 3, 24), (20, 24, 0, 20), (20, 17, 0, 20), (20, 16, 0, 16), (1000, 998, 0, 999)],
)
def test_new_process_continues_at_the_step_of_the_run(step, run_step, num_missed_steps, expected):
    assert first_step(position_at(run_step), step, num_missed_steps, Interruption(), **OPEN_RUN) == expected


@pytest.mark.parametrize(
    ("run_step", "ending", "expected"),
    [
        (30, Interruption(was_stopped=True), 20),
        (30, Interruption(was_stopped=True, lacks_evaluation=True), 19),
        (21, Interruption(lacks_evaluation=True), 19),
        (30, Interruption(lacks_evaluation=True), 30),
        (500, Interruption(was_stopped=True), 500),
    ],
)
def test_stop_skips_no_step_and_no_evaluation(run_step, ending, expected):
    assert first_step(position_at(run_step), 20, run_step - 20, ending, **OPEN_RUN) == expected
