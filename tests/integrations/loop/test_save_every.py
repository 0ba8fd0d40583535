"""Tests for the learner checkpoints triggered by `save_every`."""

import pytest
from trainers import Run

from hf_diloco.storage.saved_run import latest_run

pytestmark = pytest.mark.fast


def test_trainer_saves_at_save_every_interval(tmp_path):
    run = Run(tmp_path, save_every=4)
    try:
        run.train(run.trainer(0, max_steps=10))
    finally:
        run.end()
    assert sorted(path.name for path in tmp_path.glob("out/learner-0/checkpoint-*")) == ["checkpoint-4", "checkpoint-8"]
    (coverage,) = latest_run(run.directory).facts.coverage
    assert coverage.num_trained == run.directory.load_status().coverage[0].num_trained > 0
