"""Tests for sharing a recipe with Trainer and with Accelerate loops."""

import math
from functools import partial
from itertools import islice

import pytest
import torch
from support.children import DEADLINE_SECONDS
from test_attached_loop import Script, accelerator, assert_holds_global, linear  # noqa: F401
from test_distributed_data import batches, learner, reads, stream, table
from torch.utils.data import DataLoader
from trainers import make_trainer, plugin
from transformers import Trainer, TrainerCallback

from hf_diloco import DiLoCo, DiLoCoCallback, DiLoCoPlugin
from hf_diloco.integrations.loop import attached
from hf_diloco.integrations.trainer.accumulation import trainer_step
from hf_diloco.protocol.learner.step_budget import StepBudget
from hf_diloco.protocol.length import RecipeSteps
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.protocol.syncer.progress.recipe import Recipe
from hf_diloco.syncer.status.completeness import is_incomplete

pytestmark = [pytest.mark.conformance, pytest.mark.fast]


class Steps(TrainerCallback):
    """Records the settings that the optimizer steps with, and the steps that look like the last one."""

    def __init__(self):
        self.settings, self.last_steps, self.saved_steps = [], [], []

    def on_train_begin(self, args, state, control, optimizer=None, **kwargs):
        group = optimizer.param_groups[0]
        optimizer.optimizer.register_step_pre_hook(lambda *_: self.settings.append((group["lr"], *group["betas"])))

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == state.max_steps:
            self.last_steps.append(state.global_step)

    def on_save(self, args, state, control, **kwargs):
        self.saved_steps.append(state.global_step)


@pytest.fixture
def half_batch(monkeypatch):
    """Give the only learner half of each step, which makes divided training repeatable."""
    monkeypatch.setattr(Recipe, "adapt", lambda self, learner_id, schedule: schedule._replace(batch_share=0.5))


@pytest.mark.parametrize(
    ("make", "length"), [(table, {"num_train_epochs": 2.5}), (table, {"max_steps": 11}), (stream, {"max_steps": 3})]
)
def test_single_learner_equals_plain_training(run, make, length):
    run = run(recipe_learners=1, wire_format="fp32")
    arguments = {"gradient_accumulation_steps": 3, "warmup_steps": 2, **length}
    plain = learner(run, None, make(42), **arguments)
    plain.train()
    run.train(alone := learner(run, 0, make(42), **arguments))
    assert batches(alone) == batches(plain)
    assert alone.recorder.rates == plain.recorder.rates
    torch.testing.assert_close(alone.model.state_dict(), plain.model.state_dict(), atol=1e-5, rtol=0)
    assert not run.lines("warning")


@pytest.mark.usefixtures("half_batch")
def test_divided_step_equals_that_of_a_script_with_less_accumulation(run):
    run = run(recipe_learners=1, wire_format="fp32")
    plain = learner(run, None, table(48), gradient_accumulation_steps=2, lr_scheduler_type="constant")
    plain.train()
    run.train(divided := learner(run, 0, table(48), gradient_accumulation_steps=4, lr_scheduler_type="constant"))
    assert (divided.state.global_step, plain.state.global_step) == (6, 12)
    assert batches(divided) == batches(plain)
    torch.testing.assert_close(divided.model.state_dict(), plain.model.state_dict(), atol=1e-5, rtol=0)


def test_trainer_with_a_limited_epoch_loop_does_not_run_out_of_steps(run, monkeypatch):
    # No second learner trains the rest of each step.
    monkeypatch.setattr(Recipe, "adapt", lambda self, learner_id, schedule: schedule._replace(batch_share=0.75))
    run = run(recipe_learners=1)
    trainer = learner(run, None, table(64), gradient_accumulation_steps=4, num_train_epochs=1)
    trainer.add_callback(DiLoCoCallback(plugin(0), link=lambda: run.hub.connect(0)))
    run.train(trainer)
    assert reads(trainer) == dict.fromkeys(range(64), 1)


