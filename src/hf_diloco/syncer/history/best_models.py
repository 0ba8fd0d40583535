"""Decides which evaluated models the syncer keeps, for both ``--eval-every`` and the scripts' own selection.

A learner names the weights that it begins to evaluate, and the syncer writes a checkpoint unless it has one of them.
That checkpoint is released if the score turns out not to be the best. Nothing is uploaded, so the checkpoint differs
from the evaluated weights if a merge came first, or if they were a learner's local ones. The status says by how much.
"""

from __future__ import annotations

from collections.abc import Sequence

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.ancestry import Fork
from hf_diloco.storage.checkpoint import step_name
from hf_diloco.storage.evaluated import MAX_CANDIDATES, StoredWeights, best_weights, nearest, stored_in
from hf_diloco.storage.retention import keep_evaluated, protected_checkpoints
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_totals import Evaluation, lowest_losses
from hf_diloco.storage.script_results import ScriptResults
from hf_diloco.storage.status_file import BetterModel, KeptModel, Status

_TOLERATED_RISE = 0.01  # of the evaluation loss, from its lowest value to that of the saved model


class BestModels:
    """Matches evaluations with checkpoints. Must only be used from the event loop thread."""

    def __init__(self, directory: RunDirectory, last_restore: Fork | None = None) -> None:
        self.directory = directory
        self._last_restore = last_restore
        self._results = ScriptResults()
        self._lowest: list[Evaluation] = []  # of each stage, beginning with the latest
        self._candidates: dict[int, ms.WeightsId] = {}  # by the learner that is evaluating them
        self._reached: set[ms.WeightsId] = set()
        self._stored: list[StoredWeights] | None = None

    def begin_evaluation(self, learner_id: int, weights: ms.WeightsId) -> None:
        """Keep the weights that a learner evaluates."""
        self._candidates[learner_id] = weights

    def end_evaluation(self, learner_id: int) -> None:
        """Release them, because the learner has reported their score or disconnected."""
        self._candidates.pop(learner_id, None)

    def record_score(self, learner_id: int, weights: ms.WeightsId | None) -> None:
        """End a learner's evaluation if its script has scored those weights. One for ``--eval-every`` goes on."""
        if self._candidates.get(learner_id) == weights:
            self.end_evaluation(learner_id)

    def keep_selected(self, results: ScriptResults) -> None:
        """Keep the best models of the scripts."""
        self._results = results

    def keep_lowest(self, evaluations: Sequence[Evaluation]) -> None:
        """Keep the model of each stage for which ``--eval-every`` has found the lowest loss."""
        self._lowest = lowest_losses(evaluations)

    @property
    def wanted(self) -> tuple[ms.WeightsId, ...]:
        """The weights to keep, beginning with the most valuable."""
        candidates = list(dict.fromkeys(self._candidates.values()))[:MAX_CANDIDATES]
        return (*best_weights(self._results, self._lowest), *candidates)

    def takes_checkpoint(self, mean_step: float) -> bool:
        """Return whether the global model has just reached wanted weights, and is nearer than any checkpoint."""
        earlier, self._reached = self._reached, {one for one in self.wanted if one.step <= mean_step}
        for weights in self._reached - earlier:
            kept = self.find(weights)
            if kept is None or (not kept.is_exact and mean_step - weights.step < abs(kept.steps_ahead)):
                return True
        return False

    def has_lost(self, weights: ms.WeightsId | None) -> bool:
        """Return whether weights are from before a restore, and no checkpoint has them.

        Their score must not release a best model, because only weights that nobody has evaluated could take its place.
        """
        restore = self._last_restore
        if weights is None or restore is None or not 0 < weights.incarnation < restore.incarnation:
            return False
        kept = self.find(weights)
        return kept is None or not kept.is_exact

    def uncover(self) -> None:
        """Release a superseded model whose step also names a better one. Call this if no checkpoint will follow."""
        evaluated = self.directory.evaluated
        protected = protected_checkpoints(self.directory, self.wanted)
        if any(path.parent != evaluated and (evaluated / path.name).exists() for path in protected):
            keep_evaluated(self.directory, self.wanted)
            self.refresh()

    def refresh(self) -> None:
        """Record that checkpoints were written or deleted."""
        self._stored = None

    def find(self, weights: ms.WeightsId | None) -> KeptModel | None:
        """Return the nearest checkpoint, if the weights are known and there is one."""
        if weights is None:
            return None
        if self._stored is None:
            self._stored = stored_in(self.directory)
        if (found := nearest(self._stored, weights)) is None:
            return None
        # Commands name a checkpoint by its step, which leads to the first one of that name.
        named = next((one for one in self._stored if one.path.name == step_name(found.outer_step)), None)
        return KeptModel(
            checkpoint_step=found.outer_step,
            is_exact=found.holds(weights),
            steps_ahead=found.steps_ahead_of(weights),
            has_other_buffers=found.has_other_buffers,
            digest=None if named and named.holds(found.weights) else found.weights.digest,
        )

    def describe(self, status: Status) -> None:
        """Add the kept models to a status."""
        status.kept_models = {one.stage: kept for one in self._results.selected if (kept := self.find(one.weights))}
        status.lowest_losses = [self._describe_lowest(one) for one in self._lowest]
        if status.lowest_losses and (saved_loss := status.saved_model_loss) is not None:
            lowest = status.lowest_losses[0]
            if not saved_loss - lowest.loss <= _TOLERATED_RISE * abs(lowest.loss):
                status.better_model = lowest

    def _describe_lowest(self, lowest: Evaluation) -> BetterModel:
        kept = self.find(lowest.evaluated_weights)
        step = kept.checkpoint_step if kept else None
        return BetterModel(
            outer_step=lowest.outer_step, loss=lowest.loss, checkpoint_step=step, kept=kept, stage=lowest.stage
        )
