"""Rounds from their opening to the end of their merge: whom they ask, when they close, who was in them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from hf_diloco.core.flow import Flow
from hf_diloco.core.members import Member, Members
from hf_diloco.core.messages import Ask, RoundClosed, RoundId, Send, Version
from hf_diloco.core.pace import Pace
from hf_diloco.core.settings import DefaultNumber, SyncerConfig

_SOONER = 16  # steps; the longer, the more merges a run begins with


@dataclass(frozen=True)
class AcceptUpdate:
    """Add the update that is being handled to its round's sum."""

    stale_anchor: bool  # its anchor is the published value before the current one


@dataclass(frozen=True)
class RejectUpdate:
    """The update that is being handled enters no round; its sender is told by a message."""

    learner_id: int
    reason: str


@dataclass(frozen=True, kw_only=True)
class MergeRound:
    """Take the outer step with the round's sum; then call :meth:`Rounds.merged`."""

    round: RoundId
    fragment_index: int
    version: Version
    participants: tuple[tuple[int, str], ...]  # learner_id and update_id
    num_asked: int
    quorum_seconds: float  # from opening to quorum
    grace_seconds: float  # from quorum to closing


@dataclass(frozen=True)
class DiscardRound:
    """The round closed without a quorum of updates: no outer step, no new version."""

    round: RoundId


@dataclass
class OpenRound:
    """One round, from its opening to the end of its merge."""

    id: RoundId
    fragment_index: int
    outer_step: int  # of the version that it will make
    opened_at: float
    final: bool  # the last one of its fragment: waits for everybody who is present
    asked_at: dict[int, float] = field(default_factory=dict)
    answered: set[int] = field(default_factory=set)
    participants: list[tuple[int, str]] = field(default_factory=list)
    quorum_at: float | None = None
    grace_seconds: float = 0.0
    closed_at: float | None = None

    @property
    def collecting(self) -> bool:
        return self.closed_at is None


class OpenRounds(dict[int, OpenRound]):
    """The open rounds by fragment, and of each fragment the round that closed last (None: none has)."""

    def __init__(
        self,
        config: SyncerConfig,
        incarnation: int,
        members: Members,
        pace: Pace,
        flow: Flow,
        last_closed: Sequence[RoundId | None],
    ) -> None:
        super().__init__()
        self.last_closed = list(last_closed)
        self._config = config
        self._incarnation = incarnation
        self._members = members
        self._pace = pace
        self._flow = flow
        self._num_rounds = 0

    def open_due(self, due: DueFragments, current: Sequence[Version], now: float, *, final: bool) -> None:
        """Open a round of each fragment that is due, as long as more may be open and a quorum can be asked.

        ``due`` loses those whose rounds are opened. ``final`` ones are the last: they wait for everybody.
        """
        if not due:
            return
        limit = self._pace.most_open_rounds(self._members.pace_seconds, due.interval, self._flow.max_open_rounds())
        present = self._members.present
        quorum = self._members.quorum()
        for fragment_index, outer_step in list(due.items()):
            if len(self) >= limit:
                return
            if fragment_index in self:
                continue
            if final and not present and not self._members.may_return(now):
                del due[fragment_index]  # nobody is left who could have something to merge
            elif final or sum(member.may_be_asked(fragment_index) for member in present) >= quorum:
                del due[fragment_index]
                self._num_rounds += 1
                round_id = RoundId(self._incarnation, self._num_rounds)
                outer_step = max(outer_step, current[fragment_index].outer_step + 1)
                self[fragment_index] = OpenRound(round_id, fragment_index, outer_step, now, final)

    def ask(self, now: float) -> list[Send]:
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
                    held = self._members[learner_id].fragments[round.fragment_index]
                    held.asked_round = round.id
                    held.asked_at = now
                actions.append(Send(learner_ids, Ask(round=round.id, fragment_index=round.fragment_index)))
        return actions

    def forget_asks(self, learner_id: int, fragment_indices: Sequence[int] | None = None) -> None:
        """What was on its way on the old link is lost: ask again on the next one, unless the answer is here."""
        for round in self.values():
            is_affected = fragment_indices is None or round.fragment_index in fragment_indices
            if is_affected and learner_id not in round.answered:
                round.asked_at.pop(learner_id, None)

    def cancel(self, fragment_index: int, due: DueFragments) -> list[Send | DiscardRound]:
        """Void a fragment's round, even during its merge, and make the fragment due again."""
        if (round := self.pop(fragment_index, None)) is None:
            return []
        self.last_closed[fragment_index] = round.id
        due.setdefault(fragment_index, round.outer_step)
        told = tuple(sorted(self._members.linked(set(round.asked_at))))
        return [Send(told, RoundClosed(round=round.id, fragment_index=fragment_index)), DiscardRound(round.id)]

    def close(self, now: float) -> list[Send | MergeRound | DiscardRound]:
        """Close the rounds in which all have answered, or whose grace window is over."""
        actions: list[Send | MergeRound | DiscardRound] = []
        quorum = self._members.quorum()
        for round in list(self.values()):
            if not round.collecting:
                continue
            waiting = self._expected(round, quorum, now) - round.answered
            if waiting and not round.final:
                if round.quorum_at is None and len(round.participants) >= quorum:
                    round.quorum_at = now
                    round.grace_seconds = self._grace(waiting, now)
                    self._pace.quorum_seconds.add(now - round.opened_at)
                if round.quorum_at is None or now < round.quorum_at + round.grace_seconds:
                    continue
            elif waiting:
                continue
            actions += self._close(round, quorum, now)
        return actions

    def _expected(self, round: OpenRound, quorum: int, now: float) -> set[int]:
        """Learners whose answers this round can get."""
        present = self._members.present
        if round.final:
            return {member.learner_id for member in present} | self._members.may_return(now)
        if not 0 < len(round.participants) < quorum:
            return {member.learner_id for member in present if member.learner_id in round.asked_at}
        # One more is needed: also who is back on a new link, and is asked next, or may be back soon.
        askable = {member.learner_id for member in present if member.may_be_asked(round.fragment_index)}
        return askable | self._members.may_return(now)

    def _grace(self, waiting: set[int], now: float) -> float:
        members = [self._members[learner_id] for learner_id in waiting]
        slowest = max(member.step_seconds + member.return_trip_seconds.get(member.step_seconds) for member in members)
        return self._pace.grace_seconds(step_seconds=self._members.pace_seconds, slowest_seconds=slowest)

    def _close(self, round: OpenRound, quorum: int, now: float) -> list[Send | MergeRound | DiscardRound]:
        actions: list[Send | MergeRound | DiscardRound] = []
        fragment_index = round.fragment_index
        round.closed_at = now
        merges = len(round.participants) >= (1 if round.final else quorum)
        not_merged = round.asked_at.keys() - (round.answered if merges else ())
        if told := tuple(sorted(self._members.linked(not_merged))):
            actions.append(Send(told, RoundClosed(round=round.id, fragment_index=fragment_index)))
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
        )
        return [*actions, merge]

    def take_merged(self, round_id: RoundId) -> OpenRound | None:
        """The round of this id whose merge is done, open no more; None: there is none that was being merged."""
        for fragment_index, round in self.items():
            if round.id == round_id and not round.collecting:
                self.last_closed[fragment_index] = round.id
                return self.pop(fragment_index)
        return None

    def merging(self) -> set[int]:
        return {fragment_index for fragment_index, round in self.items() if not round.collecting}

    def deadlines(self) -> list[float]:
        """When grace windows end."""
        return [
            round.quorum_at + round.grace_seconds
            for round in self.values()
            if round.collecting and round.quorum_at is not None
        ]


