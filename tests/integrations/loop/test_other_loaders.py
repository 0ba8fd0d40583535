"""Tests for loops that read a second dataloader, or read the training one without training."""

import itertools
from functools import partial

import pytest
import torch
from test_attached_loop import (
    ALL_EXAMPLES,
    BATCH_SIZE,
    NUM_EPOCHS,
    PER_EPOCH,
    SIZE,
    Script,
    Stream,
    accelerator,
    assert_holds_global,
    assert_rejected,
    coverage,
)
from torch.utils.data import DataLoader, StackDataset

from hf_diloco.integrations.loop import attached
from hf_diloco.learner.leader import Leader

__all__ = ["accelerator"]

pytestmark = pytest.mark.fast


@pytest.fixture
def script(run, accelerator, monkeypatch):
    monkeypatch.setattr(Leader, "has_peers", True)
    script = Script(accelerator(run := run()))
    script.run = run
    return script


def train_on_both(script, dataset, **options):
    for _ in range(NUM_EPOCHS):
        other = None
        for batch in script.loader:
            other = other or iter(script.accelerator.prepare(DataLoader(dataset, BATCH_SIZE, **options)))
            script.train_on(torch.cat([batch, next(other)]))


@pytest.mark.parametrize("dataset", [range(SIZE), Stream()], ids=["table", "stream"])
def test_second_training_dataloader_in_a_fixed_order_is_rejected(script, capsys, dataset):
    assert_rejected(capsys, partial(train_on_both, script, dataset), "shuffle=True")
    assert attached.loop_of(script.accelerator).training.num_updates == 2


@pytest.mark.parametrize("reason", ["shuffle", "own data", "only learner"])
def test_second_training_dataloader_is_accepted_if_no_learner_repeats_it(script, monkeypatch, reason):
    monkeypatch.setattr(Leader, "has_peers", reason != "only learner")
    if reason == "own data":
        monkeypatch.setenv("HF_DILOCO_OWN_DATA", "1")
    train_on_both(script, range(SIZE), shuffle=reason == "shuffle")
    assert_holds_global(script.run, script.model)


def test_pairs_can_come_from_one_dataloader(script):
    loader = script.accelerator.prepare(DataLoader(StackDataset(range(SIZE), range(SIZE)), BATCH_SIZE, shuffle=True))
    for _ in range(NUM_EPOCHS):
        for first, second in loader:
            assert torch.equal(first, second)
            script.train_on(first)
    assert sorted(script.seen) == ALL_EXAMPLES
    assert_holds_global(script.run, script.model)


@pytest.mark.parametrize("way", ["whole pass", "without gradients", "evaluation mode", "two steps of three"])
def test_held_out_batches_are_not_taken_for_training(script, way):
    held_out = itertools.chain.from_iterable(itertools.repeat(script.eval_loader))
    for _ in range(NUM_EPOCHS):
        for batch in script.loader:
            script.model.train(way != "evaluation mode")
            with torch.set_grad_enabled(way != "without gradients"):
                if way == "whole pass":
                    list(script.eval_loader)
                elif way != "two steps of three" or len(script.rates) % 3:
                    next(held_out)
            script.model.train()
            script.train_on(batch)
    assert_holds_global(script.run, script.model)


@pytest.mark.parametrize("reads_before_loading", [False, True])
def test_resumed_script_reads_the_whole_dataset_again(run, accelerator, tmp_path, reads_before_loading):
    def start(checkpoint=None):
        script = Script(accelerator(run))
        if checkpoint and not reads_before_loading:
            script.accelerator.load_state(checkpoint)
        read = [batch.tolist() for batch in script.loader]
        if checkpoint and reads_before_loading:
            script.accelerator.load_state(checkpoint)
        return script, read

    def train(script, num_epochs):
        for batch in itertools.chain.from_iterable([script.loader] * num_epochs):
            script.train_on(batch)

    run = run()
    first, expected = start()
    train(first, 1)
    first.accelerator.save_state(tmp_path / "state")
    attached.loop_of(first.accelerator).leave(permanently=False)
    attached.loop_of(first.accelerator).detach()
    second, read = start(tmp_path / "state")
    train(second, NUM_EPOCHS - 1)
    assert (read, len(read)) == (expected, PER_EPOCH)
    assert sorted(first.seen + second.seen) == ALL_EXAMPLES
    assert coverage(run) == [(len(ALL_EXAMPLES), 0, 0)]
