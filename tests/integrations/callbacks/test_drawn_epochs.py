"""Tests callbacks that draw the examples of each epoch."""

import random

import numpy as np
import pytest
import torch
from test_distributed_data import batches, coverage, learner, table
from torch.utils.data import IterableDataset
from transformers import TrainerCallback

pytestmark = pytest.mark.fast

SIZE = 64


def draw():
    return random.random(), np.random.rand(), torch.rand(()).item()


class Draws(TrainerCallback):
    def __init__(self):
        self.in_epochs, self.in_steps = [], []

    def on_epoch_begin(self, *args, **kwargs):
        self.in_epochs += draw()

    def on_epoch_end(self, *args, **kwargs):
        self.in_epochs += draw()

    def on_step_end(self, *args, **kwargs):
        self.in_steps += draw()


def test_learners_draw_alike_between_epochs_and_differently_within_them(run):
    def train(learner_id, seed):
        attempt = run(f"run-{learner_id}-{seed}")
        trainer = learner(attempt, learner_id, table(16), seed=seed)
        trainer.add_callback(draws := Draws())
        attempt.train(trainer)
        return draws

    first, second, reseeded = train(0, seed=1), train(1, seed=1), train(0, seed=2)
    assert first.in_epochs == second.in_epochs
    assert len({*first.in_epochs, *reseeded.in_epochs}) == 2 * 2 * 2 * 3  # seeds, epochs, events and generators
    assert len({*first.in_steps, *second.in_steps}) == 2 * len(first.in_steps)


class Redrawn(IterableDataset, TrainerCallback):
    """A stream whose examples tell for which epoch its callback has drawn them."""

    def __init__(self):
        self.numbers = range(SIZE)

    def __len__(self):
        return SIZE

    def __iter__(self):
        return ({"input_ids": [number]} for number in self.numbers)

    def on_epoch_begin(self, args, state, control, **kwargs):
        self.numbers = range(int(state.epoch) * SIZE, int(state.epoch + 1) * SIZE)


def drawing_learner(run, learner_id):
    trainer = learner(run, learner_id, data := Redrawn(), num_train_epochs=4)
    trainer.add_callback(data)
    return trainer


def test_only_learner_reads_what_its_callback_has_drawn(run):
    plain = drawing_learner(run := run(), None)
    plain.train()
    run.train(alone := drawing_learner(run, 0))
    assert batches(alone) == batches(plain)


def test_learners_that_reach_an_epoch_before_their_callback_train_on(run):
    run = run(expected_learners=2, recipe_learners=1)
    run.train(drawing_learner(run, 0), drawing_learner(run, 1))
    assert run.syncer.status()["state"] == "finished"
    assert coverage(run) == [(4 * SIZE, 0, 0)]
