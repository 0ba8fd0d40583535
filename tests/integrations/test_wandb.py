"""Tests for offline Weights & Biases logging, with one W&B run per learner in a shared group."""

import os
from unittest.mock import Mock, patch

import pytest
from test_trainer_details import METRICS
from trainers import Run

from hf_diloco.integrations.shared.setup import learner_id
from hf_diloco.integrations.shared.tracker_runs import prepare_trackers, rename_started_run

pytestmark = pytest.mark.long


@pytest.fixture
def wandb(tmp_path):
    wandb = pytest.importorskip("wandb", reason="wandb is not installed: pip install -e '.[dev-long]'")
    settings = {"MODE": "offline", "DIR": str(tmp_path), "SILENT": "true", "ERROR_REPORTING": "false"}
    settings |= {"X_DISABLE_STATS": "true", "X_DISABLE_META": "true"}
    with patch.dict(os.environ, {f"WANDB_{name}": value for name, value in settings.items()}):
        with patch.object(wandb, "init", wandb.init):
            yield wandb
        wandb.finish()
        wandb.teardown()


def test_wandb_logs_metrics_and_run_names(tmp_path, wandb):
    run = Run(tmp_path)
    try:
        run.train(run.trainer(0, max_steps=6, report_to="wandb"))
        assert (wandb.run.group, wandb.run.name) == ("out", "out-learner-0")
        assert {f"train/{name}" for name in METRICS} <= set(wandb.run.summary.keys())
        assert list(tmp_path.glob("wandb/offline-run-*/run-*.wandb"))
    finally:
        run.syncer.stop()


@pytest.mark.parametrize("own_id", [None, "fixed", "fixed-learner-0"])
def test_run_that_the_script_starts_belongs_to_one_learner(run, wandb, caplog, own_id):
    os.environ |= {"WANDB_RUN_ID": "job17", "HF_DILOCO_LEARNER_ID": "0"}
    prepare_trackers()
    tracked = wandb.init(name="first", id=own_id)
    run = run(expected_learners=1)
    run.train(run.trainer(0, max_steps=2, report_to="wandb"))
    assert tracked.id == ("fixed-learner-0" if own_id else "job17-learner-0")
    assert (tracked.name, tracked.group) == ("first-learner-0", "job17")
    assert "overwrite each other's metrics" not in caplog.text


def test_learner_may_resume_a_fixed_id_that_only_plain_training_has_used(wandb):
    os.environ["HF_DILOCO_LEARNER_ID"] = "3"
    wandb.init = init = Mock()
    prepare_trackers()
    wandb.init(id="fixed", resume="must")
    init.assert_called_once_with(id="fixed-learner-3", resume="allow")


@pytest.mark.parametrize("fixed_id", ["fixed", None])
def test_learner_without_an_id_asks_for_one_only_if_its_run_has_a_fixed_id(wandb, monkeypatch, fixed_id):
    monkeypatch.setattr(learner_id, "current_learner_id", ask := Mock(return_value=5))
    wandb.init = init = Mock()
    prepare_trackers()
    wandb.init(id=fixed_id)
    init.assert_called_once_with(id=fixed_id and "fixed-learner-5")
    assert ask.called == bool(fixed_id)


def test_fixed_id_that_precedes_the_learner_is_reported(wandb, caplog):
    wandb.init(id="fixed")
    rename_started_run(0)
    assert "overwrite each other's metrics" in caplog.text
