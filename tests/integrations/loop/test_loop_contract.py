"""Tests for the rules that stop an attached loop, and for loop shapes that need no second learner."""

import copy
import functools
import itertools
from dataclasses import replace
from unittest import mock

import pytest
import torch
from accelerate.tracking import LOGGER_TYPE_TO_CLASS, GeneralTracker
from accelerate.utils import DistributedDataParallelKwargs
from test_attached_loop import (
    NUM_EPOCHS,
    PER_EPOCH,
    Script,
    accelerator,
    accumulate_by_hand,
    assert_holds_global,
    assert_rejected,
    epochs,
    linear,
)
from torch.utils.data import ConcatDataset, DataLoader
from transformers import get_scheduler, get_wsd_schedule

from hf_diloco import DiLoCoPlugin
from hf_diloco.errors import LearnerRefusedError
from hf_diloco.integrations.loop import attached
from hf_diloco.integrations.loop.length import Length, inferred_length
from hf_diloco.integrations.loop.schedule import fixed_phases
from hf_diloco.integrations.shared.membership import Membership

__all__ = ["accelerator"]

pytestmark = [pytest.mark.fast, pytest.mark.conformance]


def train(script, num_epochs=1):
    for _ in range(num_epochs):
        for batch in script.loader:
            script.train_on(batch)


def test_len_of_a_single_learners_dataloader_is_unchanged(run, accelerator):
    script = Script(accelerator(run()))
    lengths = set()
    for _ in range(NUM_EPOCHS):
        for batch in script.loader:
            script.train_on(batch)
            lengths.add(len(script.loader))
    assert lengths == {len(script.loader)} == {PER_EPOCH}


def test_restored_scheduler_sets_the_position_of_the_run(run, accelerator):
    train(plain := Script(accelerator()), 2)
    states = copy.deepcopy([plain.optimizer.state_dict(), plain.scheduler.state_dict()])
    train(plain)
    script = Script(accelerator(run := run()))
    script.optimizer.load_state_dict(states[0])
    script.scheduler.load_state_dict(states[1])
    train(script)
    assert script.rates == plain.rates[2 * PER_EPOCH :]
    assert_holds_global(run, script.model)


def test_restored_scheduler_without_a_length_is_rejected(run, accelerator, capsys):
    make_scheduler = functools.partial(get_scheduler, "inverse_sqrt", num_warmup_steps=2)
    train(plain := Script(accelerator(), make_scheduler), 2)
    script = Script(accelerator(run(), length={"num_epochs": NUM_EPOCHS}), make_scheduler)
    script.optimizer.load_state_dict(plain.optimizer.state_dict())
    script.scheduler.load_state_dict(plain.scheduler.state_dict())
    assert_rejected(capsys, lambda: train(script), "the scheduler was restored to step 12")
    assert len(script.rates) == 2


@pytest.mark.parametrize(("num_steps", "is_warned"), [(6, False), (12, True)])
def test_length_warning_counts_manual_accumulation(run, accelerator, capsys, num_steps, is_warned):
    length = {"num_epochs": NUM_EPOCHS}
    accumulate_by_hand(Script(accelerator(run(), length=length), functools.partial(linear, num_steps=num_steps)))
    assert ("the scheduler is built for" in capsys.readouterr().err) == is_warned


@pytest.mark.parametrize("length", [{"num_epochs": NUM_EPOCHS + 1}, {"total_steps": 30}])
def test_script_that_is_shorter_than_the_run_is_rejected(run, accelerator, capsys, length):
    epochs(script := Script(accelerator(run(), length=length)))
    assert_rejected(capsys, script.accelerator.end_training, "ended with its schedule of 18 steps")


def test_dataloader_per_epoch_is_rejected_and_trains_by_steps(run, accelerator, capsys):
    def loop(script):
        for _ in range(NUM_EPOCHS):
            train(script)
            script.loader = script.accelerator.prepare(torch.utils.data.DataLoader(script.loader.dataset, 4))

    script = Script(accelerator(run()))
    assert_rejected(capsys, lambda: loop(script), "--total-steps")
    assert len(script.rates) == PER_EPOCH + 1
    attached.loop_of(script.accelerator).detach()
    loop(script := Script(accelerator(run := run("steps"), length={"total_steps": NUM_EPOCHS * PER_EPOCH})))
    assert_holds_global(run, script.model)


@pytest.mark.parametrize("finds_unused", [True, False])
def test_parameters_frozen_for_one_epoch(run, accelerator, caplog, finds_unused):
    handlers = [DistributedDataParallelKwargs(find_unused_parameters=finds_unused)]
    script = Script(accelerator(run := run(), kwargs_handlers=handlers))
    before = script.model[0].weight.clone()
    script.model[0].requires_grad_(False)
    train(script)
    assert torch.equal(script.model[0].weight, before)
    script.model.requires_grad_(True)
    train(script, 2)
    assert_holds_global(run, script.model)
    assert not torch.equal(script.model[0].weight, before)
    assert "out of date" not in caplog.text  # The model has batch norm statistics.


