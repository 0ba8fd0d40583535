"""Tests scripts whose flags, lengths, rates and metrics are NumPy or tensor scalars."""

import json

import numpy as np
import pytest
import torch
from support.children import DEADLINE_SECONDS
from test_attached_loop import NUM_EPOCHS, Script, accelerator, assert_holds_global, coverage, epochs  # noqa: F401
from trainers import make_model, make_trainer, plugin
from transformers import TrainerCallback

from hf_diloco import DiLoCoCallback, DiLoCoPlugin
from hf_diloco.integrations.loop import attached
from hf_diloco.integrations.shared.late_loss import LateLoss

pytestmark = pytest.mark.fast


class SetsFlags(TrainerCallback):
    def __init__(self, flag):
        self.flag = flag

    def on_evaluate(self, args, state, control, **kwargs):
        control.should_training_stop = self.flag(bool(control.should_training_stop))

    def on_step_end(self, args, state, control, **kwargs):
        for name in ("should_training_stop", "should_save", "should_evaluate", "should_log"):
            setattr(control, name, self.flag(bool(getattr(control, name))))


def train(run, *callbacks, **arguments):
    callback = DiLoCoCallback(plugin(0), link=lambda: run.hub.connect(0))
    trainer = make_trainer(run.path, callback, *callbacks, **arguments)
    run.train(trainer)
    return trainer


@pytest.mark.parametrize("flag", [np.bool_, torch.tensor, int])
def test_control_flags_count_by_their_truth(run, flag):
    run = run()
    train(run, SetsFlags(flag), max_steps=4, eval_strategy="steps", eval_steps=2)
    recent = run.syncer.status()["script_results"]["recent"]
    assert len(recent) == 2


@pytest.mark.parametrize("length", [{"max_steps": np.int64(4)}, {"max_steps": -1, "num_train_epochs": np.float32(1)}])
def test_trainer_arguments_may_be_numpy_scalars(run, length):
    run, model = run(recipe_learners=1), make_model()
    model.config.smoothing = np.float32(0.5)
    arguments = {
        "gradient_accumulation_steps": np.int64(2), "learning_rate": np.float32(1e-3), "warmup_steps": np.int64(1),
        "weight_decay": np.float32(0.1), "max_grad_norm": np.float32(1), "auto_find_batch_size": np.False_,
    }  # fmt: skip
    trainer = train(run, model=model, **arguments, **length)
    assert run.syncer.status()["state"] == "finished"
    assert trainer.state.global_step == (4 if length["max_steps"] > 0 else 5)
    # Trainer itself cannot save such arguments, but a script may write this state.
    assert json.loads(json.dumps(trainer.state.stateful_callbacks))


@pytest.mark.parametrize("scalar", [lambda value: np.array(value)[()], torch.tensor], ids=["numpy", "tensor"])
def test_loop_evaluates_and_saves_with_scalars(run, accelerator, scalar, tmp_path, request):  # noqa: F811
    run = run(eval_every=1, recipe_learners=1)
    run.thread.start()
    own = accelerator(gradient_accumulation_steps=np.int64(2))
    settings = DiLoCoPlugin(syncer="attached:1", learner_id=scalar(0), num_epochs=scalar(NUM_EPOCHS))
    loop = attached.attach(own, settings, link=lambda: run.hub.connect(0), evaluate=lambda: scalar(np.float32(0.25)))
    request.addfinalizer(loop.detach)
    script = Script(own)
    for _ in range(NUM_EPOCHS):
        for batch in script.loader:
            script.train_on(batch)
        own.save_state(tmp_path / "checkpoint")
    run.thread.join(DEADLINE_SECONDS)
    assert_holds_global(run, script.model)
    assert run.syncer.status()["eval_loss"] == 0.25
    assert type(own.step) is int  # Accelerate cannot load another type.


@pytest.mark.parametrize("loss", [np.float32(0.5), np.array(0.5), torch.tensor(0.5)])
def test_training_loss_may_be_any_scalar(loss):
    late = LateLoss()
    late.put(loss)
    assert (late.get(), type(late.get())) == (0.5, float)
