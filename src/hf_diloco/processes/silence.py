"""Finds out from outside that a syncer has stopped updating its status, and why.

A syncer that is blocked, for example by a full disk, cannot report that itself. Its listener and every local reader
therefore judge the status file by its age.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

_SILENT_SECONDS = 10.0
_MIN_FREE_BYTES = 1 << 20
_AGES = ("seconds_since_merge", "mirror_age_seconds")


def with_silence(status: dict[str, Any], directory: Path, written_at: float) -> dict[str, Any]:
    """Return a status with ``written_at``, ``stalled_because`` and current ages if it is outdated, or else unchanged.

    Args:
        status: The content of the status file.
        directory: The directory of that file.
        written_at: Its modification time.
    """
    silent_seconds = time.time() - written_at
    if silent_seconds <= _SILENT_SECONDS or status.get("state") in ("finished", "stopped"):
        return status
    if _is_full(directory):
        cause = "the disk of the run directory is full. Merges and the mirror continue when you free space"
    else:
        cause = "the syncer has stopped reporting. Unless it is saving a large model, check its log, host and disk"
    ages = {name: round(status[name] + silent_seconds, 1) for name in _AGES if status.get(name) is not None}
    return status | ages | {"written_at": written_at, "stalled_because": cause}


def _is_full(directory: Path) -> bool:
    try:
        disk = os.statvfs(directory)
    except OSError:
        return False
    # File systems without a fixed size, or without a fixed number of inodes, report totals of zero.
    lacks_space = disk.f_blocks > 0 and disk.f_bavail * disk.f_frsize < _MIN_FREE_BYTES
    lacks_inodes = disk.f_files > 0 and disk.f_favail == 0
    return lacks_space or lacks_inodes
