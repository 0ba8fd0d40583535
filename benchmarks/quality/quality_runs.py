"""Runs a single data-parallel or simulated DiLoCo training run for the quality benchmark (see quality.py)."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from quality_tasks import TASKS, Learner, Muon, batches, evaluate
from quality_variants import VARIANTS
from torch import Tensor

from hf_diloco.core import messages as ms
from hf_diloco.core.message_json import to_wire
from hf_diloco.core.settings import config_from_dict
from hf_diloco.simulate.virtual_run import Speed, VirtualLearner, VirtualRun


@dataclass(frozen=True)
class Setup:
    """The configuration of a run, excluding its learning rate and seed."""

    task: str
    num_learners: int = 4
    settings: dict[str, Any] = field(default_factory=dict)  # of the syncer
    data_parallel: bool = False
    muon: Muon | None = None
    step_seconds: tuple[float, ...] = ()  # per learner; default: one second each
    churn: str = ""  # one learner is always down, and its optimizer state is "lost" or "kept"
    variant: str = ""  # a key of VARIANTS

    @property
    def name(self) -> str:
        """The name under which the results of this setup are stored."""
        words = [self.task, f"M={self.num_learners}", "data-parallel" if self.data_parallel else "diloco"]
        words += [f"{name}={value}" for name, value in sorted(self.settings.items())]
        words += [self.variant] if self.variant else []
        if self.muon:
            changed = {name: value for name, value in vars(self.muon).items() if value != getattr(Muon, name)}
            words += ["muon", *(f"{name}={value}" for name, value in changed.items())]
        words += [":".join(f"{seconds:g}" for seconds in self.step_seconds)] if self.step_seconds else []
        return " ".join(words + ([f"churn={self.churn}"] if self.churn else []))


@dataclass(frozen=True)
class Result:
    """The measurements of one run."""

    setup: str
    lr: float
    seed: int
    loss: float
    accuracy: float
    num_tokens: int
    payload_bytes: int
    message_bytes: int
    cpu_seconds: float


class MeteredRun(VirtualRun):
    """A `VirtualRun` that counts the bytes sent and received by all learners, including the initial parameters."""

    payload_bytes = 0
    message_bytes = 0  # the JSON of protocol messages, which does not grow with the model

    def receive(self, learner: VirtualLearner, message: ms.Message, payload: Tensor | None) -> None:
        self._count(message, payload, 1)
        if isinstance(message, ms.Supplied):
            self.payload_bytes += 4 * self.run_spec.layout.num_parameters
        super().receive(learner, message, payload)

    def _send(self, action: ms.Send) -> None:
        message, payload = action.message, None
        if isinstance(message, ms.Publication):
            message, payload = self.state.fill(message)
        self._count(message, payload, len(action.learner_ids))
        super()._send(action)

    def _count(self, message: ms.Message, payload: Tensor | None, num_copies: int) -> None:
        self.message_bytes += num_copies * len(json.dumps(to_wire(message)))
        self.payload_bytes += 0 if payload is None else num_copies * payload.nbytes


def train(setup: Setup, lr: float, seed: int) -> Result:
    """Train a model and evaluate it on the held-out data."""
    started = time.process_time()
    task = TASKS[setup.task]
    shards = range(setup.num_learners)
    compiled = task.llama is not None and not setup.data_parallel  # Python overhead dominates small batches
    learners = [
        Learner(task, batches(task, seed, own, len(shards)), seed=seed, lr=lr, muon=setup.muon, compiled=compiled)
        for own in ([shards] if setup.data_parallel else [[shard] for shard in shards])
    ]
    traffic = (0, 0)
    if setup.data_parallel:
        learners[0].train_alone()
    else:
        with VARIANTS[setup.variant]:
            run = _run_diloco(setup, learners, task.num_steps)
        learners[0].model.load_state_dict(run.state.tensors(), strict=False)
        traffic = run.payload_bytes, run.message_bytes
    loss, accuracy = evaluate(task, learners[0].model)
    num_tokens, seconds = sum(learner.num_tokens for learner in learners), round(time.process_time() - started, 1)
    return Result(setup.name, lr, seed, round(loss, 5), round(accuracy, 5), num_tokens, *traffic, seconds)


def _run_diloco(setup: Setup, learners: list[Learner], num_steps: int) -> MeteredRun:
    config = config_from_dict({"total_steps": num_steps, "expected_learners": len(learners), **setup.settings})
    speeds = [Speed(step_seconds=seconds) for seconds in setup.step_seconds or [1.0] * len(learners)]
    run = MeteredRun(config, learners, speeds)
    if setup.churn:
        while not any(learner.num_tokens for learner in learners):  # an earlier crash would postpone the start
            run.run(until=run.now + 1)
        down_seconds = num_steps // (2 * len(learners))
        for turn in range(2 * len(learners)):
            run.at(run.now + turn * down_seconds, partial(run.crash, turn % len(learners), down_seconds))
        for learner in learners:
            learner.keeps_optimizer_state = setup.churn == "kept"
    run.run()
    return run
