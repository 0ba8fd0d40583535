"""Measures the CPU use of a chaos test and looks for leaked descriptors, shared memory and processes."""

import contextlib
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import psutil

_SAMPLE_EVERY_SECONDS = 1.0
_EXIT_SECONDS = 2.0  # helper processes exit shortly after their parent


class ResourceMonitor:
    """Monitors the CPU time, file descriptors and shared memory used by the learner and syncer processes."""

    def __init__(self, processes: Callable[[], Mapping[int | None, list[psutil.Process]]]) -> None:
        self._processes = processes
        self._started_at = time.monotonic()
        self._cpu_before = _children_cpu_seconds()
        self._sample_at = 0.0
        self._names: dict[psutil.Process, str] = {}
        self._first: dict[str, tuple[int, int]] = {}
        self._last: dict[str, tuple[int, int]] = {}

    def sample(self) -> None:
        """Count the open file descriptors and shared-memory regions of each process, at most once per second."""
        if time.monotonic() < self._sample_at:
            return
        self._sample_at = time.monotonic() + _SAMPLE_EVERY_SECONDS
        for learner_id, processes in self._processes().items():
            owner = "the syncer" if learner_id is None else f"learner {learner_id}"
            for process in processes:
                with contextlib.suppress(psutil.Error, OSError):  # it exited or closed a descriptor meanwhile
                    name = self._names.setdefault(process, f"{process.name()} of {owner}, pid {process.pid}")
                    files = [os.readlink(path) for path in Path(f"/proc/{process.pid}/fd").iterdir()]
                    self._last[name] = len(files), sum(file.startswith("/memfd:") for file in files)
        self._first = self._first or dict(self._last)

    def report(self) -> dict[str, Any]:
        """Return the resource usage section of the report. Call this after the run."""
        cores_used = (_children_cpu_seconds() - self._cpu_before) / (time.monotonic() - self._started_at)
        psutil.wait_procs(filter(_is_alive, self._names), timeout=_EXIT_SECONDS)
        return {
            "cpu_share": cores_used / (os.cpu_count() or 1),
            "grown": {
                name: [after - before for before, after in zip(counts, self._last[name], strict=True)]
                for name, counts in self._first.items()
            },
            "left": [name for process, name in self._names.items() if _is_alive(process)],
        }


def _children_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def _is_alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False