def test_refused_loop_with_frozen_parameters_reports_the_first_reason(run, accelerator, monkeypatch):
    script = Script(accelerator(run(), kwargs_handlers=[DistributedDataParallelKwargs(find_unused_parameters=True)]))
    script.model[0].requires_grad_(False)
    join = mock.Mock(side_effect=[LearnerRefusedError("another rate"), LearnerRefusedError("another layout")])
    monkeypatch.setattr(attached, "AttachedTraining", join)
    with pytest.raises(LearnerRefusedError, match="another rate"):
        train(script)
    assert join.call_count == 2


def test_new_parameters_are_rejected(run, accelerator, capsys):
    train(script := Script(accelerator(run())))
    script.optimizer.add_param_group({"params": [torch.nn.Parameter(torch.ones(1))]})
    assert_rejected(capsys, lambda: train(script), "not in the run's model")


def test_best_checkpoint_is_loaded_after_early_stopping(run, accelerator, tmp_path):
    train(script := Script(accelerator(run())))
    script.accelerator.save_state(tmp_path / "best")
    best = {name: value.clone() for name, value in script.model.state_dict().items()}
    train(script)
    script.accelerator.load_state(tmp_path / "best")
    script.evaluate(script.loader)
    script.accelerator.end_training()
    torch.testing.assert_close(script.model.state_dict(), best, rtol=0, atol=0)


@pytest.mark.parametrize("is_prepared", [False, True])
@pytest.mark.parametrize(("warmup", "decay"), [(40, 0), (1234, 2469)])
def test_phases_keep_their_steps_only_on_request(accelerator, warmup, decay, is_prepared):
    accelerator = accelerator()
    optimizer = torch.optim.SGD([torch.ones(1)])
    scheduler = get_scheduler("linear", optimizer, warmup, 12_345)
    if decay:
        scheduler = get_wsd_schedule(optimizer, warmup, decay, 12_345)
    scheduler = accelerator.prepare(scheduler) if is_prepared else scheduler
    assert fixed_phases(scheduler, DiLoCoPlugin()) == (0, 0)
    assert fixed_phases(scheduler, DiLoCoPlugin(warmup_keeps="steps")) == (warmup, decay)


def test_each_learner_has_its_own_tracker_run(run, accelerator, tmp_path, monkeypatch):
    class Tracker(GeneralTracker):
        name = tracker = "wandb"
        requires_logging_directory = True

        def __init__(self, project, logging_dir, **options):
            self.arguments = (project, logging_dir, options)

    monkeypatch.setitem(LOGGER_TYPE_TO_CLASS, "wandb", Tracker)
    accelerator = accelerator(run(), learner_id=3, project_dir=str(tmp_path))
    accelerator.log_with = ["wandb"]
    accelerator.init_trackers("project", init_kwargs={"wandb": {"name": "base", "id": "a1", "tags": ["x"]}})
    options = {"name": "base-learner-3", "id": "a1-learner-3", "group": "base", "tags": ["x"]}
    assert accelerator.trackers[0].arguments == ("project", str(tmp_path / "learner-3"), options)
    assert accelerator.logging_dir == str(tmp_path)


def test_loop_that_calls_forward_counts_its_batches(run, accelerator, scripted):
    script = Script(accelerator(run()))
    for batch in script.loader:
        script.accelerator.backward(script.model.forward(batch).square().mean())
        script.optimizer.step()
        script.scheduler.step()
    assert scripted.instances[0].tokens == [4, 4, 4, 4, 4, 2]


@pytest.mark.parametrize("by_hand", [True, False])
def test_reported_loss_is_the_mean_of_the_accumulated_batches(run, accelerator, scripted, by_hand):
    script = Script(accelerator(run(), length={"total_steps": 9}, gradient_accumulation_steps=1 if by_hand else 4))
    for number, batch in enumerate(script.loader, 1):
        with script.accelerator.accumulate(script.model):
            loss = 0 * script.model(batch).sum() + number
            script.accelerator.backward(loss / 4 if by_hand else loss)
            if not by_hand or number in (4, PER_EPOCH):
                script.optimizer.step()
    assert scripted.instances[0].losses == [2.5, 5.5]


