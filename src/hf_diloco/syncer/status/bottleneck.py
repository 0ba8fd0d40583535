"""Finds the resource that limits the merge rate."""

import contextlib
from collections import defaultdict, deque
from typing import Literal, NamedTuple

import psutil

from hf_diloco.cgroups import num_cores
from hf_diloco.protocol.shards import owner_of

_NUM_MERGES = 48
# Only a few rounds overlap, so a resource already delays merges when it is busy for half of the time.
_SATURATED = 0.5
_SAMPLE_SECONDS = 10.0  # finding the helpers reads the whole process table


class _Merge(NamedTuple):
    committed_at: float
    fragment_index: int
    cpu_seconds: float
    disk_seconds: float
    damped_seconds: float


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

    def add(
        self, now: float, fragment_index: int, *, cpu_seconds: float, disk_seconds: float, damped_seconds: float = 0.0
    ) -> None:
        """Record a committed merge. ``damped_seconds`` is the part of ``cpu_seconds`` that a damped step took."""
        self._merges.append(_Merge(now, fragment_index, cpu_seconds, disk_seconds, damped_seconds))

    @property
    def last_at(self) -> float | None:
        """When the last merge was committed, or ``None`` if this syncer process has committed none."""
        return self._merges[-1].committed_at if self._merges else None

    def utilization(self, num_shards: int, process_load: float = 0.0) -> Utilization | None:
        """Return the utilization over the recorded merges, or ``None`` if no time has elapsed between them.

        The CPU utilization is at least ``process_load``, which also covers transfers (see :class:`ProcessLoad`).
        """
        if not self._merges or (seconds := self._merges[-1].committed_at - self._merges[0].committed_at) <= 0:
            return None
        cpu: defaultdict[int, float] = defaultdict(float)
        disk: defaultdict[int, float] = defaultdict(float)
        for merge in [*self._merges][1:]:
            shard = owner_of(merge.fragment_index, num_shards)
            cpu[shard] += merge.cpu_seconds
            disk[shard] += merge.disk_seconds
        fractions = max(max(cpu.values()) / seconds, process_load), max(disk.values()) / seconds
        return Utilization(*(round(min(fraction, 1.0), 3) for fraction in fractions))

    def without_damping(self, utilization: Utilization, num_shards: int) -> Utilization:
        """Subtract the damped steps from :meth:`utilization`. They fill spare time, and so never limit the merges."""
        first, *others = self._merges
        share = sum(merge.damped_seconds for merge in others) / (others[-1].committed_at - first.committed_at)
        return utilization._replace(cpu=utilization.cpu - share / num_shards)


class ProcessLoad:
    """Measures the CPU use of this process and its helper processes, which handle TLS and copy the payloads."""

    def __init__(self) -> None:
        self._sampled_at: float | None = None
        self._cpu_seconds: dict[int, float] = {}
        self._fraction = 0.0

    def measure(self, now: float) -> float:
        """Return the fraction of the available cores that was in use during the last sampling interval."""
        if self._sampled_at is None or now - self._sampled_at >= _SAMPLE_SECONDS:
            before = self._cpu_seconds
            self._cpu_seconds = _cpu_seconds_by_pid()
            if self._sampled_at is not None:
                used = sum(max(seconds - before.get(pid, 0.0), 0.0) for pid, seconds in self._cpu_seconds.items())
                self._fraction = used / (now - self._sampled_at) / num_cores()
            self._sampled_at = now
        return self._fraction


def _cpu_seconds_by_pid() -> dict[int, float]:
    seconds = {}
    processes = []
    with contextlib.suppress(psutil.Error, OSError):  # /proc may be restricted
        processes.append(psutil.Process())
        processes += processes[0].children(recursive=True)
    for process in processes:
        with contextlib.suppress(psutil.Error, OSError):  # it has just exited
            times = process.cpu_times()
            seconds[process.pid] = times.user + times.system
    return seconds
