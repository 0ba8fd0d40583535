"""Runs a single data-parallel or simulated DiLoCo training run for the quality benchmark (see quality.py)."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple

import torch
from post_training import METHODS, Lora, NewHead
from quality_tasks import TASKS, Learner, base_digest, batches
from standard_diloco import train_synchronously

from hf_diloco.core.settings import SyncerConfig, config_from_dict
from hf_diloco.simulate.real_size import RealSize
from hf_diloco.simulate.virtual_run import Speed, VirtualRun

_ABSENCE_BEGINS_SECONDS = 150
_NUM_SHIFTS = 4  # of a learner that is present half of the time


class Absence(NamedTuple):
    """A time in which some learners train without a connection. Steps must take one second."""

    num_intervals: int
    delays: tuple[float, ...]  # for each absent learner, the seconds by which it returns later than that


@dataclass(frozen=True)
class Setup:
    """The configuration of a run, excluding its learning rate and seed."""

    task: str
    num_learners: int = 4
    settings: dict[str, Any] = field(default_factory=dict)  # of the syncer
    data_parallel: bool = False
    is_synchronous: bool = False  # The learners run standard DiLoCo, without a syncer.
    step_seconds: tuple[float, ...] = ()  # per learner; default: one second each
    num_parameters: int = 10**9  # that the model stands for
    link_seconds: float = 0.1
    bytes_per_second: float = 10e9 / 8
    jitter: float = 0.0
    time_scale: float = 1.0  # multiplies the duration of every step and transfer
    num_part_time: int = 0  # learners that are killed repeatedly, and are down half of the time
    num_late: int = 0  # learners that join halfway, when the batch of data-parallel training grows likewise
    declares_adapters: bool = True
    absence: Absence | None = None  # the run is evaluated as soon as the absent learners have been merged

    @property
    def name(self) -> str:
        """The name under which the results of this setup are stored."""
        words = [self.task, f"M={self.num_learners}", "data-parallel" if self.data_parallel else "diloco"]
        words += [f"{name}={value}" for name, value in sorted(self.settings.items())]
        words += [":".join(f"{seconds:g}" for seconds in self.step_seconds)] if self.step_seconds else []
        for name in (
            "is_synchronous",
            "num_parameters",
            "link_seconds",
            "bytes_per_second",
            "jitter",
            "time_scale",
            "num_part_time",
            "num_late",
            "declares_adapters",
            "absence",
        ):
            if getattr(self, name) != getattr(Setup, name):
                words.append(f"{name}={getattr(self, name)}")
        return " ".join(words)

    @property
    def size(self) -> RealSize:
        """The size that the trainable weights stand for."""
        task, whole = TASKS[self.task], RealSize(self.num_parameters)
        has_adapter = task.post_training is not None and issubclass(METHODS[task.post_training], Lora)
        return whole.adapter(task.lora_rank) if has_adapter else whole

    @property
    def speeds(self) -> list[Speed]:
        return [
            Speed(
                step_seconds=seconds * self.time_scale,
                link_seconds=self.link_seconds * self.time_scale,
                bytes_per_second=self.bytes_per_second / self.time_scale,
                jitter=self.jitter,
            )
            for seconds in self.step_seconds or [1.0] * self.num_learners
        ]


@dataclass(frozen=True)
class Result:
    """The measurements of one run."""

    setup: str
    lr: float
    seed: int
    loss: float
    num_tokens: int
    cpu_seconds: float
    initial_score: float | None = None  # a post-training task's own measure
    score: float | None = None
    forgetting: float | None = None  # the rise in the loss on the pre-training text
    base_digest: str | None = None  # of the model that was post-trained
    learners_per_merge: float | None = None
    best_loss_before: float | None = None  # of the learners' models at the end of an absence
    mean_interval: float | None = None  # steps between two merges of a fragment
    copy_share: float | None = None  # of the time, for which the busiest learner copies to or from its accelerator
    damped_share: float | None = None  # of the merges
    source: str | None = None  # see source_stamp.py


def use_one_thread() -> None:
    """Set up this process for many merges of small fragments, which gain from the kernels but not from threads."""
    os.environ.setdefault("HF_DILOCO_KERNELS", "always")
    os.environ.update(HF_DILOCO_SYNCER_THREADS="1", HF_DILOCO_LEARNER_THREADS="1")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)


def train(setup: Setup, lr: float, seed: int) -> Result:
    """Train a model and evaluate it on the held-out data."""
    started = time.process_time()
    task = TASKS[setup.task]
    shards = range(setup.num_learners)
    expected = {} if setup.num_late else {"expected_learners": len(shards)}
    config = config_from_dict({"total_steps": task.num_steps, **expected, **setup.settings})
    kind = METHODS[task.post_training] if task.post_training else Learner
    if task.text == "features":
        kind = NewHead
    if setup.data_parallel:
        halfway = task.num_steps // 2
        early = islice(batches(task, seed, shards[: len(shards) - setup.num_late], len(shards)), halfway)
        streams = [chain(early, islice(batches(task, seed, shards, len(shards)), halfway, None))]
    else:
        streams = [batches(task, seed, [shard], len(shards)) for shard in shards]
    learners = [kind(task, stream, seed=seed, lr=lr, muon=task.muon) for stream in streams]
    first = learners[0]
    measured = {}
    if task.post_training:
        measured["initial_score"] = round(first.score(), 5)
        measured["base_digest"] = base_digest(task)
        base_loss = first.pretraining_loss()
    if setup.data_parallel:
        first.train_alone()
    elif setup.is_synchronous:
        train_synchronously(learners, config)
        measured["mean_interval"] = float(config.sync_every)
    else:
        measured |= _run_diloco(setup, config, learners, seed)
    if task.post_training:
        measured |= {"score": round(first.score(), 5), "forgetting": round(first.pretraining_loss() - base_loss, 5)}
    loss = round(first.held_out_loss(), 5)
    num_tokens = sum(learner.num_tokens for learner in learners)
    return Result(setup.name, lr, seed, loss, num_tokens, round(time.process_time() - started, 1), **measured)


def _run_diloco(setup: Setup, config: SyncerConfig, learners: list[Learner], seed: int) -> dict[str, Any]:
    """Train, load the global model into the first learner, and return the fields of `Result` that describe the run."""
    num_early = len(learners) - setup.num_late
    start_seconds = [0.0] * num_early + [config.total_steps / 2] * setup.num_late
    if not setup.declares_adapters:
        learners[0].adapters = ()
    are_damped = []

    def record(kind: str, **fields: Any) -> None:
        if kind == "round":
            are_damped.append(fields.get("damping") is not None)

    run = VirtualRun(config, learners, setup.speeds, record, seed, start_seconds=start_seconds, stands_for=setup.size)
    shift_seconds = config.total_steps / (2 * _NUM_SHIFTS)
    for learner_id in range(setup.num_part_time):
        for shift in range(_NUM_SHIFTS):
            run.at((2 * shift + 0.5) * shift_seconds, partial(run.crash, learner_id, shift_seconds))
    best_loss_before = None
    if setup.absence:
        best_loss_before = _run_absence(run, setup.absence, learners)
    else:
        run.run()
    for name, value in run.state.tensors().items():
        learners[0].weights[name].data.copy_(value)
    return {
        "learners_per_merge": round(sum(run.participants.elements()) / run.participants.total(), 2),
        "best_loss_before": best_loss_before,
        "mean_interval": round(run.mean_interval, 2),
        "copy_share": round(max(process.copy_seconds for process in run.processes) / run.now, 4),
        "damped_share": round(sum(are_damped) / len(are_damped), 3),
    }


def _run_absence(run: VirtualRun, absence: Absence, learners: list[Learner]) -> float:
    """Run until one interval after the last return, and return the lowest loss of any learner before the first."""
    interval = run.run_spec.config.sync_every
    run.run(until=_ABSENCE_BEGINS_SECONDS)
    ends_at = run.now + absence.num_intervals * interval
    for learner_id, delay in enumerate(absence.delays):
        run.cut(learner_id, ends_at + delay - run.now)
    run.run(until=ends_at)
    best_loss = min(learner.held_out_loss() for learner in learners)
    run.run(until=ends_at + max(absence.delays) + interval)
    return round(best_loss, 5)
