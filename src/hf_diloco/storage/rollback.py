"""Manages the checkpoints that are kept for rollback."""

import contextlib
import math
import shlex
import shutil
from pathlib import Path
from typing import NamedTuple

import msgspec

from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.storage.checkpoint import (
    checkpoint_paths,
    checkpoints_by_step,
    delete_checkpoint,
    prune_checkpoints,
    read_meta,
    step_name,
)
from hf_diloco.storage.files import exists, flush, link_tree, write_whole
from hf_diloco.storage.fragment_files import is_complete
from hf_diloco.storage.run_directory import RunDirectory

NUM_HOURLY = 2  # so that the older one has the full age when the newer one has just been written


class Rollback(NamedTuple):
    """A rollback. The last one is stored, so that a restart with the same command does not repeat it."""

    step: int = 0  # as the user has given it
    skips_data: bool = False
    number: int = 0  # increases with every rollback; 0 if there was none

    def save(self, directory: RunDirectory) -> None:
        """Store this rollback as the run's last one."""
        write_whole(directory.last_rollback, msgspec.json.encode(self).decode() + "\n")
        flush(directory.path)


def last_rollback(directory: RunDirectory) -> Rollback:
    """Return the run's last rollback. Raise ``DiLoCoError`` if its record is damaged."""
    path = directory.last_rollback
    try:
        return msgspec.json.decode(path.read_bytes(), type=Rollback) if exists(path) else Rollback()
    except (OSError, msgspec.DecodeError) as error:
        run_dir = shlex.quote(str(directory.path))
        raise DiLoCoError(
            f"{path} cannot be read: {error}. Run `hf-diloco reset last-rollback {run_dir}`, and omit --rollback-to."
        ) from error


def is_hourly_due(directory: RunDirectory, window_seconds: float) -> bool:
    """Return whether the next checkpoint is to be kept, because the last kept one is ``window_seconds`` old."""
    kept, latest = (_written_at(kind) for kind in (directory.hourly, directory.checkpoints))
    return window_seconds > 0 and (kept is None or (latest or kept) - kept >= window_seconds)


def _written_at(kind: Path) -> float | None:
    return max((path.stat().st_mtime for path in kind.glob("step-*/checkpoint.json")), default=None)


def keep_as_hourly(directory: RunDirectory, checkpoint: Path) -> None:
    """Keep a checkpoint until two later ones have been kept."""
    if not exists(target := directory.hourly / checkpoint.name):
        link_tree(checkpoint, target)
        prune_checkpoints(directory.hourly, NUM_HOURLY)


def has_all_fragments(path: Path) -> bool:
    """Return whether a checkpoint is readable and has the fragments of all syncer shards."""
    try:
        return is_complete(path, read_meta(path))
    except DiLoCoError, KeyError:  # damaged
        return False


def keep_as_fallback(directory: RunDirectory, checkpoint: Path) -> None:
    """Keep a checkpoint that contains all fragments as a fallback, in case a shard directory is lost.

    The checkpoint at step 0 is skipped, because rolling back to it is equivalent to starting a new run.
    """
    target = directory.fallback / checkpoint.name
    if checkpoint.name != step_name(0) and not exists(target) and has_all_fragments(checkpoint):
        link_tree(checkpoint, target)
        prune_checkpoints(directory.fallback, 1)


def release_fallback(directory: RunDirectory, latest: Path) -> None:
    """Delete the fallback checkpoint if ``latest`` contains all fragments."""
    if not exists(directory.fallback) or not has_all_fragments(latest):
        return
    if all(delete_checkpoint(path) for path in checkpoint_paths(directory.fallback)):
        shutil.rmtree(directory.fallback)


def fallback_step(directory: RunDirectory, max_step: float = math.inf) -> int | None:
    """Return the step of the newest checkpoint that contains all fragments, ignoring the initial checkpoint."""
    paths = {step: path for step, path in named_checkpoints(directory).values() if step <= max_step}
    return next((step for step in sorted(paths, reverse=True) if step and has_all_fragments(paths[step])), None)


def named_fallback(directory: RunDirectory, max_step: float = math.inf) -> int | None:
    """Return :func:`fallback_step` as the step that commands take."""
    outer_step = fallback_step(directory, max_step)
    return None if outer_step is None else stored_scale(directory).step(outer_step)


def named_checkpoints(directory: RunDirectory) -> dict[int, tuple[int, Path]]:
    """Return the global step and the path of the checkpoint that commands take for each step of the recipe.

    Of several at one step, that is the latest with all fragments, or else the latest. Advice must name no other.
    """
    scale = stored_scale(directory)
    named: dict[int, tuple[int, Path]] = {}
    for outer_step, path in sorted(all_checkpoints(directory).items()):
        step = scale.step(outer_step)
        if step not in named or has_all_fragments(path) or not has_all_fragments(named[step][1]):
            named[step] = outer_step, path
    return named


def stored_scale(directory: RunDirectory) -> StepScale:
    """Return the scale of the latest readable checkpoint, which names that one and all earlier ones."""
    for path in reversed(checkpoint_paths(directory.checkpoints)):
        with contextlib.suppress(DiLoCoError, KeyError, msgspec.ValidationError):
            return msgspec.convert(read_meta(path)["facts"].get("scale", ()), StepScale)
    return StepScale()


def all_checkpoints(directory: RunDirectory) -> dict[int, Path]:
    """Return a mapping from step to path for all checkpoints, including those kept for rollback."""
    return {step: path for kind in directory.checkpoint_kinds for step, path in checkpoints_by_step(kind).items()}
