"""Finds out from outside that a syncer has stopped updating its status, and why.

A syncer that is blocked, for example by a full disk, cannot report that itself. Its listener and every local reader
therefore judge the status file by its age.
"""

import time
from pathlib import Path
from typing import Any

from hf_diloco.processes.causes import is_on_full_disk

_SILENT_SECONDS = 10.0
_BUSY_SECONDS = 120.0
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
    if is_on_full_disk(directory):
        cause = "the disk of the run directory is full. Merges and the mirror continue when you free space"
    else:
        cause = "the syncer is busy or blocked. Unless it is saving a large model, check its log, host and disk"
    ages = {name: round(status[name] + silent_seconds, 1) for name in _AGES if status.get(name) is not None}
    return status | ages | {"written_at": written_at, "stalled_because": cause}


def is_briefly_busy(directory: Path, written_at: float | None) -> bool:
    """Return whether a syncer that is known to be running has only been silent for as long as a busy host explains.

    Args:
        directory: The run directory.
        written_at: The value that :func:`with_silence` has added to the status, if any.
    """
    return written_at is not None and time.time() - written_at < _BUSY_SECONDS and not is_on_full_disk(directory)
