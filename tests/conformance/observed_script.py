"""A Trainer script that records all training state visible to user code."""

import hashlib
import math
from pathlib import Path

import datasets
import torch
from safetensors.torch import load_file
from torch.optim import lr_scheduler
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

from hf_diloco import DiLoCoCallback

BATCH_SIZE = 4
PEAK_RATE = 1e-2
TORCH_SCHEDULERS = {
    "OneCycleLR": lambda optimizer, steps: lr_scheduler.OneCycleLR(optimizer, PEAK_RATE, total_steps=steps),
    "CosineAnnealingLR": lr_scheduler.CosineAnnealingLR,
    "LinearLR": lambda optimizer, steps: lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps),
}
FAULT_STEP = 10


class Killed(Exception):
    pass


def make_model():
    torch.manual_seed(0)
    sizes = {"vocab_size": 96, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    return LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=1))


def make_data(size, kind="list"):
    """Return examples whose first token is the example index."""
    rows = [{"input_ids": [number, 1, 2], "labels": [number, 1, 2]} for number in range(size)]
    return rows if kind == "list" else datasets.Dataset.from_list(rows)


def digest(model):
    values = b"".join(value.detach().numpy().tobytes() for _, value in sorted(model.state_dict().items()))
    return hashlib.sha256(values).hexdigest()


def saved_digest(directory):
    """Return the digest of a saved model.

    This avoids `from_pretrained`, which temporarily patches torch for all threads in the process.
    """
    weights = load_file(Path(directory) / "model.safetensors")
    return hashlib.sha256(b"".join(weights[name].numpy().tobytes() for name in sorted(weights))).hexdigest()


class Observer(TrainerCallback):
    def __init__(self):
        self.record = {"examples": [], "rates": [], "epochs": [], "events": [], "evaluated": []}
        for event in ("train_begin", "epoch_begin", "epoch_end", "save", "train_end"):
            setattr(self, f"on_{event}", lambda args, state, control, event=event, **_: self._note(event, state))

    def see_batch(self, model, args, kwargs):
        if model.training:
            self.record["examples"] += kwargs["input_ids"][:, 0].tolist()

    def on_step_end(self, args, state, control, optimizer=None, **kwargs):
        self.record["rates"].append([state.epoch, optimizer.param_groups[0]["lr"]])
        self.record["epochs"].append(state.epoch)

    def on_evaluate(self, args, state, control, model=None, **kwargs):
        self._note("evaluate", state)
        self.record["evaluated"].append(digest(model))

    def _note(self, event, state):
        self.record["events"].append([event, state.epoch or 0])
        self.record["epochs"].append(state.epoch or 0)


class Fault(TrainerCallback):
    """A callback that crashes or stops learner 1 at `FAULT_STEP`, once learner 0 has observed that progress."""

    def __init__(self, worker, kind):
        self.worker = worker
        self.kind = kind

    def on_step_end(self, args, state, control, **kwargs):
        if self.worker.index == 0:
            if state.global_step == 1:
                self.worker.wait("ahead")
            if state.global_step == 3:
                self.worker.signal("seen")
        elif state.global_step == FAULT_STEP:
            self.worker.signal("ahead")
            self.worker.wait("seen")
            if self.kind == "kill":
                raise Killed
            control.should_training_stop = True


def make_trainer(worker, *callbacks, size=48, data="list", scheduler="linear", **arguments):
    class Scheduled(Trainer):
        def create_scheduler(self, num_training_steps, optimizer=None):
            if scheduler in TORCH_SCHEDULERS:
                self.lr_scheduler = TORCH_SCHEDULERS[scheduler](optimizer or self.optimizer, num_training_steps)
            return super().create_scheduler(num_training_steps, optimizer)

    defaults = {
        "per_device_train_batch_size": BATCH_SIZE,
        "learning_rate": PEAK_RATE,
        "lr_scheduler_type": "constant" if scheduler in TORCH_SCHEDULERS else scheduler,
        "save_strategy": "no",
    }
    quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True}
    args = TrainingArguments(str(worker.path / "out"), **quiet, **{**defaults, **arguments})
    return Scheduled(
        make_model(), args, train_dataset=make_data(size, data), eval_dataset=make_data(8), callbacks=list(callbacks)
    )


def observed(worker, *, fault=None, resume=None, stop_at_epoch=math.inf, **options):
    """Train and save the model to the script's original `output_dir`, then return the recorded training state."""

    class Stop(TrainerCallback):
        def on_epoch_end(self, args, state, control, **kwargs):
            control.should_training_stop |= state.epoch >= stop_at_epoch

    observer = Observer()
    faults = [Fault(worker, fault)] if fault and worker.is_learner else []
    trainer = make_trainer(worker, observer, Stop(), *faults, **options)
    trainer.model.register_forward_pre_hook(observer.see_batch, with_kwargs=True)
    worker.attach(trainer)
    try:
        trainer.train(resume_from_checkpoint=resume)
    except Killed:
        adapter(trainer).close()
        return observer.record
    if faults and worker.index == 1:
        worker.wait("saved")
    trainer.save_model(str(worker.path / "out"))
    worker.signal("saved")
    tokens = torch.tensor([row["input_ids"] for row in make_data(8)])
    return {
        **observer.record,
        "state": {name: getattr(trainer.state, name) for name in ("epoch", "num_train_epochs")},
        "model": digest(trainer.model),
        "loss": trainer.model.eval()(input_ids=tokens, labels=tokens).loss.item(),
    }


def adapter(trainer):
    (callback,) = (one for one in trainer.callback_handler.callbacks if isinstance(one, DiLoCoCallback))
    return callback._adapters[trainer]
