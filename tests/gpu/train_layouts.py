"""A script that trains a baseline without DiLoCo, then repeats the training as the only learner of several runs.

Usage, on each rank: ``train_layouts.py LAYOUT DIRECTORY``. The runs use different stopping conditions, and stop at
every possible offset from an epoch boundary. Each rank writes its own results.
"""

import contextlib
import json
import os
import sys
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import Accelerator, ParallelismConfig
from host_waits import host_waits
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.distributed import DistributedConfig

from hf_diloco import DiLoCo, DiLoCoCallback

sys.path.append(str(Path(__file__).parents[1] / "integrations"))
from trainers import Run, make_data, make_model, mixtral, plugin

EPOCH_STEPS = 3
LAST_STEPS = (3, 4, 5)  # at an epoch boundary, one step after it, and one step before the next
BATCH_SIZE = 2
LEARNING_RATE = 0.1
RANK = int(os.environ.get("RANK", "0"))
ZERO3 = {
    "train_micro_batch_size_per_gpu": "auto",
    # DeepSpeed would clip at 1, whatever `max_grad_norm` is.
    "gradient_clipping": "auto",
    "zero_allow_untested_optimizer": True,
    "zero_optimization": {"stage": 3, "stage3_param_persistence_threshold": 100},
}


class Layout:
    """Describes how a learner partitions the model across its ranks."""

    def __init__(self, num_ranks, make_model=make_model, num_replicas=None, has_loop=False, **arguments):
        self.num_ranks = num_ranks
        self.make_model = make_model
        self.num_replicas = num_replicas or num_ranks  # ranks that read different data
        self.arguments = arguments
        self.endings = ["max_steps", "early_stop", *(["total_steps", "leave"] if has_loop else [])]


def load_split(make, **sizes):
    """Load a model with Transformers' tensor, expert or fully sharded data parallelism."""
    model = make()
    split = DistributedConfig(**sizes)
    return type(model).from_pretrained(
        None, config=model.config, state_dict=model.state_dict(), distributed_config=split
    )


LAYOUTS = {
    "single": Layout(1, has_loop=True),
    "ddp": Layout(2, has_loop=True),
    "fsdp2": Layout(2, fsdp=True, fsdp_config={"version": 2}),
    "zero3": Layout(2, deepspeed=ZERO3),
    "tensor": Layout(2, partial(load_split, make_model, tp_size=2), num_replicas=1, has_loop=True),
    "expert": Layout(2, partial(load_split, partial(mixtral, 0), tp_size=2, ep_size=2), num_replicas=1),
}


def full_parameters(model):
    """Return all parameters on the CPU. All ranks must call this."""
    gathered = contextlib.nullcontext()
    if any(hasattr(parameter, "ds_id") for parameter in model.parameters()):
        from deepspeed.runtime.zero import GatheredParameters

        gathered = GatheredParameters(list(model.parameters()))
    with gathered, torch.no_grad():
        return {
            name.removeprefix("module."): (value.full_tensor() if isinstance(value, DTensor) else value).cpu().clone()
            for name, value in model.named_parameters()
        }


def distance(first, second):
    assert first.keys() == second.keys()
    return max(float((first[name] - second[name]).abs().max()) for name in first)


class History(TrainerCallback):
    def __init__(self):
        self.parameters = {}

    def on_step_end(self, args, state, control, model=None, **kwargs):
        self.parameters[state.global_step] = full_parameters(model)


class StopAt(TrainerCallback):
    def __init__(self, step):
        self._step = step

    def on_step_end(self, args, state, control, **kwargs):
        control.should_training_stop |= state.global_step >= self._step


class SteadyState(TrainerCallback):
    """Records device synchronizations in the training thread, excluding the first and last steps."""

    def __init__(self, last_step):
        self.waits = []
        self._last_step = last_step
        self._stack = contextlib.ExitStack()

    def on_step_end(self, args, state, control, **kwargs):
        self.after(state.global_step)

    def after(self, step):
        if step == 1:
            self.waits = self._stack.enter_context(host_waits())
        elif step == self._last_step - 1:
            self._stack.close()


def dataset(layout):
    return make_data(EPOCH_STEPS * BATCH_SIZE * layout.num_replicas)