def test_two_learners_begin_with_half_a_step_each_and_share_the_epoch(run):
    run = run(recipe_learners=1, expected_learners=2)
    trainers = [learner(run, who, table(200), gradient_accumulation_steps=4, num_train_epochs=1) for who in range(2)]
    run.train(*trainers)
    assert reads(*trainers) == dict.fromkeys(range(200), 1)
    first_steps = [step for line in run.lines("data") for step in line["report"]["steps"] if step[0] == 1]
    assert {sum(stop - start for start, stop in step[1]) for step in first_steps} == {8}


def test_one_learner_trains_the_examples_of_a_recipe_for_four(run):
    run = run(recipe_learners=4)
    arguments = {"max_steps": 5, "lr_scheduler_type": "constant", "save_strategy": "steps", "save_steps": 1000}
    trainer = learner(run, 0, table(200), **arguments)
    trainer.add_callback(steps := Steps())
    run.train(trainer)
    assert reads(trainer).total() == 5 * 4 * 4
    assert set(steps.settings) == {(1e-3 / 2, 0.9, 0.999)}
    assert trainer.optimizer.param_groups[0]["betas"] == (0.9, 0.999)
    assert steps.last_steps == steps.saved_steps == [5]
    status = run.syncer.status()
    assert (status["progress"], status["outer_step"]) == (1, status["total_steps"])
    assert (status["recipe_steps"], status["batch_growth"]) == (5, pytest.approx(0.25, abs=0.02))


def test_run_is_extended_by_a_larger_max_steps(run):
    for max_steps, num_new in (4, 4), (7, 3):
        part = run(recipe_learners=2, may_extend=True)
        part.train(trainer := learner(part, 0, table(200), max_steps=max_steps))
        assert len(batches(trainer)) == 2 * num_new


def test_unmeasured_optimizer_keeps_its_rate(run):
    run = run(recipe_learners=4)
    trainer = learner(run, 0, table(16), optim="adagrad", lr_scheduler_type="constant")
    run.train(trainer)
    assert sum("learner 0 (Adagrad) keeps its settings" in line["text"] for line in run.lines("warning")) == 1
    assert {entry["learning_rate"] for entry in trainer.state.log_history if "learning_rate" in entry} == {1e-3}


def test_trainer_that_prepares_batches_ahead_is_not_divided(tmp_path):
    trainer = make_trainer(tmp_path, gradient_accumulation_steps=3)
    assert trainer_step(trainer) == StepSpec(12, 3)
    trainer.__class__ = type("Generating", (Trainer,), {"_prepare_inputs": lambda self, inputs: inputs})
    assert trainer_step(trainer) == StepSpec(12, 1)


def constant(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1)


def train_epochs(script, train_on=Script.train_on):
    for _ in range(2):
        for batch in script.loader:
            train_on(script, batch)
    return script


@pytest.mark.usefixtures("half_batch")
def test_divided_loop_has_the_gradients_of_a_loop_with_less_accumulation(run, accelerator, monkeypatch):  # noqa: F811
    # No second learner trains the other half, which the loop would make up for.
    monkeypatch.setattr(StepBudget, "share_with_reserve", lambda self, schedule, progress: schedule.batch_share)
    run = run(recipe_learners=1, wire_format="fp32")
    plain = train_epochs(Script(accelerator(gradient_accumulation_steps=2), constant))
    divided = train_epochs(Script(accelerator(run, length={"num_epochs": 2}, gradient_accumulation_steps=4), constant))
    assert divided.seen == plain.seen
    states = [script.optimizer.state_dict()["state"] for script in (divided, plain)]
    torch.testing.assert_close(*states, atol=1e-5, rtol=1e-3)


@pytest.mark.usefixtures("half_batch")
def test_loop_that_steps_by_its_own_count_keeps_whole_steps(run, accelerator):  # noqa: F811
    def train_on(script, batch):
        script.seen.append(batch)
        with script.accelerator.accumulate(script.model):
            script.accelerator.backward(script.model(batch).square().mean())
            if len(script.seen) % 3 == 0:
                script.optimizer.step()
                script.optimizer.zero_grad()

    run = run(recipe_learners=1)
    script = Script(accelerator(run, length={"num_epochs": 2}, gradient_accumulation_steps=3), constant)
    train_epochs(script, train_on)
    assert_holds_global(run, script.model)
    assert script.optimizer.state_dict()["state"][0]["step"] == len(script.seen) / 3 == 4


