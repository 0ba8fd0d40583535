"""Reads the marker of an interrupted rollback, as release 0.4.0 did."""

from __future__ import annotations

from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_format import PENDING_ROLLBACK, read_marker


def pending_rollback(directory: RunDirectory) -> int | None:
    """Return the target step of an interrupted rollback, or None. Rollbacks of later releases are atomic."""
    return read_marker(directory.path / PENDING_ROLLBACK)
