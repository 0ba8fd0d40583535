"""Keeps one of two models that were too far apart to be averaged. See :mod:`hf_diloco.algorithm.divergence`.

The run keeps the model that reached the syncer first, and resets the other learner, whose steps then count as lost. A
model with several times the tokens replaces the global one instead. All fragments of a model share one decision.

A stop cannot be foreseen. If it comes before training has repaired an earlier average, the user is warned, and told
how to export a checkpoint from before it.
"""

from __future__ import annotations

import shlex
from dataclasses import replace
from typing import Literal, NamedTuple

from hf_diloco.algorithm.divergence import is_too_far_apart, num_repair_steps, weight_if_behind
from hf_diloco.protocol.messages import Shares, Update
from hf_diloco.protocol.syncer.ending import RunPhase
from hf_diloco.protocol.syncer.fault_detection import Verdict
from hf_diloco.protocol.syncer.member_states import Connection
from hf_diloco.protocol.syncer.open_rounds import MergeRound
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.storage.rollback import fallback_step
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.tape import Tape

_REPLACING_RATIO = 2  # of the tokens


class _Return(NamedTuple):
    """The return of a diverged learner."""

    first: Update
    outer_step: int  # of the newest merge at that time
    fate: Literal["averaged", "dropped", "replaces"]

    def includes(self, update: Update) -> bool:
        is_same_process = update.update_id.partition("/")[0] == self.first.update_id.partition("/")[0]
        return is_same_process and update.at_step - update.steps < self.first.at_step


class Rivals:
    """Decides on the updates of diverged learners."""

    def __init__(self, run_spec: RunSpec, rounds: Rounds, tape: Tape) -> None:
        self._run_spec = run_spec
        self._rounds = rounds
        self._tape = tape
        self._returns: dict[int, _Return] = {}  # the latest of each learner
        self._replacing: set[str] = set()  # ids of updates
        self._repaired_at = 0  # the outer step from which all averages so far are as good as one model
        self._sound_step = 0  # no checkpoint up to this step holds an average that is not repaired

    def verdict(self, learner_id: int, update: Update) -> Verdict | None:
        """Return why a valid update must not be merged, if there is a reason."""
        if update.diverged_at is None:
            return None
        known = self._returns.get(learner_id)
        if known is None or not known.includes(update):
            known = self._returns[learner_id] = self._decide(learner_id, update, update.diverged_at)
        if known.fate == "replaces":
            self._replacing.add(update.update_id)
        if known.fate != "dropped":
            return None
        reason = f"it trained {known.first.steps:,} steps apart from the others, too many to average so near the end"
        return Verdict("reset", reason)

    def _decide(self, learner_id: int, update: Update, diverged_at: int) -> _Return:
        rounds = self._rounds
        newest_step = max(version.outer_step for version in rounds.current)
        # These have returned since this learner diverged, and may not have reached all fragments yet.
        others = [
            other.first
            for who, other in self._returns.items()
            if who != learner_id and other.fate != "dropped" and other.outer_step >= diverged_at
        ]
        num_merged_steps = rounds.current[update.fragment_index].outer_step - diverged_at
        num_steps_apart = min(update.steps, max([num_merged_steps, *(other.steps for other in others)]))
        if not is_too_far_apart(diverged_at, num_steps_apart, self._num_steps_left):
            if rounds.outer_step >= self._repaired_at:
                self._sound_step = min(version.outer_step for version in rounds.current)
            repaired_at = rounds.outer_step + num_repair_steps(diverged_at, num_steps_apart)
            self._repaired_at = max(self._repaired_at, repaired_at)
            return _Return(update, newest_step, "averaged")
        num_merged_tokens = rounds.shares.tokens_missed(rounds.members[learner_id], update)
        num_other_tokens = max(num_merged_tokens, sum(other.tokens for other in others))
        if update.tokens < _REPLACING_RATIO * num_other_tokens:
            return _Return(update, newest_step, "dropped")
        self._tape.warn(
            f"The model of learner {learner_id} replaces the global one, because the two were {num_steps_apart:,} "
            f"steps apart, too many to average so near the end. It lacks about {num_other_tokens:,.0f} merged tokens.",
            [learner_id],
        )
        return _Return(update, newest_step, "replaces")

    @property
    def _num_steps_left(self) -> int:
        """The steps until the model is saved. There are none if the run is stopped, or all learners are leaving."""
        rounds, members = self._rounds, self._rounds.members
        are_leaving = all(member.connection is Connection.LEAVING for member in members.connected())
        if rounds.phase is not RunPhase.TRAINING or members.suspended_until is not None or are_leaving:
            return 0
        return self._run_spec.last_step - rounds.outer_step

    def warn_if_unrepaired(self, directory: RunDirectory) -> None:
        """Warn if the model that was just saved is a recent average of models that were long apart."""
        num_steps = self._repaired_at - self._rounds.outer_step
        if num_steps <= 0:
            return
        text = (
            "The saved model is a recent average of models that trained apart for long, and may be worse than "
            f"each of them. Evaluate it before you use it, or continue the run for about {num_steps:,} steps."
        )
        if step := fallback_step(directory, self._sound_step):
            path = directory.path.resolve()
            command = shlex.join(["hf-diloco", "export", str(path), f"{path}-step-{step}", "--checkpoint", str(step)])
            text += f" To export the newest checkpoint from before the average: {command}"
        self._tape.warn(text)

    def adjusted(self, merge: MergeRound) -> MergeRound:
        """Return a merge with other shares if it is to replace the global parameters, or would set them back."""
        if not self._replacing.isdisjoint(update_id for _, update_id in merge.participants):
            return replace(merge, shares=Shares(len(merge.participants), step_scale=0.0, diverged_share=1.0))
        if merge.shares is None or not merge.shares.diverged_share or (weight := self._weight_of_diverged(merge)) == 1:
            return merge
        num_learners, step_scale, share = merge.shares
        total = weight * share + 1 - share
        return replace(merge, shares=Shares(num_learners, step_scale / total, weight * share / total))

    def _weight_of_diverged(self, merge: MergeRound) -> float:
        index = merge.fragment_index
        merged_at = self._rounds.current[index].outer_step
        weights = []
        for learner_id, _ in merge.participants:
            update = self._rounds.open_rounds.update_of(learner_id, index)
            if update is not None and update.diverged_at is not None:
                weights.append(weight_if_behind(update.steps, merged_at - update.diverged_at, self._num_steps_left))
        return max(weights, default=1.0)
