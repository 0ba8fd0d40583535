"""Track merge rounds in progress, from requesting updates to closing the round.

An update that no round waits for is *late*. It joins the round that is collecting its fragment when it arrives. If
there is none, it begins the fragment's next round, which asks the other learners only when the fragment is due.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from hf_diloco.algorithm.weighting import stale_discount
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Ask, Formats, RoundClosed, RoundId, Send, Shares, Update, Version
from hf_diloco.protocol.pace import Pace
from hf_diloco.protocol.syncer.due_fragments import DueFragments
from hf_diloco.protocol.syncer.flow import Flow
from hf_diloco.protocol.syncer.link_policy import SMALLEST_FINAL_FORMAT, relative_size
from hf_diloco.protocol.syncer.member_states import OUT_OF_WORK, Connection
from hf_diloco.protocol.syncer.members import Member, Members
from hf_diloco.protocol.syncer.requests import Requests
from hf_diloco.protocol.syncer.shares import WorkShares
from hf_diloco.protocol.syncer.traffic import Traffic

_TOLERATED_SLOWDOWN = 3.0  # even the earliest merges wait for a learner whose steps take this many times as long


@dataclass(frozen=True)
class AcceptUpdate:
    """An action that tells the syncer to add the received update to the sum of its round."""

    stale_anchor: bool  # its anchor is an earlier published version
    round: RoundId | None = None  # the round that a late update joins
    discount: float = 1.0  # multiplies its weight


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
    formats: Formats | None = None  # None if both are `SyncerConfig.wire_format`


@dataclass(frozen=True)
class DiscardRound:
    """An action that tells the syncer to discard a round that closed without a quorum."""

    round: RoundId


@dataclass
class OpenRound:
    """The state of a round that is collecting updates or being merged."""

    id: RoundId
    fragment_index: int
    outer_step: int = 0  # of the version that it will produce
    opened_at: float = 0.0
    final: bool = False  # the fragment's last round, which waits for all present learners
    asked_at: dict[int, float] = field(default_factory=dict)
    answered: set[int] = field(default_factory=set)
    updates: dict[int, Update] = field(default_factory=dict)  # the accepted ones, by learner
    quorum_at: float | None = None
    grace_seconds: float = 0.0
    closed_at: float | None = None
    stragglers: set[int] = field(default_factory=set)  # they are asked, but a quorum does not wait for them
    late: set[int] = field(default_factory=set)  # their updates answer an earlier request
    discounts: dict[int, float] = field(default_factory=dict)  # by learner, those below 1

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
        traffic: Traffic,
    ) -> None:
        super().__init__()
        self.last_closed = list(last_closed)
        self._config = config
        self._incarnation = incarnation
        self._members = members
        self._pace = pace
        self._flow = flow
        self._shares = shares
        self._traffic = traffic
        self._requests = Requests(config, traffic)
        self._next: dict[int, OpenRound] = {}  # by fragment, the rounds that hold late updates and are not due yet
        self._num_rounds = 0

    def _new_id(self) -> RoundId:
        self._num_rounds += 1
        return RoundId(self._incarnation, self._num_rounds)

    def _rounds_of(self, fragment_index: int) -> list[OpenRound]:
        return [rounds[fragment_index] for rounds in (self, self._next) if fragment_index in rounds]

    def open_due(self, due: DueFragments, current: Sequence[Version], now: float, *, final: bool) -> None:
        """Open a round for each fragment in ``due`` that can reach a quorum, up to the limit on concurrent rounds."""
        for fragment_index, waiting in self._next.items():
            if final or self._members.linked(waiting.late) != waiting.late:  # the clock may never reach its step
                due.setdefault(fragment_index, current[fragment_index].outer_step)
        if not due:
            return
        present = self._members.present
        awaited = [member for member in present if self._traffic.is_awaited(member)]
        limit = self._flow.max_open_rounds()
        if not any(member.connection is Connection.LEAVING for member in present):
            limit = self._pace.most_open_rounds(self._members.pace_seconds, due.interval, limit)
        quorum = self._members.quorum()
        num_open_before = len(self)
        for fragment_index, outer_step in list(due.items()):
            if len(self) >= limit or not self._are_links_free(awaited, len(self) - num_open_before, now):
                return
            if fragment_index in self:
                continue
            is_early = not final and due.is_extra(current[fragment_index].outer_step, outer_step)
            stragglers = self._stragglers(fragment_index, outer_step, due.interval) if is_early else set()
            if is_early and _excludes_a_learner(awaited, stragglers, fragment_index):
                continue
            round = self._next.get(fragment_index)
            num_ready = sum(self._can_ask(member, fragment_index) for member in awaited)
            if final and round is None and not present and not self._members.may_return(now):
                del due[fragment_index]  # no remaining learner can have anything to merge
            elif final or num_ready + len(round.late if round else ()) >= quorum:
                del due[fragment_index]
                outer_step = max(outer_step, current[fragment_index].outer_step + 1)
                self._open(fragment_index, outer_step, now, final=final).stragglers = stragglers

    def _open(self, fragment_index: int, outer_step: int, now: float, *, final: bool) -> OpenRound:
        round = self._next.pop(fragment_index, None) or OpenRound(self._new_id(), fragment_index)
        round.outer_step = outer_step
        round.opened_at = now
        round.final = final
        self[fragment_index] = round
        return round

    def _are_links_free(self, awaited: Sequence[Member], num_planned: int, now: float) -> bool:
        """Return whether a round can open without its updates waiting in queues, or must open for a leaving learner."""
        if any(member.to_merge for member in awaited):
            return True
        return all(self._traffic.is_free(member, now, num_planned) or member.num_late_requests for member in awaited)

    def _can_ask(self, member: Member, fragment_index: int) -> bool:
        """Return whether a learner has no update of a fragment in transit, in a round or in an unapplied merge."""
        if fragment_index in member.requests or not member.may_be_asked(fragment_index):
            return False
        return not any(member.learner_id in round.answered for round in self._rounds_of(fragment_index))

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

    def ask(self, current: Sequence[Version], now: float) -> list[Send | MergeRound | DiscardRound]:
        """Request the updates that the collecting rounds lack."""
        actions: list[Send | MergeRound | DiscardRound] = []
        for num_older_rounds, (index, round) in enumerate(self.items()):
            if not round.collecting:
                continue
            members = [
                member
                for member in self._members.present
                if member.learner_id not in round.asked_at
                and (round.final or self._traffic.is_awaited(member))
                and self._can_ask(member, index)
                and self._flow.may_ask(member, num_older_rounds + member.num_late_requests)
                and self._traffic.is_free(member, now)
            ]
            if members:
                round.asked_at.update((member.learner_id, now) for member in members)
                ask = Ask(round=round.id, fragment_index=index, version=current[index])
                actions += self._requests.send(members, ask, now)
        if any(round.late and not round.asked_at for round in self.values()):  # no answer will come to close it
            actions += self.close(now)
        return actions

    def ask_ahead(
        self, member: Member, due: DueFragments, current: Sequence[Version], outer_step: int, now: float
    ) -> list[Send]:
        """Request an update from a learner that the rounds do not wait for, if its link is free."""
        if self._traffic.is_awaited(member) or member.upload_meter.is_probing or not self._traffic.is_free(member, now):
            return []
        num_in_rounds = sum(member.learner_id in round.updates for round in (*self.values(), *self._next.values()))
        if not self._flow.may_ask(member, len(member.requests) + num_in_rounds):
            return []
        askable = [index for index in range(len(current)) if self._can_ask(member, index)]
        index = self._requests.choose_ahead(member, askable, due, outer_step)
        if index is None:
            return []
        ask = Ask(round=self._new_id(), fragment_index=index, version=current[index])
        return self._requests.send([member], ask, now, is_late=True)

    def add_late(self, learner_id: int, update: Update) -> AcceptUpdate:
        """Add a late update to the first round that can take it."""
        index = update.fragment_index
        round = next((round for round in self._rounds_of(index) if round.collecting), None)
        if round is None:
            round = self._next[index] = OpenRound(self._new_id(), index)
        round.answered.add(learner_id)
        round.late.add(learner_id)
        return self.add(round, learner_id, update, stale_anchor=False)

    def add(self, round: OpenRound, learner_id: int, update: Update, *, stale_anchor: bool) -> AcceptUpdate:
        """Add an update to a round."""
        round.updates[learner_id] = update
        held = self._members[learner_id].fragments[update.fragment_index]
        discount = stale_discount(held.num_missed)
        held.num_missed -= held.num_missed_when_asked  # those since then also affect its next update
        if discount < 1:
            round.discounts[learner_id] = discount
        return AcceptUpdate(stale_anchor, None if round.id == update.round else round.id, discount)

    def has_answer(self, learner_id: int, update: Update) -> bool:
        """Return whether a round already holds a learner's answer to the request that ``update`` answers."""
        for round in self._rounds_of(update.fragment_index):
            requested_for = round.updates[learner_id].round if learner_id in round.late else round.id
            if learner_id in round.answered and requested_for == update.round:
                return True
        return False

    def closed_for(self, learner_ids: Sequence[int], fragment_index: int) -> RoundId | None:
        """Return a round up to which no update of these learners can still be merged into a fragment, if known."""
        requests = (self._members[learner_id].requests.get(fragment_index) for learner_id in learner_ids)
        is_expected = any(request is not None and request.is_late for request in requests)
        is_held = any(round.late.intersection(learner_ids) for round in self._rounds_of(fragment_index))
        return None if is_expected or is_held else self.last_closed[fragment_index]

    def forget_asks(self, learner_id: int, fragment_indices: Sequence[int] | None = None) -> None:
        """Clear a disconnected learner's unanswered requests, so that they are sent again when it reconnects."""
        requests = self._members[learner_id].requests
        for fragment_index in list(requests) if fragment_indices is None else fragment_indices:
            requests.pop(fragment_index, None)
        for round in self.values():
            is_affected = fragment_indices is None or round.fragment_index in fragment_indices
            if is_affected and learner_id not in round.answered:
                round.asked_at.pop(learner_id, None)

    def cancel(self, fragment_index: int, due: DueFragments) -> list[Send | DiscardRound]:
        """Cancel a fragment's round, even if it is already being merged, and schedule the fragment again."""
        actions: list[Send | DiscardRound] = []
        for round in self._rounds_of(fragment_index):
            self.last_closed[fragment_index] = round.id
            due.setdefault(fragment_index, round.outer_step)
            recipients = tuple(sorted(self._members.linked(set(round.asked_at))))
            closed = RoundClosed(round=round.id, fragment_index=fragment_index)
            actions += [Send(recipients, closed), DiscardRound(round.id)]
        self.pop(fragment_index, None)
        self._next.pop(fragment_index, None)
        return actions

    def close(self, now: float) -> list[Send | MergeRound | DiscardRound]:
        """Close the rounds in which all learners have answered or the grace window has expired."""
        actions: list[Send | MergeRound | DiscardRound] = []
        quorum = self._members.quorum()
        for round in list(self.values()):
            if not round.collecting:
                continue
            waiting = self._expected(round, quorum, now) - round.answered
            if waiting and not round.final:
                if round.quorum_at is None and len(round.updates) >= max(quorum, len(round.late) + 1):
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
            leaving = [
                one
                for one in asked
                if one.connection is Connection.LEAVING and (one.to_merge or one.learner_id in round.updates)
            ]
            if leaving:
                return {member.learner_id for member in leaving}
            return {member.learner_id for member in asked}.difference(round.stragglers if round.updates else ())
        # The quorum is incomplete, so include learners that have just reconnected or may soon.
        awaited = [one for one in present if self._traffic.is_awaited(one) or round.fragment_index in one.requests]
        askable = {member.learner_id for member in awaited if member.may_be_asked(round.fragment_index)}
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
        missed -= {who for who in missed if self._requests.keep_if_in_transit(self._members[who], fragment_index)}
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
            num_asked=len(round.asked_at) + len(round.late),
            quorum_seconds=quorum_at - round.opened_at,
            grace_seconds=now - quorum_at,
            shares=self._shares.of_merge(round.updates, now, round.discounts),
            formats=self._formats(round),
        )
        return [*actions, merge]

    def _formats(self, round: OpenRound) -> Formats | None:
        if not self._config.is_automatic("wire_format"):
            return None
        upload = min((update.wire_format for update in round.updates.values()), key=relative_size)
        download = self._traffic.plan.download_format
        if round.final or all(
            member.activity in OUT_OF_WORK or member.connection is Connection.LEAVING
            for member in self._members.present
        ):
            download = max(download, SMALLEST_FINAL_FORMAT, key=relative_size)
        return None if upload == download == self._config.wire_format else Formats(upload, download)

    def take_merged(self, round_id: RoundId) -> OpenRound | None:
        """Remove and return the round with this id, or return ``None`` if it is not being merged."""
        for fragment_index, round in self.items():
            if round.id == round_id and not round.collecting:
                self.last_closed[fragment_index] = round.id
                return self.pop(fragment_index)
        return None

    def involve(self, learner_id: int) -> bool:
        """Return whether a learner has answered in an open round, or is expected to."""
        rounds = *self.values(), *self._next.values()
        return any(learner_id in round.answered or learner_id in round.asked_at for round in rounds)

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
