"""What all virtual runs of the quality benchmarks share."""

import os
from typing import Any

import torch
from workloads.learner import Learner

from hf_diloco.tools.simulate.virtual_run import VirtualRun


def use_one_thread() -> None:
    """Set up this process for many merges of small fragments, which gain from the kernels but not from threads."""
    os.environ.setdefault("HF_DILOCO_KERNELS", "always")
    os.environ.update(HF_DILOCO_SYNCER_THREADS="1", HF_DILOCO_LEARNER_THREADS="1")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)


def load_global_model(run: VirtualRun, learner: Learner) -> None:
    for name, value in run.state.tensors().items():
        learner.weights[name].data.copy_(value)


class DampedMerges:
    """Counts the damped merges of a run that writes its tape to :meth:`record`."""

    def __init__(self) -> None:
        self._are_damped: list[bool] = []

    def record(self, kind: str, **fields: Any) -> None:
        if kind == "round":
            self._are_damped.append(fields.get("damping") is not None)

    @property
    def share(self) -> float:
        return sum(self._are_damped) / len(self._are_damped)