class DueFragments(dict[int, int]):
    """Fragments that wait for their rounds: outer step of the next version by fragment, the oldest first.

    Fragment p is due at each step s with s mod H = floor(p * H / P). Due again while it waits, it keeps its place and
    takes the newer step. If H is the default, the first turns are closer: a sixteenth of all steps so far lies between.
    """

    def __init__(self, config: SyncerConfig) -> None:
        super().__init__()
        self._every = config.sync_every
        self._num_fragments = config.num_fragments
        self._begins_sooner = isinstance(config.sync_every, DefaultNumber)
        self.interval = float(self._every)  # steps between two turns of one fragment, now

    def advance(self, old: int, new: int) -> None:
        """t has gone on from ``old`` to ``new``; each fragment is due at most once for that."""
        if self._begins_sooner:
            self.interval = min(max(new / _SOONER, 1.0), float(self._every))
        for step in range(max(old + 1, new - self._every + 1), new + 1):
            for turn in range(self._steady(step - 1) + 1, self._steady(step) + 1):
                for fragment_index in range(self._num_fragments):
                    if turn % self._every == fragment_index * self._every // self._num_fragments:
                        self[fragment_index] = step

    def _steady(self, step: int) -> int:
        """The step at which each fragment has had as many turns if they always are H apart: H ∫ ds / interval(s)."""
        if not self._begins_sooner:
            return step
        if step < _SOONER:
            return self._every * step
        sooner = self._every * _SOONER
        if step < sooner:
            return round(sooner * (1 + math.log(step / _SOONER)))
        return round(step + sooner * math.log(self._every))

    def hasten(self, present: Iterable[Member], open_fragments: Iterable[int], outer_step: int) -> None:
        """Who is about to leave does not wait for its fragments' turns."""
        for member in present:
            if not member.to_merge:
                continue
            for fragment_index in member.to_merge.difference(self, open_fragments):
                if member.may_be_asked(fragment_index):
                    self[fragment_index] = outer_step

    def all_at(self, outer_step: int) -> None:
        """Once more, and for the last time, every fragment is due."""
        self.clear()
        self.update(dict.fromkeys(range(self._num_fragments), outer_step))
