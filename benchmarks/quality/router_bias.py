"""Pre-train mixtures of experts whose router bias a callback balances, while every learner is killed once.

    python benchmarks/quality/router_bias.py [--models deepseek_v3 afmoe] [--seeds 1 2] [--steps 400]

DeepSeek-V3 keeps that bias in a buffer, and AFMoE in a frozen parameter. Two real learners train one epoch. Each is
killed with SIGKILL and replaced without a checkpoint, and the run is exported at the second kill. The reference is one
machine with the combined batch. In the row "adopting", the script also replaces each running learner's biases with the
average in every sync interval, which hf-diloco does not do.

The load is that of a layer's busiest expert relative to the mean, on held-out text. The exit code is 0 only if the
learners are at most 2 % above one machine in loss and 10 % in load, and every export has trained biases.
"""

import argparse
import multiprocessing
import os
import re
import signal
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing.connection import wait
from pathlib import Path
from pydoc_data.topics import topics
from typing import NamedTuple

import torch
import transformers
from torch import Tensor, nn
from transformers import AfmoeForCausalLM, DeepseekV3ForCausalLM, Trainer, TrainerCallback, TrainingArguments

from hf_diloco import DiLoCoCallback
from hf_diloco.cli.main import main as run_command

_TEXT = " ".join(re.findall(r"[a-z]+", " ".join(topics.values()).lower()))  # This is Python's language reference.
_SEQUENCE_LENGTH = 24
_BATCH_SIZE = 8  # This is per learner.
_NUM_HELD_OUT = 2048
_NUM_EXPERTS = 8
_BIAS_RATE = 1e-3  # This is the rate of DeepSeek-V3.
_SYNC_EVERY = 24
_KILLED_AT = (0.3, 0.6)  # Each learner dies at this fraction of the run.
_SIZES = {
    "vocab_size": 32, "hidden_size": 32, "intermediate_size": 32, "moe_intermediate_size": 16, "num_hidden_layers": 1,
    "num_attention_heads": 2, "num_key_value_heads": 2, "num_experts_per_tok": 2, "use_cache": False,
}  # fmt: skip
_DEEPSEEK = {
    "n_routed_experts": _NUM_EXPERTS, "first_k_dense_replace": 0, "n_group": 1, "topk_group": 1, "q_lora_rank": None,
    "kv_lora_rank": 16, "qk_rope_head_dim": 8, "qk_nope_head_dim": 8, "v_head_dim": 16,
}  # fmt: skip
_AFMOE = {"num_experts": _NUM_EXPERTS, "num_dense_layers": 0, "num_shared_experts": 1, "head_dim": 16}
MODELS = {"deepseek_v3": (DeepseekV3ForCausalLM, _DEEPSEEK), "afmoe": (AfmoeForCausalLM, _AFMOE)}


class Job(NamedTuple):
    """One training run, and the directory for its files."""

    kind: str
    seed: int
    num_steps: int
    directory: Path


class Score(NamedTuple):
    """The results of a saved model on the held-out text."""

    loss: float
    load: float
    largest_bias: float


def examples(seed: int) -> tuple[Tensor, Tensor]:
    """Return the training and the held-out sequences of characters."""
    rows = (torch.tensor(list(_TEXT.encode())) % 32).unfold(0, _SEQUENCE_LENGTH, _SEQUENCE_LENGTH)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(seed))]
    return rows[_NUM_HELD_OUT:], rows[:_NUM_HELD_OUT]


class Balancing(TrainerCallback):
    """Raises the bias of the experts that got fewer tokens than the mean in a step, and lowers that of the others."""

    def __init__(self, model: nn.Module) -> None:
        block = model.model.layers[0].mlp
        is_afmoe = isinstance(model, AfmoeForCausalLM)
        self.bias = block.expert_bias if is_afmoe else block.gate.e_score_correction_bias
        self.counts = torch.zeros(_NUM_EXPERTS)
        (block.router if is_afmoe else block.gate).register_forward_hook(self._count)

    def _count(self, module, inputs, output) -> None:
        self.counts += torch.bincount(output[2].flatten(), minlength=_NUM_EXPERTS)

    def on_optimizer_step(self, args, state, control, **kwargs) -> None:
        self.bias.data += _BIAS_RATE * (self.counts.mean() - self.counts).sign()
        self.counts.zero_()


class Adopting(TrainerCallback):
    """Replaces a learner's bias with the average of all learners, through shared memory and so without any delay."""

    def __init__(self, bias: Tensor, shared: Tensor, learner_id: int) -> None:
        self._bias, self._shared, self._learner_id = bias, shared, learner_id
        self._num_steps = 0

    def on_optimizer_step(self, args, state, control, **kwargs) -> None:
        self._num_steps += 1
        self._shared[self._learner_id] = self._bias
        if self._num_steps % _SYNC_EVERY == 0:
            self._bias.data.copy_(self._shared.mean(0))


class Dying(TrainerCallback):
    """Kills the process at a fraction of the epoch."""

    def __init__(self, epoch: float) -> None:
        self._epoch = epoch

    def on_step_begin(self, args, state, control, **kwargs) -> None:
        if state.epoch >= self._epoch:
            os.kill(os.getpid(), signal.SIGKILL)


