"""Finds the checkpoint that holds an evaluated model, or else the one that is nearest to it."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec

from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.ancestry import Ancestry, Fork
from hf_diloco.protocol.messages import Version, WeightsId
from hf_diloco.storage.checkpoint import checkpoints_with_variants, read_meta
from hf_diloco.storage.fragment_files import is_complete
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_totals import Evaluation
from hf_diloco.storage.script_results import ScriptResults

# This many models are kept while they are evaluated. Further evaluations at the same time share their checkpoints.
MAX_CANDIDATES = 2


class StoredWeights(NamedTuple):
    """A checkpoint that has all fragments."""

    outer_step: int
    path: Path
    weights: WeightsId
    forks: tuple[Fork, ...]
    # Training changes the model's buffers, and each learner has its own until it receives the final model.
    has_other_buffers: bool

    def holds(self, wanted: WeightsId) -> bool:
        """Return whether the checkpoint has exactly the wanted parameters."""
        return self.weights.digest == wanted.digest

    def steps_ahead_of(self, wanted: WeightsId) -> float:
        """Count the steps from the wanted weights. If a fork separates the two, count both histories since then."""
        if self.holds(wanted):
            return 0.0
        fork_step = self._fork_step_after(wanted)
        if fork_step < min(wanted.step, self.weights.step):
            return (wanted.step - fork_step) + (self.weights.step - fork_step)
        return self.weights.step - wanted.step

    def is_of_later_history(self, wanted: WeightsId) -> bool:
        """Return whether the checkpoint has merges from after a rollback or a restore that followed the weights."""
        return self._fork_step_after(wanted) < self.outer_step

    def _fork_step_after(self, wanted: WeightsId) -> float:
        later = (fork.outer_step for fork in self.forks if 0 < wanted.incarnation < fork.incarnation)
        return min(later, default=math.inf)


def best_weights(results: ScriptResults, lowest: Iterable[Evaluation]) -> tuple[WeightsId, ...]:
    """Return the best models of all stages, by the scripts' metrics and by the losses of ``--eval-every``."""
    selected = [one.weights for one in results.selected if one.weights]
    return (*selected, *(one.evaluated_weights for one in lowest))


def stored_weights(*directories: Path) -> list[StoredWeights]:
    """List the checkpoints that have all fragments, in the order of their directories."""
    found = []
    for directory in directories:
        for outer_step, path in checkpoints_with_variants(directory):
            # It may be damaged, or be deleted meanwhile.
            with contextlib.suppress(DiLoCoError, KeyError, msgspec.ValidationError):
                if (described := _describe(outer_step, path)) is not None:
                    found.append(described)
    return found


def _describe(outer_step: int, path: Path) -> StoredWeights | None:
    meta = read_meta(path)
    if not is_complete(path, meta):
        return None
    steps = [Version(*fragment["version"]).outer_step for fragment in meta["fragments"]]
    weights = WeightsId.of_fragments(steps, [fragment["digest"] for fragment in meta["fragments"]])
    facts = meta["facts"]
    ancestry = msgspec.convert(facts.get("ancestry", ()), Ancestry)
    changing = [*facts.get("changed_at", ()), *facts.get("running_statistics", ())]
    has_changing_buffers = any(not name.startswith(OPTIMIZER_SUMMARY) for name in changing)
    return StoredWeights(outer_step, path, weights, ancestry.forks, has_changing_buffers and not facts.get("final"))


def stored_in(directory: RunDirectory) -> list[StoredWeights]:
    """List all checkpoints of a run that have all fragments, beginning with those in ``evaluated/``."""
    others = [kind for kind in reversed(directory.checkpoint_kinds) if kind != directory.evaluated]
    return stored_weights(directory.evaluated, *others)


def nearest(stored: Iterable[StoredWeights], wanted: WeightsId) -> StoredWeights | None:
    """Return the first checkpoint that has the wanted weights, or else the one that is the fewest steps away."""

    def distance(one: StoredWeights) -> tuple[bool, bool, float, int]:
        return not one.holds(wanted), one.is_of_later_history(wanted), abs(one.steps_ahead_of(wanted)), -one.outer_step

    return min(stored, key=distance, default=None)


def prefer_evaluated(directory: RunDirectory, path: Path) -> Path:
    """Return the evaluated model of a checkpoint's step, if later merges of that step have given it other weights."""
    evaluated = directory.evaluated / path.name
    if not evaluated.exists():
        return path
    found = {one.path: one.weights.digest for one in stored_weights(directory.evaluated, path.parent)}
    return evaluated if evaluated in found and found[evaluated] != found.get(path) else path
