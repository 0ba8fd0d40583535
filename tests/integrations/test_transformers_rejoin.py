"""Tests for Trainers that rejoin a run, with or without a local checkpoint."""

import re
import threading

import peft
import pytest
import torch
from support.children import DEADLINE_SECONDS, wait_until
from trainers import Run, adapter, make_data, make_model, mixtral, plugin
from transformers import TrainerCallback

from hf_diloco import last_checkpoint, shard_dataset
from hf_diloco.algorithm.codec import digest
from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY

pytestmark = [
    pytest.mark.fast,
    # On a busy machine, the second learner may die before its steps are merged.
    pytest.mark.filterwarnings("ignore:The last checkpoint of learner 1 holds:hf_diloco.errors.DiLoCoWarning"),
    pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning"),  # PEFT's
]

STEPS = 1000  # the run's length, which no test reaches


class SavesAndDies(TrainerCallback):
    """Saves after every fourth step that the learner trains, and raises after the tenth without leaving the run.

    Trainer's count also depends on the speed of the other learner.
    """

    num_steps = saved_step = 0

    def on_optimizer_step(self, *args, **kwargs):
        self.num_steps += 1

    def on_step_end(self, args, state, control, **kwargs):
        if self.num_steps == 10:
            raise RuntimeError("killed")
        if args.save_strategy == "steps" and self.num_steps % 4 == 0:
            control.should_save, self.saved_step = True, state.global_step


class LeavesWhen(TrainerCallback):
    def __init__(self, event):
        self.event = event

    def on_step_end(self, args, state, control, **kwargs):
        control.should_training_stop = control.should_training_stop or self.event.is_set()

    def on_optimizer_step(self, *args, **kwargs):
        threading.Event().wait(0.002)


class AtStart(TrainerCallback):
    """Records the Trainer's state just after DiLoCoCallback has joined the run, and counts its steps."""

    num_steps = 0

    def on_train_begin(self, args, state, control, optimizer=None, lr_scheduler=None, **kwargs):
        self.state = {index: dict(entry) for index, entry in optimizer.state_dict()["state"].items()}
        self.state = {index: {key: value.clone() for key, value in one.items()} for index, one in self.state.items()}
        self.rate = lr_scheduler.get_last_lr()[0]
        self.trainer_step = state.global_step - self.adapter._session.num_skipped
        learner = self.adapter.member.learner
        self.progress = learner.schedule.progress
        self.held = {  # digests of the model's values, by fragment and version
            (own.index, own.version.outer_step): digest(learner._parameters.read(fragment).result())
            for own, fragment in zip(learner._exchange.state.fragments, learner._exchange.fragments, strict=True)
        }

    def on_optimizer_step(self, *args, **kwargs):
        self.num_steps += 1


class RejoinRun(Run):
    """A run with two learners, in which the second learner has crashed.

    All Trainers are created before training starts, because creating a Trainer resets Accelerate's global state.
    """

    def __init__(self, tmp_path, model=make_model, **arguments):
        super().__init__(tmp_path, expected_learners=2)
        self.model = model
        self.over = threading.Event()
        self.stepped = threading.Event()
        self.threads = []
        self.arguments = {"max_steps": STEPS, "save_strategy": "steps", "save_steps": STEPS, **arguments}
        self.began = AtStart()
        other = self.trainer(0, LeavesWhen(self.over), save_strategy="no")
        self.crashed = SavesAndDies()
        self.first = self.trainer(1, self.crashed)
        self.again = self.trainer(1, self.began, SignalsStep(self.stepped), LeavesWhen(self.over))
        self.began.adapter = adapter(self.again)
        self.thread.start()
        self.begin(other)
        with pytest.raises(RuntimeError, match="killed"):
            self.first.train()
        adapter(self.first).close()

    def trainer(self, learner_id, *callbacks, **arguments):
        trainer = super().trainer(learner_id, *callbacks, **{**self.arguments, **arguments})
        trainer.model = trainer.model_wrapped = self.model(learner_id)
        # With more tokens, each shard would lack some, and a learner could reject the other's optimizer summary.
        trainer.train_dataset = shard_dataset(make_data(vocab_size=11), num_shards=3, plugin=plugin(learner_id))
        return trainer

    def begin(self, trainer, **options):
        def body():
            try:
                trainer.train(**options)
            except BaseException as error:
                self.errors.append(error)
                self.stepped.set()

        self.threads.append(threading.Thread(target=body, daemon=True))
        self.threads[-1].start()

    def rejoin(self, **options):
        """Restart the second learner with a new Trainer, and return its initial state."""
        self.begin(self.again, **options)
        assert self.stepped.wait(DEADLINE_SECONDS)
        self.over.set()
        for thread in (*self.threads, self.thread):
            thread.join(DEADLINE_SECONDS)
            assert not self.errors, self.errors
            assert not thread.is_alive(), thread
        return self.began


