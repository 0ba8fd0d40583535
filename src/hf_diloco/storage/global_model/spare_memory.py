"""Measures how much memory a cache may take, on the host and within the limits of a container or a Slurm job."""

import psutil

from hf_diloco.cgroups import memory_limits

# This share of each limit stays free, for merges in progress and for other processes, such as a learner.
_RESERVED_SHARE = 0.25


def spare_memory_bytes() -> float:
    """Return how much more this process may allocate for a cache. It is negative if the cache should shrink."""
    host = psutil.virtual_memory()
    spare = [(1 - _RESERVED_SHARE) * limit.max_bytes - limit.used_bytes for limit in memory_limits()]
    return min([float(host.available - _RESERVED_SHARE * host.total), *spare])
