"""Track merge rounds in progress, from requesting updates to closing the round."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from hf_diloco._deprecated import renamed
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Ask, RoundClosed, RoundId, Send, Shares, Update, Version
from hf_diloco.protocol.pace import Pace
from hf_diloco.protocol.syncer.flow import Flow
from hf_diloco.protocol.syncer.members import Member, Members
from hf_diloco.protocol.syncer.shares import WorkShares

_RAMP_DIVISOR = 16  # early in a run, the merge interval is the step count divided by this
_TOLERATED_SLOWDOWN = 3.0  # even the earliest merges wait for a learner whose steps take this many times as long


@dataclass(frozen=True)
class AcceptUpdate:
    """An action that tells the syncer to add the received update to the sum of its round."""

    stale_anchor: bool  # its anchor is an earlier published version


@dataclass(frozen=True)
class RejectUpdate:
    """An action that tells the syncer to drop the received update. The learner is notified separately."""

    learner_id: int
    reason: str


@dataclass(frozen=True, kw_only=True)
class MergeRound:
    """An action that tells the syncer to take the outer step for a round and then call :meth:`Rounds.merged`."""

    round: RoundId
    fragment_index: int
    version: Version
    participants: tuple[tuple[int, str], ...]  # learner_id and update_id
    num_asked: int
    quorum_seconds: float  # from opening to quorum
    grace_seconds: float  # from quorum to closing
    shares: Shares | None = None


@dataclass(frozen=True)
class DiscardRound:
    """An action that tells the syncer to discard a round that closed without a quorum."""

    round: RoundId


@dataclass
class OpenRound:
    """The state of a round that is collecting updates or being merged."""

    id: RoundId
    fragment_index: int
    outer_step: int  # of the version that it will produce
    opened_at: float
    final: bool  # the fragment's last round, which waits for all present learners
    asked_at: dict[int, float] = field(default_factory=dict)
    answered: set[int] = field(default_factory=set)
    updates: dict[int, Update] = field(default_factory=dict)  # the accepted ones, by learner
    quorum_at: float | None = None
    grace_seconds: float = 0.0
    closed_at: float | None = None
    stragglers: set[int] = field(default_factory=set)  # they are asked, but a quorum does not wait for them

    @property
    def participants(self) -> list[tuple[int, str]]:
        return [(learner_id, update.update_id) for learner_id, update in self.updates.items()]

    @property
    def collecting(self) -> bool:
        return self.closed_at is None


class OpenRounds(dict[int, OpenRound]):
    """Maps fragment indices to open rounds. ``last_closed`` stores the last closed round of each fragment."""

    def __init__(
        self,
        config: SyncerConfig,
        incarnation: int,
        members: Members,
        pace: Pace,
        flow: Flow,
        last_closed: Sequence[RoundId | None],
        shares: WorkShares,
    ) -> None:
        super().__init__()
        self.last_closed = list(last_closed)
        self._config = config
        self._incarnation = incarnation
        self._members = members
        self._pace = pace
        self._flow = flow
        self._shares = shares
        self._num_rounds = 0

    def open_due(self, due: DueFragments, current: Sequence[Version], now: float, *, final: bool) -> None:
        """Open a round for each fragment in ``due`` that can reach a quorum, up to the limit on concurrent rounds."""
        if not due:
            return
        present = self._members.present
        limit = self._flow.max_open_rounds()
        if not any(member.is_leaving for member in present):
            limit = self._pace.most_open_rounds(self._members.pace_seconds, due.interval, limit)
        quorum = self._members.quorum()
        for fragment_index, outer_step in list(due.items()):
            if len(self) >= limit:
                return
            if fragment_index in self:
                continue
            is_early = not final and due.is_extra(current[fragment_index].outer_step, outer_step)
            stragglers = self._stragglers(fragment_index, outer_step, due.interval) if is_early else set()
            if is_early and _excludes_a_learner(present, stragglers, fragment_index):
                continue
            if final and not present and not self._members.may_return(now):
                del due[fragment_index]  # no remaining learner can have anything to merge
            elif final or sum(member.may_be_asked(fragment_index) for member in present) >= quorum:
                del due[fragment_index]
                self._num_rounds += 1
                round_id = RoundId(self._incarnation, self._num_rounds)
                outer_step = max(outer_step, current[fragment_index].outer_step + 1)
                self[fragment_index] = OpenRound(
                    round_id, fragment_index, outer_step, now, final, stragglers=stragglers
                )

    def _stragglers(self, fragment_index: int, outer_step: int, interval: float) -> set[int]:
        """Return the learners whose steps are too long for the frequent early merges, unless their turn has come."""
        # A learner needs one step to answer a request, and another to apply the merge.
        longest_seconds = max(interval / 2, _TOLERATED_SLOWDOWN) * self._members.pace_seconds
        stragglers = set()
        for member in self._members.present:
            merged = member.fragments[fragment_index].merged_version
            num_unmerged_steps = outer_step - (merged.outer_step if merged else 0)
            if member.step_seconds > longest_seconds and num_unmerged_steps < self._config.sync_every:
                stragglers.add(member.learner_id)
        return stragglers

    def ask(self, current: Sequence[Version], now: float) -> list[Send]:
        actions: list[Send] = []
        present = self._members.present
        for num_older_rounds, round in enumerate(self.values()):
            if not round.collecting:
                continue
            learner_ids = tuple(
                member.learner_id
                for member in present
                if member.learner_id not in round.asked_at
                and member.learner_id not in round.answered
                and member.may_be_asked(round.fragment_index)
                and self._flow.may_ask(member, num_older_rounds)
            )
            if learner_ids:
                round.asked_at.update(dict.fromkeys(learner_ids, now))
                for learner_id in learner_ids:
                    self._members[learner_id].fragments[round.fragment_index].record_ask(round.id, now)
                ask = Ask(round=round.id, fragment_index=round.fragment_index, version=current[round.fragment_index])
                actions.append(Send(learner_ids, ask))
        return actions

    def forget_asks(self, learner_id: int, fragment_indices: Sequence[int] | None = None) -> None:
        """Clear a disconnected learner's unanswered requests, so that they are sent again when it reconnects."""
        for round in self.values():
            is_affected = fragment_indices is None or round.fragment_index in fragment_indices
            if is_affected and learner_id not in round.answered:
                round.asked_at.pop(learner_id, None)

    def cancel(self, fragment_index: int, due: DueFragments) -> list[Send | DiscardRound]:
        """Cancel a fragment's round, even if it is already being merged, and schedule the fragment again."""
        if (round := self.pop(fragment_index, None)) is None:
            return []
        self.last_closed[fragment_index] = round.id
        due.setdefault(fragment_index, round.outer_step)
        recipients = tuple(sorted(self._members.linked(set(round.asked_at))))
        return [Send(recipients, RoundClosed(round=round.id, fragment_index=fragment_index)), DiscardRound(round.id)]

    def close(self, now: float) -> list[Send | MergeRound | DiscardRound]:
        """Close the rounds in which all learners have answered or the grace window has expired."""
        actions: list[Send | MergeRound | DiscardRound] = []
        quorum = self._members.quorum()
        for round in list(self.values()):
            if not round.collecting:
                continue
            waiting = self._expected(round, quorum, now) - round.answered
            if waiting and not round.final:
                if round.quorum_at is None and len(round.updates) >= quorum:
                    round.quorum_at = now
                    round.grace_seconds = self._grace(waiting, now)
                    self._pace.quorum_seconds.add(now - round.opened_at)
                if round.quorum_at is None:
                    continue
                if now >= round.quorum_at + round.grace_seconds:
                    round.grace_seconds = max(round.grace_seconds, self._grace_for_queues(waiting, round.quorum_at))
                if now < round.quorum_at + round.grace_seconds:
                    continue
            elif waiting:
                continue
            actions += self._close(round, quorum, now)
        return actions

    def _expected(self, round: OpenRound, quorum: int, now: float) -> set[int]:
        """Return the learners that this round waits for."""
        present = self._members.present
        if round.final:
            return {member.learner_id for member in present} | self._members.may_return(now)
        if not 0 < len(round.updates) < quorum:
            asked = [member for member in present if member.learner_id in round.asked_at]
            # A learner that is being shut down may have less time left than the others need for one step.
            leaving = [one for one in asked if one.is_leaving and (one.to_merge or one.learner_id in round.updates)]
            if leaving:
                return {member.learner_id for member in leaving}
            return {member.learner_id for member in asked}.difference(round.stragglers if round.updates else ())
        # The quorum is incomplete, so include learners that have just reconnected or may soon.
        askable = {member.learner_id for member in present if member.may_be_asked(round.fragment_index)}
        return askable | self._members.may_return(now)

    def _grace(self, waiting: set[int], now: float) -> float:
        members = [self._members[learner_id] for learner_id in waiting]
        slowest = max(member.answer_seconds for member in members)
        return self._pace.grace_seconds(step_seconds=self._members.pace_seconds, slowest_seconds=slowest)

    def _grace_for_queues(self, waiting: set[int], quorum_at: float) -> float:
        """Return a grace window that lasts while a learner's updates for other rounds keep arriving.

        On a slow link, the updates of one step queue up. One that arrives late has used the link in vain.
        """
        members = [self._members[learner_id] for learner_id in waiting]
        next_update_at = max(member.answered_at + member.answer_seconds for member in members)
        return min(next_update_at - quorum_at, self._pace.max_grace_seconds(self._members.pace_seconds))

    def _close(self, round: OpenRound, quorum: int, now: float) -> list[Send | MergeRound | DiscardRound]:
        actions: list[Send | MergeRound | DiscardRound] = []
        fragment_index = round.fragment_index
        round.closed_at = now
        merges = len(round.updates) >= (1 if round.final else quorum)
        missed = round.asked_at.keys() - round.answered
        discarded = set() if merges else round.asked_at.keys() & round.answered
        for learner_ids, is_missed in ((missed, True), (discarded, False)):
            if recipients := tuple(sorted(self._members.linked(learner_ids))):
                closed = RoundClosed(round=round.id, fragment_index=fragment_index, is_missed=is_missed)
                actions.append(Send(recipients, closed))
        if not merges:
            self.last_closed[fragment_index] = round.id
            del self[fragment_index]
            return [*actions, DiscardRound(round.id)]
        quorum_at = round.quorum_at if round.quorum_at is not None else now
        if round.quorum_at is None:
            self._pace.quorum_seconds.add(now - round.opened_at)
        merge = MergeRound(
            round=round.id,
            fragment_index=fragment_index,
            version=Version(self._incarnation, round.outer_step),
            participants=tuple(round.participants),
            num_asked=len(round.asked_at),
            quorum_seconds=quorum_at - round.opened_at,
            grace_seconds=now - quorum_at,
            shares=self._shares.of_merge(round.updates, now),
        )
        return [*actions, merge]

    def take_merged(self, round_id: RoundId) -> OpenRound | None:
        """Remove and return the round with this id, or return ``None`` if it is not being merged."""
        for fragment_index, round in self.items():
            if round.id == round_id and not round.collecting:
                self.last_closed[fragment_index] = round.id
                return self.pop(fragment_index)
        return None

    def involve(self, learner_id: int) -> bool:
        """Return whether a learner has answered in an open round, or is expected to."""
        return any(learner_id in round.answered or learner_id in round.asked_at for round in self.values())

    def merging(self) -> set[int]:
        return {fragment_index for fragment_index, round in self.items() if not round.collecting}

    def deadlines(self) -> list[float]:
        """Return the times at which grace windows expire."""
        return [
            round.quorum_at + round.grace_seconds
            for round in self.values()
            if round.collecting and round.quorum_at is not None
        ]


