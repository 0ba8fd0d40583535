"""The fine-tuning task of whole_job_virtual.py, and its baselines on the same examples."""

import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

sys.path.insert(0, str(Path(__file__).parents[1] / "quality"))
from workloads.data import Examples, batches
from workloads.learner import Learner
from workloads.tasks import TASKS

LEARNING_RATE = 2e-3


class Losses(NamedTuple):
    """Held-out losses after one epoch."""

    saved: float
    base: float
    one_machine: float
    data_parallel: float

    @property
    def progress(self) -> float:
        return (self.base - self.saved) / (self.base - self.data_parallel)

    def __str__(self) -> str:
        return (
            f"loss {self.saved:.3f}, progress {self.progress:.2f} (base {self.base:.3f}, one machine "
            f"{self.one_machine:.3f}, data-parallel {self.data_parallel:.3f})"
        )


class HomeLearner(Learner):
    """Trains on the batches that the syncer assigns, starting from a base model that is stored in bf16."""

    def __init__(self, num_steps: int, seed: int, num_machines: int = 1) -> None:
        task = replace(TASKS["sft"], num_steps=num_steps // num_machines, num_held_out=2048)
        self.positions: list[int] = []
        self.epoch = list(batches(task, seed, range(num_machines), num_machines))
        super().__init__(task, self._assigned(), seed=seed, lr=LEARNING_RATE)
        self._base = {name: weight.detach().bfloat16() for name, weight in self.weights.items()}
        self.load(self._base)

    def _assigned(self) -> Iterator[Examples]:
        while True:
            (position,) = self.positions
            yield self.epoch[position]

    def load(self, tensors: Mapping[str, Tensor]) -> None:
        for name, value in tensors.items():
            self.weights[name].data.copy_(value)

    def forget(self) -> None:
        super().forget()
        self.load(self._base)


@cache
def _data_parallel_loss(num_steps: int, seed: int, num_machines: int) -> float:
    learner = HomeLearner(num_steps, seed, num_machines)
    for step in range(len(learner.epoch)):
        learner.positions = [step]
        learner.begin_step(step)
        learner.end_step()
    return learner.held_out_loss()


def compare(saved: Mapping[str, Tensor], num_steps: int, num_machines: int, seed: int) -> Losses:
    """Evaluate a saved model and its baselines."""
    learner = HomeLearner(num_steps, seed)
    base_loss = learner.held_out_loss()
    learner.load(saved)
    baselines = [_data_parallel_loss(num_steps, seed, count) for count in (1, num_machines)]
    return Losses(learner.held_out_loss(), base_loss, *baselines)
