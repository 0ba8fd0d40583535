"""Decides which evaluated models the syncer keeps, for both ``--eval-every`` and the scripts' own selection.

A learner names the weights that it begins to evaluate, and the syncer writes a checkpoint unless it has one of them.
That checkpoint is released if the score turns out not to be the best. Nothing is uploaded, so the checkpoint differs
from the evaluated weights if a merge came first, or if they were a learner's local ones. The status says by how much.
"""

from __future__ import annotations

import logging
import math

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.ancestry import Fork
from hf_diloco.storage.checkpoint import checkpoints_by_step, delete_if_disk_is_full
from hf_diloco.storage.evaluated import MAX_CANDIDATES, StoredWeights, nearest, stored_weights
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_totals import Evaluation
from hf_diloco.storage.script_results import ScriptResults
from hf_diloco.storage.status_file import BetterModel, KeptModel, Status

logger = logging.getLogger(__name__)

_TOLERATED_RISE = 0.01  # of the evaluation loss, from its lowest value to that of the saved model


class BestModels:
    """Matches evaluations with checkpoints. Must only be used from the event loop thread."""

    def __init__(self, directory: RunDirectory, forks: tuple[Fork, ...] = ()) -> None:
        self.directory = directory
        self._forks = forks
        self._selected: dict[str, ms.WeightsId] = {}  # by stage
        self._lowest: Evaluation | None = None
        self._candidates: dict[int, ms.WeightsId] = {}  # by the learner that is evaluating them
        self._reached: set[ms.WeightsId] = set()
        self._stored: list[StoredWeights] | None = None

    def begin_evaluation(self, learner_id: int, weights: ms.WeightsId) -> None:
        """Keep the weights that a learner evaluates."""
        self._candidates[learner_id] = weights

    def end_evaluation(self, learner_id: int) -> None:
        """Release them, because the learner has reported their score or disconnected."""
        self._candidates.pop(learner_id, None)

    def keep_selected(self, results: ScriptResults) -> None:
        """Keep the best models of the scripts."""
        self._selected = {one.stage: one.weights for one in results.best if one.weights}

    def keep_lowest(self, lowest: Evaluation | None) -> None:
        """Keep the model for which ``--eval-every`` has found the lowest loss."""
        # Releases before 0.12.0 recorded only the step.
        self._lowest = lowest and lowest._replace(weights=lowest.weights or ms.WeightsId(lowest.outer_step))

    @property
    def wanted(self) -> tuple[ms.WeightsId, ...]:
        """The weights to keep, beginning with the most valuable."""
        lowest = [self._lowest.weights] if self._lowest and self._lowest.weights else []
        candidates = list(dict.fromkeys(self._candidates.values()))[:MAX_CANDIDATES]
        return (*self._selected.values(), *lowest, *candidates)

    def takes_checkpoint(self, mean_step: float) -> bool:
        """Return whether the global model has just reached wanted weights, and is nearer than any checkpoint."""
        earlier, self._reached = self._reached, {one for one in self.wanted if one.step <= mean_step}
        for weights in self._reached - earlier:
            kept = self.find(weights)
            if kept is None or (not kept.is_exact and mean_step - weights.step < abs(kept.steps_ahead)):
                return True
        return False

    def refresh(self) -> None:
        """Record that checkpoints were written or deleted."""
        self._stored = None

    def find(self, weights: ms.WeightsId | None) -> KeptModel | None:
        """Return the nearest checkpoint, if the weights are known and there is one."""
        if weights is None:
            return None
        if self._stored is None:
            self._stored = stored_weights(*self.directory.checkpoint_kinds)
        if (found := nearest(self._stored, weights)) is None:
            return None
        is_exact = found.weights.digest == weights.digest
        steps_ahead = 0.0 if is_exact else self._steps_between(weights, found.weights.step)
        return KeptModel(checkpoint_step=found.outer_step, is_exact=is_exact, steps_ahead=steps_ahead)

    def _steps_between(self, weights: ms.WeightsId, kept_step: float) -> float:
        """Count the steps to a checkpoint. If a restore has lost the weights, count both histories since the fork."""
        later = (fork.outer_step for fork in self._forks if 0 < weights.incarnation < fork.incarnation)
        fork_step = min(later, default=math.inf)
        if fork_step < min(weights.step, kept_step):
            return (weights.step - fork_step) + (kept_step - fork_step)
        return kept_step - weights.step

    def make_room(self, needed_bytes: float = math.inf) -> None:
        """Give up checkpoints if the disk is full, because no space is reserved for a script's best model."""
        best = self.find(next(iter(self.wanted), None))
        kept = checkpoints_by_step(self.directory.evaluated)
        for step in sorted(kept, key=lambda step: best is not None and step == best.checkpoint_step):
            if delete_if_disk_is_full(kept[step], needed_bytes):
                logger.warning("[syncer] The disk is almost full, so %s was deleted. Free disk space.", kept[step])
                self.refresh()

    def describe(self, status: Status) -> None:
        """Add the kept models to a status."""
        status.kept_models = {stage: kept for stage, one in self._selected.items() if (kept := self.find(one))}
        lowest, saved_loss = self._lowest, status.saved_model_loss
        if lowest and saved_loss is not None and not saved_loss - lowest.loss <= _TOLERATED_RISE * abs(lowest.loss):
            kept = self.find(lowest.weights)
            step = kept.checkpoint_step if kept else None
            status.better_model = BetterModel(
                outer_step=lowest.outer_step, loss=lowest.loss, checkpoint_step=step, kept=kept
            )
