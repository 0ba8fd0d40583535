"""Tests that a change of Trainer's internals stops training at its start, and names the tested version."""

from functools import partial

import pytest
from trainers import make_trainer
from transformers import Trainer, TrainerCallback

from hf_diloco import DiLoCoCallback, DiLoCoPlugin
from hf_diloco.errors import UnsupportedError

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("name", ["_save_checkpoint", "save_model"])
def test_changed_signature_is_found_before_training(tmp_path, scripted, monkeypatch, name):
    monkeypatch.setattr(Trainer, name, lambda self, only: None)
    with pytest.raises(UnsupportedError, match=f"arguments of Trainer.{name}.*pip install transformers=="):
        make_trainer(tmp_path, DiLoCoCallback(DiLoCoPlugin(syncer="a:1", learner_id=0, token="secret"))).train()
    assert not scripted.instances


@pytest.mark.parametrize(("name", "num_steps"), [("get_batch_samples", 1), ("_maybe_log_save_evaluate", 2)])
def test_bypassed_patch_stops_a_run_by_steps(run, name, num_steps):
    class Bypass(TrainerCallback):
        def on_epoch_begin(self, *args, **kwargs):
            setattr(trainer, name, partial(getattr(Trainer, name), trainer))

    run = run(expected_learners=1)
    run.thread.start()
    trainer = run.trainer(0, Bypass())
    with pytest.raises(UnsupportedError, match=f"does not call {name}.*pip install transformers=="):
        trainer.train()
    assert trainer.args.max_steps > trainer.state.global_step == num_steps
