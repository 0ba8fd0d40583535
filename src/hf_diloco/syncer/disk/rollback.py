"""Manages the checkpoints that are kept for rollback."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hf_diloco.errors import DiLoCoError
from hf_diloco.syncer.disk.checkpoint import checkpoints_by_step, prune_checkpoints, read_meta, step_name
from hf_diloco.syncer.disk.files import link_tree
from hf_diloco.syncer.disk.fragment_files import fragment_path
from hf_diloco.syncer.disk.run_directory import RunDirectory


def is_complete(path: Path, meta: Mapping[str, Any]) -> bool:
    """Return whether every fragment has a file in the checkpoint and a digest in ``meta``."""
    return all(
        described.get("digest") is not None and fragment_path(path, index).exists()
        for index, described in enumerate(meta["fragments"])
    )


def _has_all_fragments(path: Path) -> bool:
    try:
        return is_complete(path, read_meta(path))
    except (DiLoCoError, KeyError):  # damaged, or in the first format
        return False


def keep_as_fallback(directory: RunDirectory, checkpoint: Path) -> None:
    """Keep a checkpoint that contains all fragments as a fallback, in case a shard directory is lost.

    The checkpoint at step 0 is skipped, because rolling back to it is equivalent to starting a new run.
    """
    target = directory.fallback / checkpoint.name
    if checkpoint.name != step_name(0) and not target.exists() and _has_all_fragments(checkpoint):
        link_tree(checkpoint, target)
        prune_checkpoints(directory.fallback, 1)


def release_fallback(directory: RunDirectory, latest: Path) -> None:
    """Delete the fallback checkpoint if ``latest`` contains all fragments."""
    hidden = directory.path / ".fallback.old"  # a crash must not leave a partial checkpoint visible
    shutil.rmtree(hidden, ignore_errors=True)
    if directory.fallback.exists() and _has_all_fragments(latest):
        shutil.rmtree(directory.fallback.rename(hidden))


def fallback_step(directory: RunDirectory) -> int | None:
    """Return the step of the newest checkpoint that contains all fragments, ignoring the initial checkpoint."""
    paths = all_checkpoints(directory)
    return next((step for step in sorted(paths, reverse=True) if step and _has_all_fragments(paths[step])), None)


def all_checkpoints(directory: RunDirectory) -> dict[int, Path]:
    """Return a mapping from step to path for all checkpoints, including those kept for rollback."""
    kinds = (directory.joint, directory.checkpoints, directory.fallback)  # for the same step, the last one wins
    return {step: path for kind in kinds for step, path in checkpoints_by_step(kind).items()}


def pending_rollback(directory: RunDirectory) -> int | None:
    """Return the target step of an interrupted rollback, or ``None`` if no rollback is pending."""
    path = directory.pending_rollback
    try:
        return int(path.read_bytes()) if path.exists() else None
    except (OSError, ValueError) as error:
        raise DiLoCoError(f"{path} cannot be read: {error}. Repeat the command with --rollback-to.") from error