class SignalsStep(TrainerCallback):
    def __init__(self, event):
        self.event = event

    def on_step_end(self, args, state, control, **kwargs):
        self.event.set()


@pytest.fixture
def start(tmp_path, request):
    def make(**options):
        run = RejoinRun(tmp_path, **options)
        request.addfinalizer(run.end)
        request.addfinalizer(run.over.set)
        return run

    return make


def lora(seed):
    """Create an adapter on a base model that is the same for all learners."""
    base = make_model(0)
    torch.manual_seed(seed)
    return peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", r=2, target_modules=["q_proj", "v_proj"]))


@pytest.mark.parametrize(
    ("model", "by_path"), [(make_model, False), (mixtral, True), (lora, False)], ids=["llama", "mixtral", "lora"]
)
def test_rejoin_uses_local_optimizer_state_and_global_parameters(start, model, by_path, caplog):
    run = start(model=model)
    checkpoint = last_checkpoint(run.first.args.output_dir)
    assert checkpoint.endswith(f"out/learner-1/checkpoint-{run.crashed.saved_step}")
    with caplog.at_level("INFO", "hf_diloco"):
        began = run.rejoin(resume_from_checkpoint=checkpoint if by_path else True)
    assert "[learner 1] resuming with the restored optimizer state" in caplog.text

    saved = torch.load(f"{checkpoint}/optimizer.pt")["state"]
    assert began.state.keys() == saved.keys()
    for index, entry in saved.items():
        assert all(torch.equal(began.state[index][key], value) for key, value in entry.items())
    assert began.trainer_step == run.crashed.saved_step

    assert began.rate == pytest.approx(1e-3 * (1 - round(began.progress * STEPS) / STEPS), rel=1e-12)

    published = {(index, 0): digest for index, digest in enumerate(run.lines("values")[0]["digests"])}
    for merge in run.lines("round"):
        published[merge["fragment_index"], merge["version"][1]] = merge["digest"]
    assert began.held == {place: published[place] for place in began.held}
    assert len(began.held) == 3


@pytest.mark.parametrize("arguments", [{"save_strategy": "no"}, {"save_only_model": True}], ids=["nothing", "weights"])
def test_rejoin_without_optimizer_state_starts_from_the_summary(start, arguments, caplog):
    run = start(**arguments)
    wait_until(lambda: OPTIMIZER_SUMMARY in run.syncer._run.initial_model.auxiliary.changed_for(""), "a summary")
    with caplog.at_level("INFO", "hf_diloco"):
        began = run.rejoin(resume_from_checkpoint=last_checkpoint(run.first.args.output_dir))
    (num_inherited,) = re.findall(r"\[learner 1\] its optimizer starts from the run's summary of (\d+)", caplog.text)
    num_steps = int(num_inherited) + began.num_steps
    assert {int(entry["step"]) for entry in run.again.optimizer.state.values()} == {num_steps}
    assert began.state == {}
    assert began.trainer_step == (0 if "save_strategy" in arguments else run.crashed.saved_step)


def test_rejoin_with_another_optimizer_uses_lr_warmup(start, caplog):
    run = start(save_strategy="no", optim="rmsprop")
    with caplog.at_level("INFO", "hf_diloco"):
        run.rejoin()
    assert "[learner 1] its optimizer has no state: the learning rate is warmed up over 20 steps" in caplog.text


def test_missing_checkpoint_error_includes_directory(start, tmp_path):
    run = start(save_strategy="no")
    again = run.again
    with pytest.raises(ValueError, match=r"No valid checkpoint found in output directory \(.*out/learner-1\)"):
        again.train(resume_from_checkpoint=True)
    assert last_checkpoint(again.args.output_dir) is None
    assert len(run.lines("join")) == 2
    run.rejoin(resume_from_checkpoint=last_checkpoint(again.args.output_dir))


def test_rejoin_with_schedule_free_optimizer_keeps_moments_and_updates_weights(start):
    run = start(optim="schedule_free_adamw", lr_scheduler_type="constant")
    began = run.rejoin(resume_from_checkpoint=True)
    saved = torch.load(f"{run.first.args.output_dir}/checkpoint-{run.crashed.saved_step}/optimizer.pt")["state"]
    assert all(torch.equal(began.state[index]["exp_avg_sq"], entry["exp_avg_sq"]) for index, entry in saved.items())
    assert not any(torch.equal(began.state[index]["z"], entry["z"]) for index, entry in saved.items())
