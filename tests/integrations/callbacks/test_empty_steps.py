"""Tests that a learner which takes fewer steps than the recipe still shows each of them to its callbacks."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from test_distributed_data import batches, connection, learner, table
from trainers import adapter
from transformers import TrainerCallback, TrainerState

from hf_diloco import DiLoCoCallback, last_checkpoint
from hf_diloco.integrations.trainer.steps import MAX_EMPTY_STEPS, num_empty_steps, num_steps_to_skip
from hf_diloco.protocol.learner.position import Position
from hf_diloco.protocol.schedule import Schedule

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


def test_request_in_an_empty_step_is_carried_out_after_the_step(lagging_run):
    trainer = learner(lagging_run, 0, table(40), max_steps=40)
    Counts(trainer, saves_at=18)
    lagging_run.train(trainer)
    assert saved_steps(trainer) == [pytest.approx(22, abs=3)]


@pytest.mark.parametrize(("num_examples", "is_added_late"), [(64, False), (20, False), (20, True)])
def test_undistributed_data_resumes_after_the_last_trained_batch(run, monkeypatch, num_examples, is_added_late):
    def train(run, max_steps):
        arguments = {"train_sampling_strategy": "sequential", "save_strategy": "steps", "save_steps": 100}
        trainer = learner(run, None, table(num_examples), max_steps=max_steps, **arguments)
        callback = DiLoCoCallback(**connection(run, 0))
        trainer.add_callback(callback) if is_added_late else callback.attach(trainer)
        run.train(trainer, resume_from_checkpoint=last_checkpoint(run.path / "out" / "learner-0"))
        assert trainer.state.global_step == max_steps
        return [number for batch in batches(trainer) for number in batch]

    monkeypatch.setenv("HF_DILOCO_DISTRIBUTE_DATA", "0")
    read = train(run(recipe_batch_size=1), 16) + train(run(recipe_batch_size=1, may_extend=True), 48)
    assert read == [number % num_examples for number in range(48)]


def test_two_learners_that_cannot_divide_the_batch_reach_the_last_step(run, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_DIVIDE_BATCH", "off")
    run = run(recipe_learners=1, expected_learners=2)
    trainers = [learner(run, who, table(256), max_steps=60) for who in range(2)]
    counts = [Counts(trainer) for trainer in trainers]
    run.train(*trainers)
    for one in counts:
        assert one.ended == list(range(1, len(one.ended) + 1))
    assert max(len(one.ended) for one in counts) >= 60


def member_at(run_step, **changes):
    position = SimpleNamespace(
        run_step=run_step, num_run_steps=100, shares_steps=True, has_fixed_steps=False, has_script_length=True
    )
    position.named_step = lambda step: Position.named_step(position, step)
    defaults = {"stop_requested": False, "has_peers": lambda: True, "num_missed_steps": 10}
    learner = SimpleNamespace(schedule=Schedule())
    return SimpleNamespace(position=position, learner=learner, **defaults | changes)


@pytest.mark.parametrize(
    ("step", "run_step", "is_last", "expected"),
    [
        (40, 43, False, 40),
        (40, 44, False, 44),
        (40, 30, False, 40),
        (45, 53, False, 50),  # a checkpoint is due
        (50, 58, False, 50),
        (98, 98, True, 100),
        (70, 96, True, 100),
        (70, 95, True, 95),  # the run has ended short
        (103, 100, True, 103),
    ],
)
def test_count_after_the_empty_steps(step, run_step, is_last, expected):
    state = TrainerState(global_step=step, save_steps=50)
    assert step + num_empty_steps(member_at(run_step), state, is_last=is_last) == expected


@pytest.mark.parametrize("num_behind", [MAX_EMPTY_STEPS, MAX_EMPTY_STEPS + 1])
def test_learner_that_is_far_behind_keeps_training(num_behind):
    assert num_empty_steps(member_at(1 + num_behind), TrainerState(global_step=1), is_last=False) == MAX_EMPTY_STEPS


@pytest.mark.parametrize("changes", [{"has_peers": lambda: False}, {"stop_requested": True}])
def test_count_stays_the_learners_own(changes):
    assert num_empty_steps(member_at(80, **changes), TrainerState(global_step=40), is_last=False) == 0


@pytest.mark.parametrize(("run_step", "expected"), [(33, 10), (34, 14), (80, 60)])
def test_restart_skips_to_the_step_of_the_recipe_without_empty_steps(run_step, expected):
    assert num_steps_to_skip(member_at(run_step), 20, has_epoch_limit=False) == expected
