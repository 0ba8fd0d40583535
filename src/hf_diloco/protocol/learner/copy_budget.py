"""Decides how many fragments a learner may copy between its accelerator and the host.

Memory limits the copies that are under way, and the learner enforces that limit. Time limits the copies per step. The
learner reports that rate with its progress, and the syncer asks for no more (see
``protocol/syncer/transfers/copy_pace.py``).
"""

import math
from dataclasses import dataclass

BUS_BYTES_PER_SECOND = 25e9  # PCIe 4.0 with 16 lanes
MAX_STEP_SHARE = 0.05
# PyTorch never returns pinned memory to the system, and rounds each block up to a power of two.
MAX_PINNED_BYTES = 1 << 30
# A slow learner copies more fragments in each step, to keep up with the others. This limits them to a quarter of the
# model, so that their fp32 buffers need at most one byte of host memory for each parameter of the model.
_MAX_MODEL_SHARE = 0.25
MAX_PLANNED_OPERATIONS = 128
_MIN_PLANNED_OPERATIONS = 8


def max_planned_operations(num_fragments: int) -> int:
    """Return how many operations the ranks of a learner may have planned and not yet executed."""
    return min(max(num_fragments // 3, _MIN_PLANNED_OPERATIONS), MAX_PLANNED_OPERATIONS)


@dataclass(frozen=True)
class CopyBudget:
    """The limits for a model. Both give way if they would not allow the run's usual merge interval, ``sync_every``.

    That interval counts the run's steps. A learner whose own steps take ``slowdown`` times as long needs that many
    times the copies per step, which take the same share of its time.
    """

    num_parameters: int
    num_fragments: int
    sync_every: int
    apply_lag_steps: int = 0  # see `Hello`
    slowdown: float = 1.0

    @property
    def fragment_bytes(self) -> float:
        """The mean size of a fragment in fp32."""
        return 4 * self.num_parameters / self.num_fragments

    @property
    def max_copies(self) -> int:
        """The number of fragments that may be read at one step boundary."""
        num_fitting = int(MAX_PINNED_BYTES / self.fragment_bytes)
        return min(max(num_fitting, math.ceil(self._needed_per_step)), self.num_fragments)

    def copies_per_step(self, step_seconds: float) -> float:
        """Return how many fragments per step can be read, and be written again after their merge."""
        round_trip_seconds = 2 * self.fragment_bytes / BUS_BYTES_PER_SECOND
        affordable = min(MAX_STEP_SHARE * step_seconds / round_trip_seconds, self._agreeable_per_step)
        return min(max(affordable, self._needed_per_step), float(self.max_copies))

    @property
    def _needed_per_step(self) -> float:
        """The copies for the usual interval, as far as a slow learner can make them."""
        usual = self.num_fragments / self.sync_every
        limit = min(math.floor(_MAX_MODEL_SHARE * self.num_fragments), self._agreeable_per_step)
        return max(usual, min(self.slowdown * usual, limit))

    @property
    def _agreeable_per_step(self) -> float:
        """The copies that the ranks of the learner can agree on."""
        if not self.apply_lag_steps:
            return math.inf
        # A read is among the planned operations at two boundaries, and a write at 1 + lag.
        num_boundaries = 2 + (1 + self.apply_lag_steps)
        return max_planned_operations(self.num_fragments) / num_boundaries