def train(job: Job, learner_id: int | None = None, shared: Tensor | None = None, dies: bool = False) -> None:
    """Train as a learner, or as the one machine if there is no ID."""
    model_class, sizes = MODELS[job.kind]
    torch.manual_seed(job.seed)
    model = model_class(model_class.config_class(**_SIZES, **sizes))
    balancing = Balancing(model)
    callbacks = [balancing]
    if learner_id is not None:
        os.environ["HF_DILOCO_LEARNER_ID"] = str(learner_id)
        callbacks.append(DiLoCoCallback())
    if shared is not None:
        callbacks.append(Adopting(balancing.bias, shared, learner_id))
    if dies:
        callbacks.append(Dying(_KILLED_AT[learner_id]))
    arguments = TrainingArguments(
        str(job.directory / f"out-{learner_id}"), num_train_epochs=1, learning_rate=1e-2, seed=job.seed,
        per_device_train_batch_size=_BATCH_SIZE * (2 if learner_id is None else 1), warmup_steps=job.num_steps // 20,
        save_strategy="no", report_to="none", disable_tqdm=True, use_cpu=True,
    )  # fmt: skip
    rows = [{"input_ids": row, "labels": row} for row in examples(job.seed)[0][: 2 * _BATCH_SIZE * job.num_steps]]
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=callbacks)
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    if learner_id is None:
        model.save_pretrained(job.directory / "model")


def command(*arguments: object) -> None:
    sys.argv = ["hf-diloco", *map(str, arguments)]
    run_command()


def start(job: Job, target: Callable[..., None], *arguments: object) -> multiprocessing.Process:
    """Fork a process that writes to the job's log, so that the libraries are imported only once."""

    def run() -> None:
        with (job.directory / "log").open("a") as log:
            for descriptor in (1, 2):
                os.dup2(log.fileno(), descriptor)
        target(*arguments)

    process = multiprocessing.get_context("fork").Process(target=run, daemon=True)
    process.start()
    return process


def expect_exit(job: Job, process: multiprocessing.Process, code: int = 0) -> None:
    process.join()
    if process.exitcode != code:
        raise SystemExit(f"A process ended with {process.exitcode}:\n{(job.directory / 'log').read_text()[-3000:]}")


def train_on_learners(job: Job, *, adopts: bool) -> None:
    """Write the final model to ``run/model``, and the export to ``middle``."""
    run_dir = job.directory / "run"
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    os.environ.update(HF_DILOCO_SYNCER=address, HF_DILOCO_TOKEN_FILE=str(run_dir / "token"))
    options = ["--expected-learners", 2, "--recipe-learners", 2, "--num-fragments", 4, "--sync-every", _SYNC_EVERY]
    syncer = start(job, command, "syncer", "--listen", address, "--run-dir", run_dir, *options)
    while syncer.is_alive() and not (run_dir / "token").exists():
        time.sleep(0.05)
    shared = torch.zeros(2, _NUM_EXPERTS).share_memory_() if adopts else None
    mortals = {learner_id: start(job, train, job, learner_id, shared, True) for learner_id in (0, 1)}
    replacements = []
    while mortals:
        ended = wait([process.sentinel for process in mortals.values()])
        for learner_id in [one for one, process in mortals.items() if process.sentinel in ended]:
            expect_exit(job, mortals.pop(learner_id), -signal.SIGKILL)
            replacements.append(start(job, train, job, learner_id, shared))
    export = start(job, command, "export", run_dir, job.directory / "middle")
    for process in (export, *replacements, syncer):
        expect_exit(job, process)


@torch.no_grad()
def score(job: Job, name: str) -> Score:
    model = MODELS[job.kind][0].from_pretrained(job.directory / name)
    balancing = Balancing(model)
    rows = examples(job.seed)[1]
    loss = model(rows, labels=rows).loss
    return Score(
        float(loss), float(balancing.counts.max() / balancing.counts.mean()), float(balancing.bias.abs().max())
    )


def measure(kind: str, seed: int, num_steps: int) -> dict[str, Score]:
    scores = {}
    for row in ("one machine", "learners", "adopting"):
        with tempfile.TemporaryDirectory() as directory:
            job = Job(kind, seed, num_steps, Path(directory))
            if row == "one machine":
                # Training here also imports what Trainer loads lazily, so that a replacement starts at once.
                train(job)
                scores[row] = score(job, "model")
                continue
            train_on_learners(job, adopts=row == "adopting")
            scores[row] = score(job, "run/model")
            if row == "learners":
                scores["export"] = score(job, "middle")
    return scores


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2])
    parser.add_argument("--steps", type=int, default=400)
    options = parser.parse_args()
    if options.steps > (max_steps := len(examples(0)[0]) // (2 * _BATCH_SIZE)):
        parser.error(f"the text is enough for {max_steps} steps")
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_DISABLE_TELEMETRY="1", HF_DILOCO_TRANSPORT="direct")
    torch.set_num_threads(1)
    transformers.logging.disable_progress_bar()
    meets_targets = True
    for kind in options.models:
        runs = [measure(kind, seed, options.steps) for seed in options.seeds]
        means = {}
        for row in runs[0]:
            scores = [run[row] for run in runs]
            mean = means[row] = Score(*map(statistics.mean, zip(*scores, strict=True)))
            by_seed = "; ".join(f"{one.loss:.3f}, {one.load:.2f}" for one in scores)
            figures = f"loss {mean.loss:.4f}, load {mean.load:.3f}, largest bias {mean.largest_bias:.3f}"
            print(f"{kind}, {row}: {figures} ({by_seed})", flush=True)
        ours, plain = means["learners"], means["one machine"]
        meets_targets &= ours.loss <= 1.02 * plain.loss and ours.load <= 1.1 * plain.load
        meets_targets &= all(run["export"].largest_bias > 0 for run in runs)
    return int(not meets_targets)


if __name__ == "__main__":
    sys.exit(main())