def train_by_own_count(script, num_epochs, after_batch=lambda: None):
    """Step after every third batch, and return the rates."""
    for _ in range(num_epochs):
        for index, batch in enumerate(script.loader):
            script.accelerator.backward(script.model(batch).square().mean() / 3)
            if index % 3 == 2:
                script.rates.append(script.optimizer.param_groups[0]["lr"])
                script.optimizer.step()
                script.scheduler.step()
                script.optimizer.zero_grad()
            after_batch()
    return script.rates


@pytest.mark.parametrize("is_explicit", [False, True])
def test_loop_that_counts_by_itself_keeps_its_rates_and_its_warm_up(run, accelerator, is_explicit):  # noqa: F811
    make_scheduler = partial(linear, num_steps=10)
    expected = train_by_own_count(Script(accelerator(), make_scheduler), 5)
    run = run()
    length = {"num_epochs": 5, "warmup_keeps": "steps"}
    if is_explicit:
        script = Script(accelerator(), make_scheduler)
        objects = script.accelerator, script.model, script.optimizer, script.scheduler
        settings = DiLoCoPlugin(syncer="explicit:1", learner_id=0, **length)
        run.thread.start()
        with DiLoCo(*objects, dataloader=script.loader, plugin=settings, link=lambda: run.hub.connect(0)) as diloco:
            rates = train_by_own_count(script, 5, diloco.step)
    else:
        rates = train_by_own_count(Script(accelerator(run, length=length), make_scheduler), 5)
    assert rates == expected


def train_steps(script, num_steps, num_epochs):
    """Train as the `no_trainer` examples do, and return the number of batches in each step."""
    sizes, size = [], 0
    for _ in range(num_epochs):
        for batch in script.loader:
            script.train_on(batch)
            size += 1
            if script.accelerator.sync_gradients:
                sizes, size = [*sizes, size], 0
            if len(sizes) == num_steps:
                return sizes
    return sizes


@pytest.mark.parametrize("length", [{"num_epochs": 3}, {"total_steps": 8}])
def test_single_loop_equals_plain_training(run, accelerator, length):  # noqa: F811
    num_steps = length.get("total_steps", 9)
    make_scheduler = partial(linear, num_steps=num_steps)
    train_steps(plain := Script(accelerator(gradient_accumulation_steps=2), make_scheduler), num_steps, 3)
    run = run(recipe_learners=1)
    alone = Script(accelerator(run, length=length, gradient_accumulation_steps=2), make_scheduler)
    assert train_steps(alone, num_steps, 3) == [2] * num_steps
    assert (alone.seen, alone.rates) == (plain.seen, plain.rates)
    assert_holds_global(run, alone.model)


@pytest.mark.usefixtures("half_batch")
def test_loop_makes_up_the_batches_that_no_other_learner_has_trained(run, accelerator):  # noqa: F811
    run = run(recipe_learners=1)
    script = Script(accelerator(run, length={"num_epochs": 1}, gradient_accumulation_steps=2), constant)
    script.loader = script.accelerator.prepare(DataLoader([*range(20)] * 12, 4))
    sizes = train_steps(script, 30, 1)
    assert min(sizes) < 2 < max(sizes)
    assert script.seen == [*range(20)] * 12
    assert_holds_global(run, script.model)


@pytest.mark.parametrize("make_scheduler", [constant, partial(linear, num_steps=14)])
def test_loop_takes_its_last_step_although_others_train_half(run, accelerator, monkeypatch, make_scheduler):  # noqa: F811
    # Each step counts for two, as if there were a second learner.
    reached = RecipeSteps.reached
    monkeypatch.setattr(RecipeSteps, "reached", lambda *args: 2 * reached(*args))
    run = run(recipe_learners=1)
    script = Script(accelerator(run, length={"total_steps": 14}), make_scheduler)
    assert len(train_steps(script, 14, 3)) == 14
    assert script.optimizer.state_dict()["state"][0]["step"] < 14
    assert_holds_global(run, script.model)


