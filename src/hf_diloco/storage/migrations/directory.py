"""Reads the small files of a run directory that earlier releases wrote differently, or that only they wrote."""

import json
from pathlib import Path
from typing import Any

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.files import checksum_of, exists

# Format 3 marked two operations with a file that holds a number. Their base checkpoints have replaced both.
_PENDING_ROLLBACK = "pending-rollback"
_RESTORED = "restored"
MARKERS = (_PENDING_ROLLBACK, _RESTORED)


def pending_rollback(run_dir: Path) -> int | None:
    """Return the target step of a rollback that was interrupted in format 3."""
    return _read_marker(run_dir / _PENDING_ROLLBACK)


def end_pending_rollback(run_dir: Path) -> None:
    """Delete the marker of such a rollback, once a syncer has committed one."""
    (run_dir / _PENDING_ROLLBACK).unlink(missing_ok=True)


def downloaded_generation(run_dir: Path) -> int | None:
    """Return the generation of the mirror from which release 0.4 has downloaded the run, without recording a fork."""
    return _read_marker(run_dir / _RESTORED)


def _read_marker(path: Path) -> int | None:
    try:
        return int(path.read_bytes()) if exists(path) else None
    except (OSError, ValueError) as error:
        raise DiLoCoError(f"{path} cannot be read: {error}. Delete it, and repeat the last command.") from error


def check_can_stop(run_format: int) -> None:
    """Raise ``DiLoCoError`` if a syncer that writes this format would ignore the file of ``hf-diloco stop``."""
    if run_format < 5:
        raise DiLoCoError(
            "This run's syncer is from an earlier release. Stop each learner with Ctrl-C or SIGTERM, and then the "
            "syncer."
        )


def upload_without_index(directory: Path) -> dict[str, Any] | None:
    """Return the index of an uploaded best model from before format 15, which stored its score but no checksums."""
    if not exists(directory / "score.json"):
        return None
    files = {path.name: checksum_of(path) for path in directory.glob("[0-9]*.safetensors")}
    return {"score": json.loads((directory / "score.json").read_bytes()), "checksums": files}


def migrate_spikes(stored: Any) -> Any:
    """Return the content of ``spike.json`` as a list. Before format 10, it held a single record."""
    return stored if isinstance(stored, list) else [stored]
