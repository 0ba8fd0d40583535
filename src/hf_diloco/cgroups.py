"""Reads the limits that a container or a Slurm job puts on this process, in Linux's control groups."""

import contextlib
import functools
import math
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

_OWN_GROUPS = Path("/proc/self/cgroup")
_GROUPS_ROOT = Path("/sys/fs/cgroup")
_V2 = ""  # Version 2 has one hierarchy, without a name. Version 1 has one for each controller.
# The file with the limit, and the keys of memory.stat that count as used. Cached files do not, because the journal
# fills any limit with them.
_MEMORY_FILES = {
    _V2: ("memory.max", ("anon", "shmem")),
    "memory": ("memory.limit_in_bytes", ("total_rss", "total_shmem")),
}


class MemoryLimit(NamedTuple):
    """The memory that the processes of one control group may use, and what they use now."""

    max_bytes: int
    used_bytes: int


def memory_limits() -> list[MemoryLimit]:
    """Return the memory limits that apply to this process."""
    limits = []
    for hierarchy, (limit_file, used_keys) in _MEMORY_FILES.items():
        for group in _groups(hierarchy):
            with contextlib.suppress(OSError, ValueError):  # a group without a limit has no such file, or "max" in it
                max_bytes = int((group / limit_file).read_text(encoding="ascii"))
                limits.append(MemoryLimit(max_bytes, _used_bytes(group, used_keys)))
    return limits


@functools.cache
def num_cores() -> int:
    """Return the number of cores that this process may use, given its affinity and its CPU quotas."""
    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for group in _groups(_V2):
        with contextlib.suppress(OSError, ValueError):  # it has no quota
            quota, period = map(int, (group / "cpu.max").read_text(encoding="ascii").split())
            count = min(count, math.ceil(quota / period))
    return count


def _used_bytes(group: Path, keys: tuple[str, ...]) -> int:
    try:
        lines = (group / "memory.stat").read_text(encoding="ascii").splitlines()
    except OSError:  # some sandboxes show only the limit
        return 0
    return sum(int(value) for key, value in map(str.split, lines) if key in keys)


def _groups(hierarchy: str) -> Iterator[Path]:
    """Yield the control group of this process and those above it, each of which may have a limit."""
    try:
        lines = _OWN_GROUPS.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return
    for line in lines:
        _, name, path = line.split(":", 2)
        if name == hierarchy:
            own = Path(path.lstrip("/"))
            for group in (own, *own.parents):
                yield _GROUPS_ROOT / name / group
