"""Tests for SIGTERM handling, using a real Trainer and a fake learner."""

import os
import signal
import threading

import pytest
from scripted import ScriptedLearner
from trainers import make_trainer, plugin
from transformers import TrainerCallback

from hf_diloco.integrations.shared import membership
from hf_diloco.integrations.transformers import DiLoCoCallback

pytestmark = pytest.mark.fast

LEFT = "away: told to stop (SIGTERM)"


class SendSigterm(TrainerCallback):
    """Sends SIGTERM to the current process when the given callback event fires."""

    def __init__(self, event, step=3):
        self._step, self.ended = step, 0
        setattr(self, event, self._send)

    def _send(self, args, state, control, **kwargs):
        if state.global_step == self._step:
            self._step = -1
            os.kill(os.getpid(), signal.SIGTERM)

    def on_train_end(self, *args, **kwargs):
        self.ended += 1


@pytest.fixture
def learners(monkeypatch):
    script = type("Script", (ScriptedLearner,), {"instances": []})
    monkeypatch.setattr(membership, "Leader", script)
    return script.instances


@pytest.fixture(autouse=True)
def handled():
    """Install a SIGTERM handler that records signals, to simulate a handler defined by the user's script."""
    seen = []

    def handler(number, frame):
        seen.append(number)

    before = signal.signal(signal.SIGTERM, handler)
    yield seen
    assert signal.getsignal(signal.SIGTERM) is handler, "the handler that was there is back"
    signal.signal(signal.SIGTERM, before)


def train_until_exit(trainer):
    with pytest.raises(SystemExit) as raised:
        trainer.train()
    return raised.value.code


def checkpoints(trainer):
    return sorted(path.name for path in (trainer.args.output_dir and os.scandir(trainer.args.output_dir)))


@pytest.mark.parametrize("event", ["on_step_begin", "on_optimizer_step"])
def test_sigterm_leaves_run_saves_checkpoint_and_exits(tmp_path, learners, handled, event):
    sender = SendSigterm(event)
    trainer = make_trainer(tmp_path, sender, DiLoCoCallback(plugin()))
    assert train_until_exit(trainer) == 0
    assert learners[0].calls == ["join", LEFT, "close"]
    assert checkpoints(trainer) == ["checkpoint-4"]
    assert handled == [signal.SIGTERM]
    assert sender.ended == 1


def test_training_resumes_from_preemption_checkpoint(tmp_path, learners):
    trainer = make_trainer(tmp_path, SendSigterm("on_step_begin"), DiLoCoCallback(plugin()))
    assert train_until_exit(trainer) == 0
    again = make_trainer(tmp_path, DiLoCoCallback(plugin()))
    again.train(resume_from_checkpoint=True)
    assert learners[1].resumed_at == 4
    assert again.state.global_step == 6
    assert len(learners[1].tokens) == 2


def test_preemption_skips_evaluation(tmp_path, learners):
    """Both step and epoch evaluations are skipped."""
    evaluations = []

    class Watch(TrainerCallback):
        def on_evaluate(self, args, state, control, **kwargs):
            evaluations.append(state.global_step)

    for number, strategy in enumerate(({"eval_strategy": "steps", "eval_steps": 4}, {"eval_strategy": "epoch"})):
        trainer = make_trainer(
            tmp_path / str(number), SendSigterm("on_step_begin", 9), DiLoCoCallback(plugin()), Watch(),
            max_steps=30, **strategy,
        )  # fmt: skip
        assert train_until_exit(trainer) == 0
        assert checkpoints(trainer) == ["checkpoint-10"]
    assert evaluations == [4, 8]


