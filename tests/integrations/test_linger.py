"""Tests for a Trainer that connects after the run has finished but before the syncer exits."""

import pytest
import torch
from trainers import Run, make_data

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("length", [{"max_steps": 4}, {"max_steps": -1, "num_train_epochs": 1}])
def test_late_learner_gets_the_final_model(tmp_path, length):
    run = Run(tmp_path, linger_seconds=3600)
    first, late = (run.trainer(learner_id, **length) for learner_id in (0, 1))
    run.thread.start()
    try:
        for trainer in (first, late):
            trainer.train_dataset = make_data(16)
            trainer.train()
    finally:
        run.end()
    torch.testing.assert_close(late.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)
