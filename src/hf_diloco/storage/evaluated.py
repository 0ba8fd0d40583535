"""Keeps the checkpoints that are nearest to the best models, and to those being evaluated, in ``evaluated/``."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.messages import Version, WeightsId
from hf_diloco.storage.checkpoint import checkpoints_by_step, delete_checkpoint, read_meta
from hf_diloco.storage.files import link_tree
from hf_diloco.storage.rollback import is_complete
from hf_diloco.storage.run_directory import RunDirectory

logger = logging.getLogger(__name__)

# This many models are kept while they are evaluated. Further evaluations at the same time share their checkpoints.
MAX_CANDIDATES = 2


class StoredWeights(NamedTuple):
    """A checkpoint that has all fragments."""

    outer_step: int
    path: Path
    weights: WeightsId


def stored_weights(*directories: Path) -> list[StoredWeights]:
    """List the checkpoints that have all fragments. Of two with the same step, the later directory's counts."""
    found = {}
    for directory in directories:
        for outer_step, path in checkpoints_by_step(directory).items():
            with contextlib.suppress(DiLoCoError, KeyError):  # It is damaged, or is being deleted.
                meta = read_meta(path)
                if is_complete(path, meta):
                    steps = [Version(*fragment["version"]).outer_step for fragment in meta["fragments"]]
                    digests = [fragment["digest"] for fragment in meta["fragments"]]
                    found[outer_step] = StoredWeights(outer_step, path, WeightsId.of_fragments(steps, digests))
    return list(found.values())


def nearest(stored: Iterable[StoredWeights], wanted: WeightsId) -> StoredWeights | None:
    """Return the checkpoint that has the wanted weights, or else the one that is the fewest steps away."""

    def distance(one: StoredWeights) -> tuple[bool, float, int]:
        return one.weights.digest != wanted.digest, abs(one.weights.step - wanted.step), -one.outer_step

    return min(stored, key=distance, default=None)


def keep_nearest(directory: RunDirectory, wanted: Collection[WeightsId]) -> None:
    """Keep the nearest checkpoint for each of the wanted weights, and release all others."""
    stored = stored_weights(*directory.checkpoint_kinds) if wanted else []
    chosen = {one.outer_step: one for weights in wanted if (one := nearest(stored, weights))}
    kept = {one.outer_step: one.weights for one in stored_weights(directory.evaluated)}
    for outer_step, path in checkpoints_by_step(directory.evaluated).items():
        if outer_step not in chosen or chosen[outer_step].weights != kept.get(outer_step):
            delete_checkpoint(path)
    for one in chosen.values():
        if not (target := directory.evaluated / one.path.name).exists():
            try:
                link_tree(one.path, target)
            except OSError as error:
                logger.warning("[syncer] %s, which holds an evaluated model, cannot be kept: %s", one.path, error)
