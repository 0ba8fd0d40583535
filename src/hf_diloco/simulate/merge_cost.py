"""Estimates merge CPU time for `hf-diloco plan`, by benchmarking this machine or scaling reference timings."""

from __future__ import annotations

import functools
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

import torch

from hf_diloco import kernels
from hf_diloco.algorithm.codec import Encoded
from hf_diloco.core.encodings import encoding_of
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.memory import BufferRecycler, new_buffer
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Version
from hf_diloco.storage.global_model.state import GlobalState

_SHAPES = {"up": (3072, 1024), "down": (1024, 3072), "attention": (2048, 1024)}  # 34 MB, more than most caches hold
_NUM_UPDATES = 3
_NUM_REPEATS = 3
_Result = TypeVar("_Result")


class MergeCost(NamedTuple):
    """The time that each stage of a merge takes, in wall-clock seconds per parameter."""

    update: float  # to check and add one update
    step: float  # for the rest of a merge
    learner: float  # to encode an update and decode a publication


# From benchmarks/syncer/merge_rate.py on one core, in nanoseconds. benchmarks/README.md describes the machine.
_REFERENCE = {
    "fp32": MergeCost(0.8, 3.3, 3.4),
    "bf16": MergeCost(0.7, 3.2, 3.0),
    "int8": MergeCost(0.7, 3.2, 3.0),
    "int4": MergeCost(0.7, 3.2, 3.0),
    "int2": MergeCost(0.7, 3.8, 3.3),
}
_REFERENCE_ORTHOGONALIZATION = 2.5
# From benchmarks/syncer/whitening_time.py. The second number applies to each row of a block.
_REFERENCE_WHITENING, _REFERENCE_WHITENING_PER_ROW = 12.0, 0.054
_SERIAL_FRACTION = 0.15  # in Amdahl's law, fitted to two threads


@dataclass(frozen=True)
class SyncerCpu:
    """The CPU of a syncer host. If ``num_cores`` is None, this machine's CPU is benchmarked."""

    num_cores: int | None = None

    @property
    def cores(self) -> int:
        """The number of CPU cores, which defaults to the number available on this machine."""
        return self.num_cores or kernels.num_cores()

    def whitening_cost(self, block_rows: float) -> float:
        """Return the estimated seconds per parameter that damping adds to a merge."""
        nanoseconds = _REFERENCE_WHITENING + _REFERENCE_WHITENING_PER_ROW * block_rows
        return nanoseconds * _parallel_time(min(self.cores, kernels.MAX_SYNCER_THREADS)) / 1e9

    def cost(self, wire_format: str, *, orthogonalizes: bool) -> MergeCost:
        """Return the estimated cost of a merge on this CPU, assuming the default number of threads."""
        if self.num_cores is None:
            return _measure(wire_format, orthogonalizes)
        update, step, learner = _REFERENCE[wire_format]
        step += _REFERENCE_ORTHOGONALIZATION if orthogonalizes else 0.0
        scale = _parallel_time(min(self.num_cores, kernels.MAX_SYNCER_THREADS)) / 1e9
        return MergeCost(update * scale, step * scale, learner * _parallel_time(kernels.MAX_LEARNER_THREADS) / 1e9)


def _parallel_time(num_threads: int) -> float:
    return _SERIAL_FRACTION + (1 - _SERIAL_FRACTION) / num_threads


@functools.cache
def _measure(wire_format: str, orthogonalizes: bool) -> MergeCost:
    layout = FragmentLayout.build(_SHAPES, 1)
    size = layout.num_parameters
    config = SyncerConfig(wire_format=wire_format, merge="orthogonal" if orthogonalizes else "rda")
    encoding = encoding_of(wire_format, config)
    state = GlobalState(layout, config)
    learner = kernels.arithmetic_for("learner", size)
    live = new_buffer(size).uniform_(-1, 1, generator=torch.Generator())
    buffer = new_buffer(size)
    buffers = BufferRecycler(max_spares=2)

    def exchange() -> Encoded:
        update = Encoded(learner.encode_difference(state.published[0], live, encoding), encoding, size)
        learner.advance(live, update, update, buffers.allocate(size), buffers.allocate(size))
        return update

    def merge() -> MergeCost:
        update, learner_seconds = _timed(exchange)
        accumulator = state.new_accumulator(0, buffer)
        _, add_seconds = _timed(lambda: [accumulator.add(update, 1.0) for _ in range(_NUM_UPDATES)])
        updates = dict.fromkeys(range(_NUM_UPDATES), "")
        _, step_seconds = _timed(lambda: state.merge(0, accumulator.result(), Version(1, 1), updates))
        return MergeCost(add_seconds / _NUM_UPDATES / size, step_seconds / size, learner_seconds / size)

    merge()  # compiles the kernels and touches the memory
    return MergeCost(*map(statistics.median, zip(*(merge() for _ in range(_NUM_REPEATS)), strict=True)))


def _timed(action: Callable[[], _Result]) -> tuple[_Result, float]:
    """Run ``action`` and return its result and duration in seconds."""
    started_at = time.perf_counter()
    cpu_before = time.process_time()
    # Cap the duration at the CPU time, so that other processes on a busy machine do not inflate it.
    return action(), min(time.perf_counter() - started_at, time.process_time() - cpu_before)
