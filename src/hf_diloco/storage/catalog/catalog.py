"""Decides when the model of a score is kept, offered and released.

Scores compete in *contests*. Each stage has one for the losses of ``--eval-every``, and one for the scripts' metric.

1. Weights are *wanted* while a learner evaluates them, and while no better score of their contest has a checkpoint.
   Before any checkpoint is pruned, ``storage/evaluated.py`` makes theirs the content of ``evaluated/``.
2. A checkpoint belongs to a score if it has the evaluated weights. If they name their ``fragment_steps``, the run keeps
   an earlier checkpoint and its journal, from which they are *rebuilt* (``syncer/history/rebuilding.py``). Other
   weights, such as a learner's local ones, get the checkpoint that was written for their evaluation. Such a *stand-in*
   does not replace an exact model that is nearer to them, because its score is unknown. At the end of the run, a
   learner may *upload* the weights themselves (``syncer/learners/best_upload.py``), which then count as a checkpoint.
3. A checkpoint is *due* when the global model reaches wanted weights. Those that can be rebuilt wait for their score.
   If the disk has no room for a due checkpoint, merges pause.
4. Each contest *offers* its best score that has a checkpoint. A model is therefore *released* only when a better one is
   on disk, or when a rollback undoes it. A branch begins without scores.
5. A better score is *lost* if the run has moved on without its checkpoint, as after a crash, a rollback or a restore,
   or if its evaluation was given up because the learner lost its connection. It is reported, and neither replaces nor
   keeps out any model.
6. Only the evaluated weights themselves become the result of a run. If a script ends with its best model and has not
   saved that of a score, nobody could upload them, so a stand-in does not count for that score.
"""

import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.messages import WeightsId
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.storage.catalog.scores import Scores, ScriptScore

# This many checkpoints are kept for running evaluations. Any further evaluation gets its own when one of those ends.
MAX_CANDIDATES = 2
# The global model no longer stands for weights that are more than this many merge intervals away.
REACH_INTERVALS = 3


class StoredWeights(NamedTuple):
    """A checkpoint that has all fragments."""

    outer_step: int
    path: Path
    weights: WeightsId  # Its incarnation is that of the syncer which wrote the checkpoint.
    written_for: tuple[WeightsId, ...] = ()
    is_final: bool = False
    # Training changes the model's buffers, and each learner has its own until it receives the final model.
    has_other_buffers: bool = False
    fragment_steps: tuple[int, ...] = ()
    is_rebuilt: bool = False  # No journal follows it.


class Offer(NamedTuple):
    """The best score of a contest whose model exists, on the syncer or else at its script."""

    score: ScriptScore
    checkpoint: StoredWeights | None
    saved: ScriptScore | None  # Of this score and the worse ones, it is the best that a script has saved.
    is_uploaded: bool = False


def checkpoint_of(weights: WeightsId | None, stored: Sequence[StoredWeights]) -> StoredWeights | None:
    """Return the first checkpoint that has the weights, or else their first stand-in."""
    if weights is None:
        return None
    exact = [one for one in stored if one.weights.digest == weights.digest]
    stand_ins = [] if weights.fragment_steps else [one for one in stored if weights in one.written_for]
    return next(iter(exact or stand_ins), None)


def source_of(weights: WeightsId, stored: Sequence[StoredWeights]) -> StoredWeights | None:
    """Return the latest checkpoint from which the journal can lead to the weights."""

    def precedes(one: StoredWeights) -> bool:
        if len(one.fragment_steps) != len(weights.fragment_steps) or one.is_rebuilt:
            return False
        return all(own <= wanted for own, wanted in zip(one.fragment_steps, weights.fragment_steps, strict=True))

    return max(filter(precedes, stored), key=lambda one: one.outer_step, default=None)


def is_exact_copy(checkpoint: StoredWeights | None, score: ScriptScore) -> bool:
    """Return whether a checkpoint has the very model of a score, with its buffers."""
    if checkpoint is None or score.weights is None:
        return False
    return checkpoint.weights.digest == score.weights.digest and not checkpoint.has_other_buffers


def _needs_exact_copy(entry: ScriptScore) -> bool:
    return entry.loads_best and not entry.checkpoint and entry.model != "final"