@pytest.mark.parametrize(
    ("options", "num_steps", "accumulation", "expected"),
    [
        ("--max_train_steps 60", 60, 1, Length(60)),
        ("--max_train_steps=30 --num_epochs 10", 60, 2, Length(30)),  # the scheduler counts batches
        ("--num_epochs 4", 24, 2, Length(12, 4)),  # likewise
        ("--num_epochs 4", 24, 4, Length(8, 4)),
        ("--num_epochs 8", 24, 2, Length(24, 8)),
        ("--num-train-epochs 20", 60, 2, Length(60, 20)),
        ("--save_steps 60 --max_steps 7 --epochs 10.5", 60, 1, Length(60, 10)),
        ("", 12, 2, Length(12, 4, epochs_by_batches=2)),
        ("", 12, 4, Length(12, 6, epochs_by_batches=2)),
        ("", 9, 2, Length(9, 3)),  # one and a half passes of batches
        ("", 66, 1, Length(66, 11)),
        ("", 30, 1, Length(30, 5)),
    ],
)
def test_options_of_the_script_settle_the_length(accelerator, monkeypatch, options, num_steps, accumulation, expected):
    monkeypatch.setattr("sys.argv", ["train.py", *options.split()])
    script = Script(accelerator(gradient_accumulation_steps=accumulation), lambda one: linear(one, num_steps))
    assert inferred_length(script.accelerator, script.loader, [script.scheduler]) == replace(expected, is_inferred=True)


@pytest.mark.parametrize("length", [None, {"total_steps": 60}, {"epochs": 10}])
def test_length_that_may_count_steps_or_epochs_trains(run, accelerator, length):
    """The learners share steps as they share epochs, so both readings train the same examples."""
    script = Script(accelerator(run(), length=length), functools.partial(linear, num_steps=60))
    assert len(next(iter(script.loader))) == 4


@pytest.mark.parametrize(("num_epochs", "length"), [(2, None), (4, None), (2, {"epochs": 2})])
def test_loop_shows_whether_its_scheduler_counts_batches(run, accelerator, monkeypatch, num_epochs, length):
    monkeypatch.setattr(Membership, "has_peers", lambda _: True)
    make_scheduler = functools.partial(linear, num_steps=2 * PER_EPOCH)
    train(plain := Script(accelerator(gradient_accumulation_steps=2), make_scheduler), num_epochs)
    script = Script(accelerator(run := run(), length=length, gradient_accumulation_steps=2), make_scheduler)
    train(script, num_epochs)
    saved = copy.deepcopy(script.model)
    script.accelerator.end_training()
    assert script.rates == plain.rates
    assert_holds_global(run, saved)
    status = run.syncer.status()
    assert (status["coverage"][0]["num_trained"], status["coverage"][0]["num_unread"]) == (len(plain.seen), 0)
    assert (status["progress"], status["outer_step"]) == (1, status["total_steps"])
    assert status["learners"][0]["finished"]
    assert not run.lines("warning")


def two_datasets(accelerator, run, **length):
    script = Script(accelerator(run, length=length), functools.partial(get_scheduler, "constant"))
    return script, script.loader, script.eval_loader


@pytest.mark.parametrize("num_epochs", [1, NUM_EPOCHS])
def test_dataloaders_in_turn_are_rejected_in_a_run_by_epochs(run, accelerator, capsys, num_epochs):
    script, *loaders = two_datasets(accelerator, run(), num_epochs=num_epochs)

    def loop():
        for batch in itertools.chain(*loaders):
            script.train_on(batch)

    assert_rejected(capsys, loop, "ConcatDataset")
    assert len(script.rates) == PER_EPOCH + 1


@pytest.mark.parametrize("remedy", ["one dataloader", "steps"])
def test_remedies_for_dataloaders_in_turn_train_both_datasets(run, accelerator, remedy):
    length = {"total_steps": NUM_EPOCHS * (PER_EPOCH + 2)} if remedy == "steps" else {"num_epochs": NUM_EPOCHS}
    script, *loaders = two_datasets(accelerator, run := run(), **length)
    datasets = [loader.dataset for loader in loaders]
    if remedy == "one dataloader":
        loaders = [script.accelerator.prepare(DataLoader(ConcatDataset(datasets), 4))]
    for batch in itertools.chain(*loaders * NUM_EPOCHS):
        script.train_on(batch)
    assert_holds_global(run, script.model)
    assert sorted(script.seen) == sorted(itertools.chain(*datasets * NUM_EPOCHS))
    assert run.num_merged_steps() == len(script.rates)


@pytest.mark.parametrize("group_size", [1, 4])
def test_dataloader_beside_the_training_one_is_accepted(run, accelerator, group_size):
    script, loader, other = two_datasets(accelerator, run := run(), num_epochs=NUM_EPOCHS)
    extras = itertools.chain.from_iterable(itertools.repeat(other))
    for _ in range(NUM_EPOCHS):
        batches = iter(loader)
        # If the last group is shorter, the pass has ended before the loop trains on it.
        while group := list(itertools.islice(batches, group_size)):
            script.train_on(torch.cat([*group, next(extras)]))
    assert_holds_global(run, script.model)
