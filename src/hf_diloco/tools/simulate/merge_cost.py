"""Estimates the CPU time of merges from reference timings, for `hf-diloco plan` and for virtual runs."""

from dataclasses import dataclass
from typing import NamedTuple

from hf_diloco.algorithm import kernels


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
_SERIAL_FRACTION = 0.15  # in Amdahl's law, fitted to two threads
# From benchmarks/syncer/whitening_time.py. The fraction is fitted to the computed time on 16 threads.
_REFERENCE_WHITENING_PER_ROW = 0.021
_SERIAL_WHITENING_FRACTION = 0.03


@dataclass(frozen=True)
class SyncerCpu:
    """The CPU of a syncer host."""

    cores: int

    def whitening_cost(self, block_rows: float) -> float:
        """Return the estimated seconds per parameter that damping adds to a merge."""
        scale = _parallel_time(min(self.cores, kernels.MAX_SYNCER_THREADS), _SERIAL_WHITENING_FRACTION) / 1e9
        return _REFERENCE_WHITENING_PER_ROW * block_rows * scale

    def cost(self, wire_format: str, *, orthogonalizes: bool) -> MergeCost:
        """Return the estimated cost of a merge on this CPU, assuming the default number of threads."""
        update, step, learner = _REFERENCE[wire_format]
        step += _REFERENCE_ORTHOGONALIZATION if orthogonalizes else 0.0
        scale = _parallel_time(min(self.cores, kernels.MAX_SYNCER_THREADS)) / 1e9
        return MergeCost(update * scale, step * scale, learner * _parallel_time(kernels.MAX_LEARNER_THREADS) / 1e9)


def _parallel_time(num_threads: int, serial_fraction: float = _SERIAL_FRACTION) -> float:
    return serial_fraction + (1 - serial_fraction) / num_threads
