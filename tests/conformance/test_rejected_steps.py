"""Tests that steps rejected by the syncer do not count as progress."""

import math

import pytest
from observed_script import BATCH_SIZE, adapter, make_trainer
from support.children import wait_until
from transformers import TrainerCallback
from two_ways import intended, under_learners

from hf_diloco.errors import LearnerEvictedError
from hf_diloco.storage.tape import read_tape

pytestmark = [
    pytest.mark.conformance,
    pytest.mark.fast,
    pytest.mark.filterwarnings("ignore::hf_diloco.errors.DiLoCoWarning"),
]

SIZE = 64


def one_learner_diverges(worker):
    class Diverge(TrainerCallback):
        """A callback that gives learner 1 NaN gradients and pauses learner 0 until the syncer rejects an update."""

        def on_pre_optimizer_step(self, args, state, control, model=None, **kwargs):
            epochs.append(state.epoch)
            if worker.index == 1:
                worker.wait("stepped")
                for parameter in model.parameters():
                    parameter.grad.fill_(math.nan)

        def on_step_end(self, args, state, control, **kwargs):
            if worker.index == 0 and state.global_step == 1:
                cursor = adapter(trainer).member.learner.data.cursor
                wait_until(lambda: cursor._request is None, "the lease")  # a later one could count unjudged steps
                worker.signal("stepped")
                tape = worker.path / "run" / "tape.jsonl"
                wait_until(lambda: any(line["kind"] == "refusal" for line in read_tape(tape)), "a rejected update")

    epochs = []  # before each trained step, and at the end
    trainer = make_trainer(worker, Diverge(), size=SIZE, num_train_epochs=1)
    worker.attach(trainer)
    try:
        trainer.train()
    except LearnerEvictedError:  # the syncer gives up on learner 1 unless learner 0 finishes the epoch first
        assert worker.index == 1
    return [*epochs, trainer.state.epoch]


def test_rejected_steps_do_not_advance_the_epoch(tmp_path):
    epochs = under_learners(tmp_path, one_learner_diverges)[0]
    intended("Repeated examples")
    assert all(epoch <= step * BATCH_SIZE / SIZE for step, epoch in enumerate(epochs))
    assert epochs[-1] == 1
