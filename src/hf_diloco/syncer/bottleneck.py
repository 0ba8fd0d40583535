"""Finds the resource that limits the merge rate."""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Literal, NamedTuple

from hf_diloco.core.shards import owner_of

_NUM_MERGES = 48
# Only a few rounds overlap, so a resource already delays merges when it is busy for half of the time.
_SATURATED = 0.5


class _Merge(NamedTuple):
    committed_at: float
    fragment_index: int
    cpu_seconds: float
    disk_seconds: float


class Utilization(NamedTuple):
    """CPU and disk utilization of the busiest syncer shard, as fractions of elapsed time."""

    cpu: float
    disk: float

    @property
    def bottleneck(self) -> Literal["cpu", "disk", "network"]:
        """The resource that limits the merge rate. Defaults to the network if neither CPU nor disk is saturated."""
        if max(self) < _SATURATED:
            return "network"
        return "cpu" if self.cpu >= self.disk else "disk"


class RecentMerges:
    """Tracks the CPU and disk time of recent merges."""

    def __init__(self) -> None:
        self._merges: deque[_Merge] = deque(maxlen=_NUM_MERGES + 1)

    def add(self, now: float, fragment_index: int, *, cpu_seconds: float, disk_seconds: float) -> None:
        """Record a committed merge."""
        self._merges.append(_Merge(now, fragment_index, cpu_seconds, disk_seconds))

    def utilization(self, num_shards: int) -> Utilization | None:
        """Return the utilization over the recorded merges, or ``None`` if no time has elapsed between them."""
        if not self._merges or (seconds := self._merges[-1].committed_at - self._merges[0].committed_at) <= 0:
            return None
        cpu: defaultdict[int, float] = defaultdict(float)
        disk: defaultdict[int, float] = defaultdict(float)
        for merge in [*self._merges][1:]:
            shard = owner_of(merge.fragment_index, num_shards)
            cpu[shard] += merge.cpu_seconds
            disk[shard] += merge.disk_seconds
        return Utilization(*(round(min(max(busy.values()) / seconds, 1.0), 3) for busy in (cpu, disk)))
