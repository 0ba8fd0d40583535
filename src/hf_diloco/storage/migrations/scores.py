"""Converts the scores that releases before 0.14.0 stored.

Those kept the checkpoint that was nearest to a best model, without recording whether it was written for it.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.messages import WeightsId
from hf_diloco.storage.catalog.catalog import REACH_INTERVALS, StoredWeights, checkpoint_of
from hf_diloco.storage.catalog.scores import Scores, ScriptScore, periodic_score


class Evaluation(NamedTuple):
    """The former record of an evaluation for ``--eval-every``."""

    outer_step: int
    loss: float
    score: float
    digests: tuple[str, ...] = ()
    stage: str = ""
    weights: WeightsId | None = None


def scores_in(facts: Mapping[str, Any]) -> Scores:
    """Read the separate records of ``--eval-every`` and of the scripts from a checkpoint's metadata."""
    results = facts.get("script_results", {})
    scores = msgspec.convert({**results, "is_migrating": True}, Scores)
    for evaluation in msgspec.convert(facts.get("evaluations", ()), list[Evaluation]):
        scores = scores.with_evaluation(periodic_score(*evaluation))
        scores = replace(scores, entries=_best_of(scores))
    best = [*results.get("best_unsaved", ()), *results.get("best", ())]
    for score in reversed(msgspec.convert(best, list[ScriptScore])):
        scores = scores.with_entry(score)
    return scores


def with_stand_ins(scores: Scores, ancestry: Ancestry, stored: Sequence[StoredWeights], sync_every: int) -> Scores:
    """Give the best score of each contest its nearest checkpoint, unless that cannot have been written for it."""
    if not scores.is_migrating:
        return scores
    best, entries = _best_of(scores), []
    for entry in scores.entries:
        if entry in best and entry.weights and not checkpoint_of(entry.weights, stored):
            entry = replace(entry, stand_in=_nearest(entry.weights, ancestry, stored, REACH_INTERVALS * sync_every))
        entries.append(entry)
    return replace(scores, entries=tuple(entries), is_migrating=False)


def _best_of(scores: Scores) -> tuple[ScriptScore, ...]:
    worst_first = sorted(scores.entries, key=lambda entry: entry.cost)[::-1]
    return tuple({entry.contest: entry for entry in worst_first}.values())


def _nearest(
    weights: WeightsId, ancestry: Ancestry, stored: Sequence[StoredWeights], max_steps_behind: int
) -> WeightsId | None:
    related = [one for one in stored if one.weights.step >= weights.step - max_steps_behind]
    for fork in ancestry.forks:
        if 0 < weights.incarnation < fork.incarnation:
            related = [one for one in related if fork.kind != "branch" and one.outer_step <= fork.outer_step]
    found = min(related, key=lambda one: (abs(one.weights.step - weights.step), -one.outer_step), default=None)
    return found.weights if found else None
