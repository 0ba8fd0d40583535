"""Measures how much memory a cache may take, on the host and within the limits of a container or a Slurm job."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil

# This share of each limit stays free, for merges in progress and for other processes, such as a learner.
_RESERVED_SHARE = 0.25
_OWN_GROUPS = Path("/proc/self/cgroup")
_GROUPS_ROOT = Path("/sys/fs/cgroup")


class _Controller(NamedTuple):
    limit_file: str
    used_keys: tuple[str, ...]


# These are cgroup v2 and v1. Cached files do not count as used, because the journal fills any limit with them.
_CONTROLLERS = {
    "": _Controller("memory.max", ("anon", "shmem")),
    "memory": _Controller("memory.limit_in_bytes", ("total_rss", "total_shmem")),
}


def spare_memory_bytes() -> float:
    """Return how much more this process may allocate for a cache. It is negative if the cache should shrink."""
    host = psutil.virtual_memory()
    spare = [float(host.available - _RESERVED_SHARE * host.total)]
    for directory, controller in _control_groups():
        # A group without a limit has no such file, or "max" in it.
        with contextlib.suppress(OSError, ValueError):
            limit = int((directory / controller.limit_file).read_text(encoding="ascii"))
            lines = (directory / "memory.stat").read_text(encoding="ascii").splitlines()
            used = sum(int(value) for key, value in map(str.split, lines) if key in controller.used_keys)
            spare.append((1 - _RESERVED_SHARE) * limit - used)
    return min(spare)


def _control_groups() -> Iterator[tuple[Path, _Controller]]:
    """Yield the memory control group of this process and those above it, each of which may have a limit."""
    try:
        lines = _OWN_GROUPS.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return
    for line in lines:
        _, name, path = line.split(":", 2)
        if name in _CONTROLLERS:
            own = Path(path.lstrip("/"))
            for group in (own, *own.parents):
                yield _GROUPS_ROOT / name / group, _CONTROLLERS[name]
