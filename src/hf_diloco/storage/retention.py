"""Deletes checkpoints, and holds the rule that protects the best models.

The checkpoint that is nearest to ``wanted`` weights is never deleted, whatever its age and however full the disk is.
Those weights are the best model of each stage (``evaluated.best_weights``), and the models that are being evaluated. A
model stops being wanted only if its stage gets a better one, or if the user rolls the run back to an earlier step.

Syncer shards want no weights, because the coordinator collects all fragments of an evaluated model.
"""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Collection
from pathlib import Path

from hf_diloco.protocol.messages import WeightsId
from hf_diloco.storage.checkpoint import checkpoint_paths, checkpoints_with_variants, step_name
from hf_diloco.storage.evaluated import StoredWeights, nearest, stored_in
from hf_diloco.storage.files import link_tree
from hf_diloco.storage.run_directory import RunDirectory

logger = logging.getLogger(__name__)


def protected_checkpoints(directory: RunDirectory, wanted: Collection[WeightsId]) -> dict[Path, StoredWeights]:
    """Return one checkpoint for each of the wanted weights. It is the copy in ``evaluated/`` if there is one."""
    stored = stored_in(directory) if wanted else []
    return {one.path: one for weights in wanted if (one := nearest(stored, weights))}


def delete_checkpoint(path: Path, wanted: Collection[WeightsId]) -> bool:
    """Delete a checkpoint unless it is protected, and return whether it is gone. A crash leaves no part visible."""
    if path in protected_checkpoints(RunDirectory(path.parent.parent, create=False), wanted):
        return False
    hidden = path.with_name(f".{path.name}.deleted.{os.getpid()}")
    try:
        path.rename(hidden)
        shutil.rmtree(hidden)
    except OSError as error:
        logger.warning("The old checkpoint %s cannot be deleted: %s", path, error)
    return not path.exists()


def prune_checkpoints(directory: Path, keep: int, wanted: Collection[WeightsId] = ()) -> None:
    """Delete all but the newest ``keep`` checkpoints, and log a warning if one cannot be deleted."""
    for path in checkpoint_paths(directory)[:-keep]:
        delete_checkpoint(path, wanted)


def keep_evaluated(directory: RunDirectory, wanted: Collection[WeightsId]) -> None:
    """Make the protected checkpoints the only ones in ``evaluated/``, so that their other copies can be deleted."""
    for _, path in checkpoints_with_variants(directory.evaluated):
        delete_checkpoint(path, wanted)
    for path, checkpoint in protected_checkpoints(directory, wanted).items():
        try:
            link_evaluated(directory, checkpoint)
        except OSError as error:
            logger.warning("[syncer] %s holds an evaluated model, and stays where it is: %s", path, error)


def link_evaluated(directory: RunDirectory, checkpoint: StoredWeights) -> None:
    """Add a checkpoint to ``evaluated/``. It becomes a variant if another one has the name of its step."""
    target = directory.evaluated / step_name(checkpoint.outer_step)
    if target.exists() and target != checkpoint.path:
        target = target.with_name(f"{target.name}-{checkpoint.weights.digest}")
    if not target.exists():
        link_tree(checkpoint.path, target)
