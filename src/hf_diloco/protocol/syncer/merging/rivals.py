"""Keeps one of two models that were too far apart to be averaged. See :mod:`hf_diloco.algorithm.divergence`.

The run keeps the model that reached the syncer first, and resets the other learner, whose steps then count as lost. The
first gives way if a connected learner is about to bring a model with several times the tokens. A model that is merged
is never given up, because its work already counts as trained. All fragments of a model share one decision.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from hf_diloco.algorithm.divergence import is_too_far_apart, num_repair_steps, weight_if_behind
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.messages import Shares, Update, Version
from hf_diloco.protocol.syncer.faults.detection import Verdict
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.merging.open_rounds import MergeRound
from hf_diloco.protocol.syncer.merging.shares import WorkShares
from hf_diloco.protocol.syncer.progress.workload import Workload

_PREVAILING_RATIO = 2  # of the tokens


class _Return(NamedTuple):
    """The return of a diverged learner."""

    first: Update
    outer_step: int  # of the newest merge at that time
    is_dropped: bool
    prevails: bool  # the global model consists mostly of this one afterwards

    def includes(self, update: Update) -> bool:
        is_same_process = update.update_id.partition("/")[0] == self.first.update_id.partition("/")[0]
        return is_same_process and update.at_step - update.steps < self.first.at_step


class Rivals:
    """Decides on the updates of diverged learners."""

    def __init__(
        self, current: Sequence[Version], shares: WorkShares, members: Members, workload: Workload, repaired_at: int
    ) -> None:
        self._current = current
        self._shares = shares
        self._members = members
        self._workload = workload
        self._returns: dict[int, _Return] = {}  # the latest of each learner
        self.repaired_at = repaired_at  # the outer step from which all averages so far are as good as one model
        self.sound_step = 0  # no checkpoint up to this step holds an average that is not repaired

    def verdict(self, member: Member, update: Update, outer_step: int, num_steps_left: int) -> Verdict | None:
        """Return why a valid update must not be merged, if there is a reason."""
        if update.diverged_at is None:
            return None
        known = self._returns.get(member.learner_id)
        if known is None or not known.includes(update):
            known = self._returns[member.learner_id] = self._decide(member, update, outer_step, num_steps_left)
        if not known.is_dropped:
            return None
        reason = f"it trained {known.first.steps:,} steps apart from the others, too many to average so near the end"
        return Verdict("reset", reason, DiscardReason.APART)

    def _decide(self, member: Member, update: Update, outer_step: int, num_steps_left: int) -> _Return:
        learner_id, diverged_at = member.learner_id, self._parted_at(member, update)
        newest_step = max(version.outer_step for version in self._current)
        # These have returned since this learner diverged, and may not have reached all fragments yet.
        others = [
            other.first
            for who, other in self._returns.items()
            if who != learner_id and not other.is_dropped and other.outer_step >= diverged_at
        ]
        num_merged_steps = self._current[update.fragment_index].outer_step - diverged_at
        num_other_steps = max([num_merged_steps, *(other.steps for other in others)])
        num_steps_apart = min(update.steps, max(num_other_steps, self._steps_of_larger_model(member, update)))
        num_merged_tokens = self._shares.tokens_missed(member, update)
        num_other_tokens = max(num_merged_tokens, sum(other.tokens for other in others))
        prevails = update.tokens >= _PREVAILING_RATIO * num_other_tokens
        is_dropped = is_too_far_apart(diverged_at, num_steps_apart, num_steps_left)
        num_needed_steps = num_repair_steps(diverged_at, num_steps_apart)
        if num_needed_steps and not is_dropped:
            if outer_step >= self.repaired_at:
                self.sound_step = min(version.outer_step for version in self._current)
            self.repaired_at = max(self.repaired_at, outer_step + num_needed_steps)
        return _Return(update, newest_step, is_dropped, prevails and not is_dropped)

    def _steps_of_larger_model(self, member: Member, update: Update) -> int:
        """Return the unmerged steps of a connected learner that holds several times the tokens of an update, or 0."""
        num_steps = 0
        for other in self._members.present:
            num_tokens = self._workload.recorded.tokens.pending.get(other.learner_id, 0)
            is_larger = other.tokens > 0 and num_tokens >= _PREVAILING_RATIO * update.tokens
            if is_larger and other is not member and other.can_help:
                num_steps = max(num_steps, round(other.steps * num_tokens / other.tokens))
        return num_steps

    def _parted_at(self, member: Member, update: Update) -> int:
        """Return the outer step since which a model differs from the global one, which may be its own earlier state."""
        assert update.diverged_at is not None
        earlier = self._returns.get(member.learner_id)
        merged_version = member.fragments[update.fragment_index].merged_version
        if earlier is None or merged_version is None or not earlier.prevails:
            return update.diverged_at
        is_still_apart = earlier.first.diverged_at == update.diverged_at
        return max(update.diverged_at, merged_version.outer_step) if is_still_apart else update.diverged_at

    def adjusted(self, merge: MergeRound, updates: Collection[Update], num_steps_left: int) -> MergeRound:
        """Return a merge with other shares if it would set the global parameters back."""
        if merge.shares is None or not merge.shares.diverged_share:
            return merge
        weight = self._weight_of_diverged(merge.fragment_index, updates, num_steps_left)
        if weight == 1:
            return merge
        num_learners, step_scale, share = merge.shares
        total = weight * share + 1 - share
        return replace(merge, shares=Shares(num_learners, step_scale / total, weight * share / total))

    def _weight_of_diverged(self, index: int, updates: Collection[Update], num_steps_left: int) -> float:
        merged_at = self._current[index].outer_step
        weights = []
        for update in updates:
            if update.diverged_at is not None:
                weights.append(weight_if_behind(update.steps, merged_at - update.diverged_at, num_steps_left))
        return max(weights, default=1.0)