def _excludes_a_learner(present: Sequence[Member], stragglers: set[int], fragment_index: int) -> bool:
    """Return whether a round would open while a learner still waits for the previous merge, and none is leaving.

    A learner near the syncer would otherwise merge alone in between, which is noisier than a joint merge.
    """
    is_urgent = any(member.to_merge for member in present)
    return not is_urgent and any(
        member.fragments[fragment_index].awaits_merge for member in present if member.learner_id not in stragglers
    )


@renamed(hasten="expedite")
class DueFragments(dict[int, int]):
    """A queue of the fragments that are due to be merged, mapped to the outer step of their next version.

    Fragment p is due at each step s with s mod H = floor(p * H / P). If a queued fragment becomes due again, its step
    is updated but its position is not. With the default H, merges are more frequent early in the run, when the interval
    is 1/16 of the current step.
    """

    def __init__(self, config: SyncerConfig) -> None:
        super().__init__()
        self._sync_every = config.sync_every
        self._num_fragments = config.num_fragments
        self._has_ramp = config.merges_early
        self.interval = float(self._sync_every)  # the current number of steps between merges of a fragment

    def advance(self, old: int, new: int) -> None:
        """Schedule the fragments that become due between the outer steps ``old`` and ``new``, each at most once."""
        if self._has_ramp:
            self.interval = min(max(new / _RAMP_DIVISOR, 1.0), float(self._sync_every))
        for step in range(max(old + 1, new - self._sync_every + 1), new + 1):
            for turn in range(self._equivalent_step(step - 1) + 1, self._equivalent_step(step) + 1):
                for fragment_index in range(self._num_fragments):
                    if turn % self._sync_every == fragment_index * self._sync_every // self._num_fragments:
                        self[fragment_index] = step

    def is_extra(self, last_step: int, step: int) -> bool:
        """Return whether a merge at ``step`` is one of the additional early ones, given the fragment's last merge."""
        return self.interval < self._sync_every and step - last_step < self._sync_every

    def _equivalent_step(self, step: int) -> int:
        """Convert ``step`` to the step at which a constant merge interval H gives the same number of merges."""
        # This is H ∫ ds / interval(s).
        if not self._has_ramp:
            return step
        if step < _RAMP_DIVISOR:
            return self._sync_every * step
        ramp_steps = self._sync_every * _RAMP_DIVISOR
        if step < ramp_steps:
            return round(ramp_steps * (1 + math.log(step / _RAMP_DIVISOR)))
        return round(step + ramp_steps * math.log(self._sync_every))

    def expedite(self, present: Iterable[Member], open_fragments: Iterable[int], outer_step: int) -> None:
        """Schedule immediate rounds so that the remaining steps of departing learners are merged before they exit."""
        for member in present:
            if not member.to_merge:
                continue
            for fragment_index in member.to_merge.difference(self, open_fragments):
                if member.may_be_asked(fragment_index):
                    self[fragment_index] = outer_step

    def all_at(self, outer_step: int) -> None:
        """Schedule the final round of every fragment."""
        self.clear()
        self.update(dict.fromkeys(range(self._num_fragments), outer_step))
