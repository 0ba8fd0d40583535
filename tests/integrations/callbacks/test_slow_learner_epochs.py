"""Tests that a learner which trains little still sees the epochs of the run."""

import threading

import pytest
from support.children import DEADLINE_SECONDS
from test_distributed_data import learner, table
from transformers import TrainerCallback

pytestmark = pytest.mark.fast


class EpochEnds(TrainerCallback):
    def __init__(self):
        self.epochs = []

    def on_epoch_end(self, args, state, control, **kwargs):
        self.epochs.append(state.epoch)


def test_slow_learner_sees_each_epoch_of_a_run_by_steps_end(run):
    has_begun, is_near_end = threading.Event(), threading.Event()

    class Fast(EpochEnds):
        def on_step_end(self, args, state, control, **kwargs):
            assert has_begun.wait(DEADLINE_SECONDS)
            if state.global_step >= 52:  # Its last steps would wait for the slow learner.
                is_near_end.set()

    class Slow(EpochEnds):
        def on_optimizer_step(self, args, state, control, **kwargs):
            has_begun.set()
            assert is_near_end.wait(DEADLINE_SECONDS)

    run = run(expected_learners=2, recipe_learners=1)
    trainers = [learner(run, learner_id, table(64), max_steps=56) for learner_id in range(2)]
    callbacks = Fast(), Slow()
    for trainer, callback in zip(trainers, callbacks, strict=True):
        trainer.add_callback(callback)
    run.train(*trainers)
    for callback in callbacks:
        # The run has 3.5 epochs. The syncer hears of the examples only with each merge.
        assert callback.epochs[:3] == [1, 2, 3]
        assert callback.epochs[-1] == pytest.approx(3.5, abs=0.4)