@pytest.mark.parametrize("order", [0, 1])
def test_preemption_interrupts_evaluation(tmp_path, learners, order):
    predictions = []

    class Watch(TrainerCallback):
        def on_prediction_step(self, args, state, control, **kwargs):
            predictions.append(state.global_step)

    sender = SendSigterm("on_prediction_step")
    callbacks = [sender, DiLoCoCallback(plugin()), Watch()]
    trainer = make_trainer(
        tmp_path, *(callbacks if order else callbacks[::-1]), eval_strategy="steps", eval_steps=3,
        per_device_eval_batch_size=1,
    )  # fmt: skip
    assert train_until_exit(trainer) == 0
    assert len(predictions) <= 2
    assert learners[0].calls == ["join", LEFT, "close"]
    assert checkpoints(trainer) == ["checkpoint-3"]
    assert sender.ended == 1


def test_preemption_at_last_step_saves_and_exits(tmp_path, learners):
    trainer = make_trainer(tmp_path, SendSigterm("on_step_begin", 5), DiLoCoCallback(plugin()))
    assert train_until_exit(trainer) == 0
    assert learners[0].calls == ["join", "finish", LEFT, "close"]
    assert checkpoints(trainer) == ["checkpoint-6"]


@pytest.mark.parametrize("event", ["on_log", "on_epoch_end"])
def test_preemption_after_the_run_saves_the_global_model(tmp_path, learners, event):
    trainer = make_trainer(tmp_path, SendSigterm(event, 6), DiLoCoCallback(plugin()))
    assert train_until_exit(trainer) == 0
    assert learners[0].calls == ["join", "finish", "close"]
    assert checkpoints(trainer) == ["checkpoint-6"]


def test_preemption_while_joining_saves_nothing(tmp_path, learners):
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()))

    class Early(ScriptedLearner):
        instances = learners

        def join(self, *, interrupted):
            os.kill(os.getpid(), signal.SIGTERM)
            return super().join(interrupted=interrupted)

    membership.Leader = Early
    assert train_until_exit(trainer) == 0
    assert learners[0].calls == ["join", LEFT, "close"]
    assert checkpoints(trainer) == []


def test_preemption_with_jit_checkpointing_saves_one_checkpoint(tmp_path, learners, handled):
    trainer = make_trainer(tmp_path, SendSigterm("on_step_begin"), DiLoCoCallback(plugin()), enable_jit_checkpoint=True)
    assert train_until_exit(trainer) == 0
    assert checkpoints(trainer) == ["checkpoint-4"]


def test_user_signal_handler_runs_after_checkpoint_is_saved(tmp_path, learners):
    def handler(number, frame):
        raise SystemExit(7)

    before = signal.signal(signal.SIGTERM, handler)
    try:
        trainer = make_trainer(tmp_path, SendSigterm("on_step_begin"), DiLoCoCallback(plugin()))
        assert train_until_exit(trainer) == 7
    finally:
        signal.signal(signal.SIGTERM, before)
    assert learners[0].calls == ["join", LEFT, "close"]
    assert checkpoints(trainer) == ["checkpoint-4"]


def test_user_signal_handler_still_runs_after_training_fails(tmp_path, learners, handled):
    class Fail(TrainerCallback):
        def on_step_begin(self, *args, **kwargs):
            raise RuntimeError("a mistake")

    trainer = make_trainer(tmp_path, Fail(), DiLoCoCallback(plugin()))
    with pytest.raises(RuntimeError, match="a mistake"):
        trainer.train()
    os.kill(os.getpid(), signal.SIGTERM)
    assert handled == [signal.SIGTERM]
    assert trainer.callback_handler.callbacks  # the callback and its learner still exist


def test_ignored_signal_stays_ignored(tmp_path, learners):
    before = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        trainer = make_trainer(tmp_path, SendSigterm("on_step_begin"), DiLoCoCallback(plugin()))
        trainer.train()
    finally:
        signal.signal(signal.SIGTERM, before)
    assert learners[0].calls == ["join", "finish", "close"]


def test_no_signal_handler_is_installed_outside_main_thread(tmp_path, learners, handled):
    trainer = make_trainer(tmp_path, SendSigterm("on_step_begin"), DiLoCoCallback(plugin()))
    thread = threading.Thread(target=trainer.train)
    thread.start()
    thread.join()
    assert learners[0].calls == ["join", "finish", "close"]
    assert handled == [signal.SIGTERM]