def train_with_trainer(layout, directory, max_steps, *callbacks):
    arguments = TrainingArguments(
        directory, max_steps=max_steps, per_device_train_batch_size=BATCH_SIZE, train_sampling_strategy="sequential",
        optim="sgd", learning_rate=LEARNING_RATE, lr_scheduler_type="constant", max_grad_norm=0, report_to="none",
        save_strategy="no", disable_tqdm=True, **layout.arguments,
    )  # fmt: skip
    trainer = Trainer(layout.make_model(), arguments, train_dataset=dataset(layout), callbacks=list(callbacks))
    trainer.remove_callback(PrinterCallback)
    trainer.train()
    return trainer.model


def train_with_loop(layout, last_step, after_step, *, leaves=False, **options):
    """Train with an Accelerate loop. The loop runs as a learner if ``options`` contains a plugin."""
    model = layout.make_model()
    accelerator = Accelerator(parallelism_config=ParallelismConfig(tp_size=model.tp_size) if model.tp_size else None)
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE, foreach=False)  # for a mix with DTensors
    loader = DataLoader(dataset(layout).with_format("torch"), batch_size=BATCH_SIZE)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    with DiLoCo(accelerator, model, optimizer, dataloader=loader, **options) as diloco:
        batches = (batch for _ in range(last_step) for batch in loader)
        for step, batch in zip(range(1, last_step + 1), batches, strict=False):
            loss = model(**batch).loss
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            diloco.step(loss)
            after_step(step, model)
        if leaves:
            diloco.leave()
    return model


def train_plainly(layout, directory):
    """Train a baseline without DiLoCo, and return its parameters after each step, keyed by stopping condition."""
    history = History()
    train_with_trainer(layout, directory, max(LAST_STEPS), history)
    looped = {}
    if "leave" in layout.endings:
        train_with_loop(layout, max(LAST_STEPS), lambda step, model: looped.update({step: full_parameters(model)}))
    return {"max_steps": history.parameters, "early_stop": history.parameters, "total_steps": looped, "leave": looped}


def train_without_ranks(layout):
    """Return the parameters after one step on the whole batch. They show whether a layout sums its gradients."""
    model = layout.make_model()
    batch = dataset(layout).with_format("torch")[: BATCH_SIZE * layout.num_replicas]
    model(**batch).loss.backward()
    torch.optim.SGD(model.parameters(), LEARNING_RATE).step()
    return full_parameters(model)


def train_as_learner(layout, directory, ending, last_step, plain):
    run = None
    if RANK == 0:
        directory.mkdir()
        run = Run(directory, wire_format="fp32")
        run.thread.start()
    link = (lambda: run.hub.connect(0)) if run else None
    steady = SteadyState(last_step)
    length = last_step if ending in ("max_steps", "total_steps") else 100
    if ending in ("max_steps", "early_stop"):
        callback = DiLoCoCallback(plugin(0), link=link)
        model = train_with_trainer(layout, directory, length, callback, StopAt(last_step), steady)
    else:
        options = {"plugin": plugin(0), "link": link, "total_steps": length, "leaves": ending == "leave"}
        model = train_with_loop(layout, last_step, lambda step, model: steady.after(step), **options)
    result = {
        "ending": ending,
        "last_step": last_step,
        "last_change": distance(plain[last_step], plain[last_step - 1]),
        "learner_error": distance(plain[last_step], full_parameters(model)),
        "waits": sorted({site for site in steady.waits if site.startswith("hf_diloco.")}),
    }
    if run:
        run.thread.join()
        (account,) = run.directory.read_status()["learners"]
        lengths = [sum(mask) for mask in dataset(layout)["attention_mask"]] * last_step
        result["tokens_read"] = sum(lengths[: last_step * BATCH_SIZE * layout.num_replicas])
        result["tokens"] = [account[f"tokens_{name}"] for name in ("trained", "merged", "lost")]
        result["run_error"] = distance(plain[last_step], run.syncer.model()[0])
    return result


def main():
    layout = LAYOUTS[sys.argv[1]]
    directory = Path(sys.argv[2])
    unsplit = train_without_ranks(layout) if layout.num_replicas > 1 else None
    plain = train_plainly(layout, directory / "plain")
    if unsplit is not None:
        error = distance(unsplit, plain["max_steps"][1])
        assert error < 1e-6, f"without DiLoCo, a step of this layout differs from that of one process by {error}"
    results = [
        train_as_learner(layout, directory / f"{ending}-{last_step}", ending, last_step, plain[ending])
        for ending in layout.endings
        for last_step in LAST_STEPS
    ]
    (directory / f"results-{RANK}.json").write_text(json.dumps(results))
    if dist.is_initialized():
        dist.barrier()
        os._exit(0)  # a process with FSDP2 and gloo may abort in its regular shutdown


if __name__ == "__main__":
    main()