class Catalog:
    """A state machine whose inputs are the scores, the step of the global model and the checkpoints on disk.

    Attributes:
        scores: The state to store. Change it with :meth:`update`.
        scale: Names the global steps of the scores and checkpoints in offers. The run keeps it up to date.
        stored: The checkpoints that were on disk after the last write.
        wanted: The weights whose checkpoints must not be deleted.
        offers: The best model of each contest that has one, beginning with the contest that has the latest entry.
        lost: The best lost score of each contest that has one, and the best one whose script could upload it.
    """

    def __init__(self, scores: Scores, ancestry: Ancestry, stored: Iterable[StoredWeights]) -> None:
        self.scores = scores
        self.scale = StepScale()
        self.wanted: tuple[WeightsId, ...] = ()
        self.offers: list[Offer] = []
        self.lost: list[ScriptScore] = []
        self._ancestry = ancestry
        self._uploaded: ScriptScore | None = None
        self._evaluating: dict[int, WeightsId] = {}  # by learner
        self._waiting: set[WeightsId] = set()  # These are wanted, and can still get a checkpoint.
        self._reached: set[WeightsId] = set()  # These wait for their checkpoint, however long the disk takes.
        self._missed: set[WeightsId] = set()  # The global model has passed these while no checkpoint was possible.
        self._writing_for: tuple[WeightsId, ...] = ()
        self._step = math.inf  # of the global model, as a mean over its fragments; infinite unless the run trains
        self._reach_steps = 0.0
        self._is_closed = False
        self.end_checkpoint(stored)

    def advance(self, mean_step: float, interval_steps: float) -> None:
        """Follow the global model."""
        if mean_step != self._step and not self._is_closed:
            self._step, self._reach_steps = mean_step, REACH_INTERVALS * interval_steps
            self._settle()

    def begin_evaluation(self, learner_id: int, weights: WeightsId) -> None:
        """Keep the weights that a learner evaluates."""
        self._evaluating[learner_id] = weights
        self._settle()

    def end_evaluation(self, learner_id: int, weights: WeightsId | None = None) -> None:
        """Stop waiting for a learner's score, or only for that of the given weights. Add the score first."""
        if weights in (None, self._evaluating.get(learner_id)):
            self._evaluating.pop(learner_id, None)
            self._settle()

    def update(self, scores: Scores, just_evaluated: WeightsId | None = None) -> None:
        """Take changed scores. A local model is only announced by its score, so a long evaluation cannot lose it."""
        self.scores = scores
        if just_evaluated and not just_evaluated.digest:
            self._reached.add(just_evaluated)
        self._settle()

    def set_uploaded(self, score: ScriptScore | None) -> None:
        """Record the score whose weights a learner has uploaded, or that there is none."""
        self._uploaded = score
        self._settle()

    @property
    def due(self) -> tuple[WeightsId, ...]:
        """The weights for which a checkpoint should be written now."""
        candidates = {checkpoint_of(one, self._reliable) for one in self._evaluating.values()} - {None}
        scored = [entry.weights for entry in self.scores.entries]
        unscored = [one for one in self._reached if not one.fragment_steps] if len(candidates) < MAX_CANDIDATES else []
        return tuple(sorted(one for one in self._reached if one in scored or one in unscored))

    def begin_checkpoint(self, *, is_last: bool = False) -> tuple[WeightsId, ...]:
        """Return the weights that a checkpoint is written for. The last one cannot wait for any further merge."""
        near = [one for one in self.wanted if self._is_waiting(one) and one.step <= self._step + self._reach_steps]
        unscored = [one for one in near if one.fragment_steps and one in self._waiting and one not in self.due]
        last = tuple(one for one in near if one not in unscored[MAX_CANDIDATES:])
        self._writing_for = last if is_last else self.due
        self._is_writing = True
        self._settle()
        return self._writing_for

    def end_checkpoint(self, stored: Iterable[StoredWeights], *, is_written: bool = False) -> None:
        """Take the checkpoints that are on disk after a write has succeeded or failed."""
        self.stored = self._reliable = [one for one in stored if not self._is_undone(one)]
        if is_written:  # What this write could not rebuild, no later one can.
            rebuildable = [one for one in self._writing_for if one.fragment_steps]
            self._missed |= {one for one in rebuildable if checkpoint_of(one, self.stored) is None}
        self._is_writing = False
        self._settle()

    def postpone(self) -> None:
        """Give up the weights that the run passes while no checkpoint is possible, as without a syncer shard."""
        self._missed |= {one for one in self._reached if one.digest and one.step < self._step}
        self._reached.clear()
        self._settle()

    def close(self) -> None:
        """Record that no checkpoint will follow."""
        self._is_closed, self._step = True, math.inf
        self.postpone()

    def _settle(self) -> None:
        """Apply the rules to the current state."""
        entries: list[ScriptScore] = []
        for entry in self.scores.entries:
            entries.append(self._with_stand_in(entry, entries))
        self.offers, self.lost, contenders = [], [], []
        for contest in dict.fromkeys(entry.contest for entry in reversed(entries)):
            ranking = sorted((entry for entry in entries if entry.contest == contest), key=lambda entry: entry.cost)
            contenders += self._decide(ranking)
        needed = [*contenders, *(offer.saved for offer in self.offers)]
        self.scores = replace(self.scores, entries=tuple(entry for entry in entries if entry in needed))
        usable = [entry for entry in contenders if self._checkpoint(entry) or not self._candidate(entry)]
        wanted = [*(entry.stand_in or entry.weights for entry in usable), *self._evaluating.values()]
        self.wanted = tuple(dict.fromkeys(filter(None, wanted)))
        self._missed.intersection_update(self.wanted)
        found = {one: checkpoint_of(one, self._reliable) for one in self.wanted}
        if self._is_writing:  # The writer may delete the others at any moment.
            self._reliable = [one for one in self._reliable if one in found.values()]
        self._waiting = {one for one in self.wanted if found[one] is None and self._is_waiting(one)}
        self._reached = {one for one in self._waiting if one.step <= self._step}
        # Weights that will not be rebuilt need no earlier checkpoint.
        self.wanted = tuple(one for one in self.wanted if not one.fragment_steps or found[one] or one in self._waiting)

    def _decide(self, ranking: list[ScriptScore]) -> list[ScriptScore]:
        """Add the offer and the lost score of a contest, and return the entries whose weights are wanted."""
        kept = [entry for entry in ranking if self._checkpoint(entry)][:1]
        better = [entry for entry in ranking if not kept or entry.cost < kept[0].cost]
        waiting = [entry for entry in better if self._is_waiting(entry.weights) and not self._candidate(entry)]
        saved = [entry for entry in ranking if entry.checkpoint]
        passed = [entry for entry in better if entry not in waiting]
        uploadable = [entry for entry in passed if entry in saved and entry.loads_best]
        lost = list(dict.fromkeys(passed[:1] + uploadable[:1]))
        # Only its script can have a model whose weights are unknown, such as one from before the run.
        foreign = [entry for entry in lost if entry in saved and entry.weights is None]
        uploaded = [entry for entry in ranking if self._uploaded and entry.is_of(self._uploaded)]
        uploaded = [entry for entry in uploaded if not kept or entry.cost <= kept[0].cost][:1]
        best = next(iter([*foreign, *uploaded, *kept, *saved]), None)
        if best is not None:
            best_saved = next((entry for entry in saved if entry.cost >= best.cost), None)
            self.offers.append(Offer(best, self._checkpoint(best), best_saved, best in uploaded))
        self.lost += [entry for entry in lost if best is None or entry.cost < best.cost]
        # While scores keep improving, the run has not reached the best one yet. The oldest is stored meanwhile.
        return [*kept, *uploaded, *waiting[:1], *waiting[-1:], *lost]

    def _checkpoint(self, entry: ScriptScore) -> StoredWeights | None:
        """Return the checkpoint that has an entry's weights, or that was accepted as their stand-in."""
        found = self._candidate(entry)
        if _needs_exact_copy(entry):
            return found if is_exact_copy(found, entry) else None
        is_exact = found and entry.weights and found.weights.digest == entry.weights.digest
        return found if is_exact or entry.stand_in else None

    def _candidate(self, entry: ScriptScore) -> StoredWeights | None:
        found = checkpoint_of(entry.stand_in or entry.weights, self._reliable)
        if found is None and entry.weights and entry.model == "final":  # A callback has edited that model.
            finals = (one for one in self._reliable if one.is_final and one.weights.step == entry.weights.step)
            return next(finals, None)
        return found

    def _with_stand_in(self, entry: ScriptScore, earlier: Sequence[ScriptScore]) -> ScriptScore:
        """Accept a stand-in, and remember it by its weights, because a later checkpoint of its step may replace it."""
        found, weights = self._candidate(entry), entry.weights
        if found is None or weights is None or found.weights.digest == weights.digest or _needs_exact_copy(entry):
            return entry
        rivals = [one for one in earlier if one.contest == entry.contest and self._checkpoint(one)]
        best = min(rivals, key=lambda one: one.cost, default=None)
        if best and best.weights and not best.stand_in and weights.digest and not entry.stand_in:
            is_nearer = abs(best.weights.step - weights.step) < abs(found.weights.step - weights.step)
            if is_nearer and entry.model != "final":
                return entry
        return replace(entry, stand_in=found.weights)

    def _is_waiting(self, weights: WeightsId | None) -> bool:
        """Return whether weights can still get a checkpoint. Those from before a rollback or a restore cannot."""
        if weights is None or self._is_closed or weights.incarnation < self._ancestry.first_incarnation:
            return False
        if weights in self._missed:
            return False
        if weights.fragment_steps:
            return math.isfinite(self._step)
        # If the run has passed global weights that nobody was known to evaluate, any later checkpoint is unrelated.
        is_unexpected = weights.digest and weights not in (*self._waiting, *self._evaluating.values())
        return weights in self._reached or self._step <= weights.step + (0 if is_unexpected else self._reach_steps)

    def _is_undone(self, checkpoint: StoredWeights) -> bool:
        """Return whether a rollback is about to archive a checkpoint."""
        fork = self._ancestry.last("rollback")
        if fork is None:
            return False
        return checkpoint.weights.incarnation < fork.incarnation and checkpoint.outer_step > fork.outer_step