@pytest.mark.parametrize("num_steps", [12, 13, 14, 17])
def test_loop_ends_its_epochs_at_the_steps_of_plain_training(run, accelerator, monkeypatch, num_steps):  # noqa: F811
    def epoch_ends(script):
        """Train as `run_clm_no_trainer.py` does, whose `break` leaves only the inner loop."""
        step, ends = 0, []
        for _ in range(math.ceil(num_steps / len(script.loader))):
            for batch in script.loader:
                script.train_on(batch)
                step += 1
                if step >= num_steps:
                    break
            ends.append(step)
        return ends

    reached = RecipeSteps.reached
    monkeypatch.setattr(RecipeSteps, "reached", lambda *args: 2 * reached(*args))
    expected = epoch_ends(Script(accelerator(), constant))
    run = run(recipe_learners=1)
    script = Script(accelerator(run, length={"total_steps": num_steps}), constant)
    assert epoch_ends(script) == expected
    assert_holds_global(run, script.model)


def train_to_the_end(run, script):
    train_steps(script, 4, 1)
    script.accelerator.end_training()
    run.thread.join(DEADLINE_SECONDS)
    status = run.directory.load_status()
    return status.state, status.progress, is_incomplete(status)


def test_run_whose_loop_runs_out_of_steps_is_incomplete_until_extended(run, accelerator):  # noqa: F811
    first = run(recipe_learners=2)
    script = Script(accelerator(first, length={"total_steps": 4}), constant)
    with pytest.warns(UserWarning, match="ran out of .* at 2 of the recipe's 4 steps.* To train the rest"):
        assert train_to_the_end(first, script) == ("finished", pytest.approx(0.5), True)

    second = run(may_extend=True, recipe_learners=2, finish_wait_seconds=0, link_timeout_seconds=0.1)
    script = Script(accelerator(second, length={"total_steps": 4}), constant)
    assert train_to_the_end(second, script) == ("finished", pytest.approx(1), False)


def test_run_whose_block_ends_one_step_early_is_complete(run, accelerator):  # noqa: F811
    run = run()
    script = Script(accelerator(), constant)
    objects = script.accelerator, script.model, script.optimizer, script.scheduler
    settings = DiLoCoPlugin(syncer="explicit:1", learner_id=0, total_steps=4)
    run.thread.start()
    block = DiLoCo(*objects, dataloader=script.loader, plugin=settings, link=lambda: run.hub.connect(0))

    def train():
        with block:
            for batch in islice(script.loader, 3):
                script.train_on(batch)
                block.step()

    with pytest.warns(UserWarning, match="ran out of"):
        train()
    run.thread.join(DEADLINE_SECONDS)
    status = run.directory.load_status()
    assert (status.state, status.progress, is_incomplete(status)) == ("finished", pytest.approx(0.75), False)


def test_run_that_a_lost_learner_cuts_short_is_incomplete_until_extended(run, accelerator, monkeypatch):  # noqa: F811
    monkeypatch.setattr("hf_diloco.protocol.syncer.waits.RETURN_SECONDS", 0)
    settings = {"recipe_learners": 2, "link_timeout_seconds": 0.1, "finish_wait_seconds": 0}
    first = run(**settings)
    lost = Script(accelerator(first, learner_id=1, length={"total_steps": 4}), constant)
    next(iter(lost.loader))
    attached.loop_of(lost.accelerator).training.member.shutdown.leave("the machine is lost", permanently=False)
    attached.loop_of(lost.accelerator).detach()
    script = Script(accelerator(first, length={"total_steps": 4}), constant)
    with pytest.warns(UserWarning, match="ran out of"):
        assert train_to_the_end(first, script) == ("finished", pytest.approx(0.5), True)

    second = run(may_extend=True, **settings)
    script = Script(accelerator(second, length={"total_steps": 4}), constant)
    assert train_to_the_end(second, script) == ("finished", pytest.approx(1), False)
