"""Distinguishes slow processes from stuck ones by the work that Linux accounts to them.

Reading a checkpoint, compiling a model or uploading it can take any amount of time, so no fixed timeout suits them.
All of them use the CPU or move data, however, which can be measured from outside without changing the code.
"""

import contextlib
import mmap
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

MIN_CPU_SHARE = 0.05  # of one core, in one process; polling loops use less, but those of 32 workers add up to more
_MIN_BYTES_PER_SECOND = 100_000  # logs and status files move less
_START_SECONDS = 600.0
_MIN_START_BYTES_PER_SECOND = 10_000  # a syncer writes no status until it has started
_SAMPLES_PER_TIMEOUT = 20
_MAX_POLL_SECONDS = 5.0


class Usage(NamedTuple):
    """The resources that some processes have used since they started."""

    cpu_seconds: Mapping[int, float] = {}  # by process id
    num_bytes: int = 0


def usage_of(pids: Iterable[int], *, spinning: Collection[int] = ()) -> Usage:
    """Return the usage of processes, including that of the children that they have reaped.

    Args:
        pids: The processes. Those that have exited are ignored.
        spinning: The processes that use a full core even when they are stuck, as one does that waits for a GPU. The
            memory that they allocate is counted instead of their own CPU time.
    """
    cpu_seconds = {}
    num_bytes = 0
    for pid in pids:
        with contextlib.suppress(OSError, ValueError, KeyError):  # it has exited, or the kernel does not account I/O
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            minor_faults, _, major_faults, _, user, system, children_user, children_system = map(int, fields[7:15])
            num_ticks = children_user + children_system
            num_bytes += major_faults * mmap.PAGESIZE
            if pid in spinning:
                num_bytes += minor_faults * mmap.PAGESIZE
            else:
                num_ticks += user + system
            cpu_seconds[pid] = num_ticks / os.sysconf("SC_CLK_TCK")
            io = dict(line.split(b": ") for line in Path(f"/proc/{pid}/io").read_bytes().splitlines())
            # The first two count completed system calls. The others also count mapped files and calls in progress.
            num_bytes += max(int(io[b"rchar"]) + int(io[b"wchar"]), int(io[b"read_bytes"]) + int(io[b"write_bytes"]))
    return Usage(cpu_seconds, num_bytes)


class StallTimer:
    """A timeout that starts again whenever the measured processes have done a significant amount of work.

    Args:
        timeout_seconds: How long the processes may go without progress.
        measure: Returns the usage of the processes.
        min_bytes_per_second: The lowest average rate of I/O that counts as progress.
        on_progress: Called whenever progress is measured.

    Attributes:
        stalled_seconds: The time since the last progress.
    """

    def __init__(
        self,
        timeout_seconds: float,
        measure: Callable[[], Usage],
        min_bytes_per_second: int = _MIN_BYTES_PER_SECOND,
        on_progress: Callable[[], object] = lambda: None,
    ) -> None:
        self.timeout_seconds = timeout_seconds
        self._measure = measure
        self._min_bytes_per_second = min_bytes_per_second
        self._on_progress = on_progress
        self._polled_at: float | None = None
        self.reset()

    def reset(self) -> None:
        """Record progress."""
        self.stalled_seconds = 0.0
        self._unsampled_seconds = 0.0
        self._baseline: Usage | None = None

    def has_expired(self, now: float) -> bool:
        """Return whether there was no progress for the whole timeout. Call this at least every few seconds."""
        # A longer gap means that the caller was suspended together with the processes, for example by a scheduler.
        seconds = 0.0 if self._polled_at is None else min(now - self._polled_at, _MAX_POLL_SECONDS)
        self._polled_at = now
        self.stalled_seconds += seconds
        self._unsampled_seconds += seconds
        if self._unsampled_seconds < self.timeout_seconds / _SAMPLES_PER_TIMEOUT:
            return False
        self._unsampled_seconds = 0.0
        usage = self._measure()
        if self._baseline is None:
            self._baseline = usage
        elif self._is_progress(self._baseline, usage):
            self._baseline = usage
            self.stalled_seconds = 0.0
            self._on_progress()
        return self.stalled_seconds >= self.timeout_seconds

    def _is_progress(self, before: Usage, after: Usage) -> bool:
        cpu_seconds = [seconds - before.cpu_seconds.get(pid, 0.0) for pid, seconds in after.cpu_seconds.items()]
        has_computed = max(cpu_seconds, default=0.0) >= MIN_CPU_SHARE * self.timeout_seconds
        # The total falls when a process exits and none of the others reaps it.
        has_moved_data = abs(after.num_bytes - before.num_bytes) >= self._min_bytes_per_second * self.timeout_seconds
        return has_computed or has_moved_data


def start_timer(measure: Callable[[], Usage]) -> StallTimer:
    """Return the timer for a syncer that is starting, which includes restoring and reading its checkpoint."""
    return StallTimer(_START_SECONDS, measure, _MIN_START_BYTES_PER_SECOND)
