"""Decides how many fragments a learner may copy between its accelerator and the host.

Memory limits the copies that are under way, and the learner enforces that limit. Time limits the copies per step. The
learner reports that rate with its progress, and the syncer asks for no more (see ``protocol/syncer/copy_pace.py``).
"""

from __future__ import annotations

import math
from dataclasses import dataclass

BUS_BYTES_PER_SECOND = 25e9  # PCIe 4.0 with 16 lanes
MAX_STEP_SHARE = 0.05
# PyTorch never returns pinned memory to the system, and rounds each block up to a power of two.
MAX_PINNED_BYTES = 1 << 30
MAX_PLANNED_OPERATIONS = 128
_MIN_PLANNED_OPERATIONS = 8


def max_planned_operations(num_fragments: int) -> int:
    """Return how many operations the ranks of a learner may have planned and not yet executed."""
    return min(max(num_fragments // 3, _MIN_PLANNED_OPERATIONS), MAX_PLANNED_OPERATIONS)


@dataclass(frozen=True)
class CopyBudget:
    """The limits for a model. Both give way if they would not allow the run's usual merge interval, ``sync_every``."""

    num_parameters: int
    num_fragments: int
    sync_every: int
    apply_lag_steps: int = 0  # see `Hello`

    @property
    def fragment_bytes(self) -> float:
        """The mean size of a fragment in fp32."""
        return 4 * self.num_parameters / self.num_fragments

    @property
    def max_copies(self) -> int:
        """The number of fragments that may be read at one step boundary."""
        num_fitting = int(MAX_PINNED_BYTES / self.fragment_bytes)
        num_needed = math.ceil(self.num_fragments / self.sync_every)
        return min(max(num_fitting, num_needed), self.num_fragments)

    def copies_per_step(self, step_seconds: float) -> float:
        """Return how many fragments per step can be read, and be written again after their merge."""
        round_trip_seconds = 2 * self.fragment_bytes / BUS_BYTES_PER_SECOND
        affordable = MAX_STEP_SHARE * step_seconds / round_trip_seconds
        if self.apply_lag_steps:
            # With several ranks, a read is among the planned operations at two boundaries, and a write at 1 + lag.
            num_boundaries = 2 + (1 + self.apply_lag_steps)
            affordable = min(affordable, max_planned_operations(self.num_fragments) / num_boundaries)
        return min(max(affordable, self.num_fragments / self.sync_every), float(self.max_copies))
