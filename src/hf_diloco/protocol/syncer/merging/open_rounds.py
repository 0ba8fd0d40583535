"""Track merge rounds in progress, from requesting updates to closing the round.

A round waits for each of its requests until that request's deadline, which is set when the round has its quorum. The
final rounds have no deadlines.

An update that no round waits for is *late*. It joins the round that is collecting its fragment when it arrives. If
there is none, it begins the fragment's next round, which asks the other learners only when the fragment is due.

With `--max-grace-seconds` or `--preset paper`, an update cannot join a later round, so the slowest link sets the
interval. An update is requested only when its link is free, so it does not age in a queue.

A round also closes without everyone in these cases:

- The frequent merges at the start of a run do not wait for a learner that is more than three times slower than the
  fastest and cannot keep up with them.
- The rounds that deliver the last steps of departing learners do not wait for those that stay, which may need longer
  for one step than the others have left. See departures.py.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from hf_diloco.algorithm.damping import Damping
from hf_diloco.core.encodings import format_of
from hf_diloco.core.settings import DEFAULTS, SyncerConfig
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.messages import (
    NO_ROUND,
    Ask,
    Formats,
    KeptCopies,
    Rebase,
    RoundClosed,
    RoundId,
    Send,
    Shares,
    Update,
    Version,
)
from hf_diloco.protocol.pace import Pace
from hf_diloco.protocol.syncer.ending.awaited_sites import AwaitedSites
from hf_diloco.protocol.syncer.ending.departures import Departures
from hf_diloco.protocol.syncer.ending.stages import MERGING, RunPhase
from hf_diloco.protocol.syncer.membership.member_states import LINKED, Connection
from hf_diloco.protocol.syncer.membership.members import LATE, Member, Members, Request
from hf_diloco.protocol.syncer.merging.anchors import Anchors
from hf_diloco.protocol.syncer.merging.due_fragments import DueFragments
from hf_diloco.protocol.syncer.merging.shares import WorkShares
from hf_diloco.protocol.syncer.transfers.copy_pace import can_copy
from hf_diloco.protocol.syncer.transfers.downloads import Downloads
from hf_diloco.protocol.syncer.transfers.flow import Flow
from hf_diloco.protocol.syncer.transfers.link_policy import PRECISE_FORMAT, accepts_late_updates, relative_size
from hf_diloco.protocol.syncer.transfers.requests import Requests
from hf_diloco.protocol.syncer.transfers.traffic import Traffic

_TOLERATED_SLOWDOWN = 3.0  # even the earliest merges wait for a learner whose steps take this many times as long


@dataclass(frozen=True)
class AcceptUpdate:
    """An action that tells the syncer to add the received update to the sum of its round."""

    stale_anchor: bool  # its anchor is an earlier published version
    round: RoundId | None = None  # the round that a late update joins
    diverged_at: int | None = None  # replaces that of the update; see `WorkShares.diverged_at`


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
    participants: tuple[tuple[int, str], ...]  # learner_id and update_id; empty for the final rounding
    num_asked: int
    quorum_seconds: float  # from opening to quorum
    grace_seconds: float  # from quorum to closing
    shares: Shares | None = None
    formats: Formats | None = None  # None if both are `SyncerConfig.wire_format`
    copies: KeptCopies | None = None
    rebase: Rebase | None = None
    damping: Damping | None = None
    damping_obstacle: DampingObstacle | None = None  # why it is not damped, if it should be
    repaired_at: int = 0  # see `Rivals`


@dataclass(frozen=True)
class DiscardRound:
    """An action that tells the syncer to discard a round that closed without a quorum."""

    round: RoundId


@dataclass
class OpenRound:
    """The state of a round that is collecting updates or being merged."""

    id: RoundId
    fragment_index: int
    is_open: bool = False  # until the fragment is due, it only holds late updates
    outer_step: int = 0  # of the version that it will produce
    opened_at: float = 0.0
    final: bool = False  # the fragment's last round, which waits for all present learners
    answered: dict[int, Request] = field(default_factory=dict)  # by learner; the others are in `Member.requests`
    updates: dict[int, Update] = field(default_factory=dict)  # the accepted ones, by learner
    diverged_ids: set[int] = field(default_factory=set)  # the learners whose update is a distance
    quorum_at: float | None = None
    closed_at: float | None = None

    @property
    def num_late(self) -> int:
        """The number of updates that the round did not wait for."""
        return sum(request.is_late for request in self.answered.values())

    @property
    def collecting(self) -> bool:
        return self.closed_at is None

    def lacks_last_steps(self, member: Member) -> bool:
        """Return whether a learner that has stopped training will send another update of the fragment."""
        if update := self.updates.get(member.learner_id):
            return 0 < update.at_step < member.steps
        index = self.fragment_index
        return index in member.to_merge and member.fragments[index].merged_steps < member.steps

    def has_asked(self, member: Member) -> bool:
        """Return whether a learner has answered a request of this round, or still may."""
        request = self.answered.get(member.learner_id) or member.requests.get(self.fragment_index)
        return request is not None and request.round == self.id

    def awaits(self, member: Member) -> bool:
        """Return whether a learner whose work counts has been asked by this round, and has not answered."""
        return member.can_help and member.learner_id not in self.answered and self.has_asked(member)

    def has_yet_to_ask(self, member: Member) -> bool:
        """Return whether a learner has last steps for this round, but must apply earlier merges before it is asked."""
        is_asked = member.learner_id in self.answered or self.fragment_index in member.requests
        return not is_asked and member.fragments[self.fragment_index].reachable and self.lacks_last_steps(member)


class _LinkKind(NamedTuple):
    is_awaited: bool
    is_slow: bool


class OpenRounds:
    """Keeps a queue of rounds for each fragment, of which only the first can be open."""

    def __init__(
        self,
        config: SyncerConfig,
        current: Sequence[Version],
        due: DueFragments,
        members: Members,
        pace: Pace,
        flow: Flow,
        last_closed: Sequence[RoundId | None],
        shares: WorkShares,
        traffic: Traffic,
        downloads: Downloads,
        departures: Departures,
        sites: AwaitedSites,
    ) -> None:
        self._last_closed = list(last_closed)  # by fragment
        self._config = config
        self._current = current
        self._due = due
        self._incarnation = current[0].incarnation
        self._members = members
        self._pace = pace
        self._flow = flow
        self._shares = shares
        self._traffic = traffic
        self._downloads = downloads
        self._departures = departures
        self._sites = sites
        self._requests = Requests(config, traffic, shares)
        self._anchors = Anchors(members, current)
        self._queues: dict[int, list[OpenRound]] = {}  # of the fragments that have a round
        self._num_rounds = 0
        # The next three describe the present learners as of the last call of `advance` without a sender.
        self._awaited: list[Member] = []
        self._on_slow_links: list[Member] = []
        self._link_kinds: dict[int, _LinkKind] = {}
        self._last_asked: list[Member] = []

    @property
    def opened(self) -> dict[int, OpenRound]:
        """The open rounds by fragment, oldest first."""
        return {index: queue[0] for index, queue in self._queues.items() if queue[0].is_open}

    def _new_id(self) -> RoundId:
        self._num_rounds += 1
        return RoundId(self._incarnation, self._num_rounds)

    def _pop(self, fragment_index: int) -> OpenRound:
        round = self._queues[fragment_index].pop(0)
        self._last_closed[fragment_index] = round.id
        if not self._queues[fragment_index]:
            del self._queues[fragment_index]
        return round

    def _link_kind(self, member: Member) -> _LinkKind:
        is_awaited = member.can_help and self._traffic.is_awaited(member)
        return _LinkKind(is_awaited, is_slow=not is_awaited or self._traffic.upload_seconds(member) > 0)

    def knows_link(self, member: Member) -> bool:
        """Return whether a learner's link is as the last call of :meth:`advance` without a sender found it."""
        known = self._link_kinds.get(member.learner_id)
        return known is None or known == self._link_kind(member)

    def _changed(self, sender: Member | None) -> list[Member]:
        """Return the present learners that may have become ready for a request. A slow link does so over time."""
        if sender is None:
            present = self._members.present
            kinds = self._link_kinds = {member.learner_id: self._link_kind(member) for member in present}
            self._awaited = [member for member in present if kinds[member.learner_id].is_awaited]
            self._on_slow_links = [member for member in present if kinds[member.learner_id].is_slow]
            return present
        kind = self._link_kinds.get(sender.learner_id)
        return self._on_slow_links if kind is None or kind.is_slow else [sender, *self._on_slow_links]

    def advance(
        self, phase: RunPhase, outer_step: int, now: float, sender: Member | None = None
    ) -> list[Send | MergeRound | DiscardRound]:
        """Close the complete rounds, open the due ones and request updates.

        ``sender`` is given after a routine message, which has changed no other learner.
        """
        changed = self._changed(sender)
        actions = self._close_complete(now, None if sender is None else [*changed, *self._last_asked])
        self._last_asked = []
        while phase in MERGING:
            num_open = len(self.opened)
            self._open_due(self._awaited, now, final=phase is RunPhase.DRAINING)
            if actions or len(self.opened) > num_open:
                changed = self._members.present
            actions += self._ask([one for one in changed if self._link_kinds[one.learner_id].is_awaited], now)
            # If a new round expects no answer, no later message would close it.
            if len(self.opened) == num_open or not (closing := self._close_complete(now)):
                break
            actions += closing
        if phase is RunPhase.TRAINING and len(self._awaited) < len(self._members.present):
            for member in self._on_slow_links:
                actions += self._ask_ahead(member, outer_step, now)
        for member in self._on_slow_links:
            # An update that a round holds will still be merged, so its steps must not be counted as discarded.
            if phase in MERGING and not member.can_help and not self.involve(member.learner_id):
                actions += self._requests.discard_work(member)
        return actions

    def _open_due(self, awaited: Sequence[Member], now: float, *, final: bool) -> None:
        """Open a round for each due fragment that can reach a quorum, up to the limit on concurrent rounds."""
        due, current = self._due, self._current
        for index, queue in self._queues.items():
            if not queue[-1].is_open and queue[-1].answered.keys() - {one.learner_id for one in self._members.working}:
                due.setdefault(index, current[index].outer_step)  # without that learner, the clock may stand still
        # This runs after every message, so it first tries what costs less than computing the limit.
        opened = self.opened
        if due.keys() <= opened.keys() or not self._are_links_free(awaited, 0, now):
            return
        present = self._members.present
        limit = self._flow.max_open_rounds()
        if not any(member.connection is Connection.LEAVING for member in present):
            limit = self._pace.most_open_rounds(self._members.pace_seconds, due.interval, limit)
        quorum = self._members.quorum()
        num_new = 0
        for fragment_index, outer_step in list(due.items()):
            if len(opened) + num_new >= limit:
                return
            if fragment_index in opened:
                continue
            is_early = not final and due.is_extra(current[fragment_index].outer_step, outer_step)
            if is_early and self._excludes_a_learner(fragment_index, awaited):
                continue
            if num_new and not self._are_links_free(awaited, num_new, now):
                return
            round = self._queues.get(fragment_index, [OpenRound(NO_ROUND, fragment_index)])[0]
            num_ready = sum(self._can_ask(member, fragment_index) for member in awaited)
            if final and not round.updates and not present and not self._awaited_returns(now, final=True):
                del due[fragment_index]  # no remaining learner can have anything to merge
            elif final or num_ready + len(round.updates) >= quorum:
                del due[fragment_index]
                if self._queues.pop(fragment_index, None) is None:
                    round.id = self._new_id()
                outer_step = max(outer_step, current[fragment_index].outer_step + 1)
                self._queues[fragment_index] = [
                    replace(round, is_open=True, outer_step=outer_step, opened_at=now, final=final)
                ]
                num_new += 1

    def round_final(self, index: int, now: float) -> MergeRound:
        """Begin the merge without updates that rounds a fragment's final parameters."""
        outer_step = self._current[index].outer_step + 1
        round = OpenRound(self._new_id(), index, is_open=True, outer_step=outer_step, opened_at=now, final=True)
        self._queues.setdefault(index, []).insert(0, round)
        return self._merge(round, 0, now)

    def _are_links_free(self, awaited: Sequence[Member], num_planned: int, now: float) -> bool:
        """Return whether a round can open without its updates waiting in queues, or must open for a leaving learner."""
        if any(member.to_merge for member in awaited):
            return True
        copying = (member for member in awaited if not (can_copy(member, num_planned) or member.num_late_requests))
        if any(self._traffic.copies.keeps_up(member) and self._keeps_pace(member) for member in copying):
            return False
        return all(self._traffic.is_free(member, now, num_planned) or member.num_late_requests for member in awaited)

    def _can_ask(self, member: Member, fragment_index: int) -> bool:
        """Return whether a learner has no update of a fragment in transit, in a round or in an unapplied merge."""
        if fragment_index in member.requests or not member.may_be_asked(fragment_index):
            return False
        return not any(member.learner_id in round.answered for round in self._queues.get(fragment_index, ()))

    def _keeps_pace(self, member: Member) -> bool:
        """Return whether a learner's steps are short enough for the frequent early merges to wait for it."""
        if self._due.interval >= self._config.sync_every or member.to_merge or not accepts_late_updates(self._config):
            return True
        # A learner needs one step to answer a request, and another to apply the merge.
        return member.step_seconds <= max(self._due.interval / 2, _TOLERATED_SLOWDOWN) * self._members.pace_seconds

    def _excludes_a_learner(self, fragment_index: int, awaited: Sequence[Member]) -> bool:
        """Return whether a round would open while a learner still waits for the previous merge, and none is leaving.

        A learner near the syncer would otherwise merge alone in between, which is noisier than a joint merge.
        """
        if any(member.to_merge for member in awaited):
            return False
        return any(member.fragments[fragment_index].awaits_merge and self._keeps_pace(member) for member in awaited)

    def _ask(self, awaited: Sequence[Member], now: float) -> list[Send]:
        """Request the updates that the collecting rounds lack."""
        actions: list[Send] = []
        for num_older_rounds, (index, round) in enumerate(self.opened.items()):
            if not round.collecting:
                continue
            members = [
                member
                for member in (self._members.present if round.final else awaited)
                if not (index in member.requests or member.learner_id in round.answered)  # the cheapest test
                and self._can_ask(member, index)
                and self._flow.may_ask(member, num_older_rounds + member.num_late_requests)
                and self._traffic.is_free(member, now)
                and (round.final or can_copy(member))
            ]
            if members:
                self._last_asked += members
                ask = Ask(round=round.id, fragment_index=index, version=self._current[index])
                deadlines = [math.inf if round.final or self._keeps_pace(member) else LATE for member in members]
                actions += self._requests.send(members, deadlines, ask, now)
        return actions

    def _ask_ahead(self, member: Member, outer_step: int, now: float) -> list[Send]:
        """Request an update from a learner that the rounds do not wait for, if its link is free."""
        if not member.can_help:
            return self._requests.probe(member, outer_step)
        if self._traffic.is_awaited(member) or member.upload_meter.is_probing or not self._traffic.is_free(member, now):
            return []
        if not can_copy(member) or self._traffic.has_provisional_plan(member):
            return []
        num_in_rounds = sum(member.learner_id in round.updates for queue in self._queues.values() for round in queue)
        if not self._flow.may_ask(member, len(member.requests) + num_in_rounds):
            return []
        askable = [index for index in range(len(self._current)) if self._can_ask(member, index)]
        index = self._requests.choose_ahead(member, askable, self._due, outer_step)
        if index is None:
            return []
        ask = Ask(round=self._new_id(), fragment_index=index, version=self._current[index])
        return self._requests.send([member], [LATE], ask, now)

    def add(self, member: Member, update: Update, request: Request, now: float, *, stale_anchor: bool) -> AcceptUpdate:
        """Add an update to the last round in its fragment's queue, or to a new one if that is closed."""
        queue = self._queues.setdefault(update.fragment_index, [])
        if not queue or not queue[-1].collecting:
            queue.append(OpenRound(self._new_id(), update.fragment_index))
        round = queue[-1]
        transit_seconds = now - request.asked_at - update.held_seconds
        num_steps = (update.steps * member.step_seconds + transit_seconds) / self._traffic.step_seconds
        interval = max(self._traffic.plan.interval, DEFAULTS["sync_every"])
        diverged_at = self._shares.diverged_at(member, update, num_steps / interval)
        round.answered[member.learner_id] = request
        round.updates[member.learner_id] = replace(update, diverged_at=diverged_at)
        if update.diverged_at is not None:
            round.diverged_ids.add(member.learner_id)
        return AcceptUpdate(stale_anchor, round.id if request.is_late else None, diverged_at)

    def update_of(self, learner_id: int, fragment_index: int) -> Update | None:
        """Return a learner's update that was accepted and is not merged yet."""
        rounds = self._queues.get(fragment_index, ())
        return next((round.updates[learner_id] for round in rounds if learner_id in round.updates), None)

    def has_answer(self, learner_id: int, update: Update) -> bool:
        """Return whether a round already holds a learner's answer to the request that ``update`` answers."""
        rounds = self._queues.get(update.fragment_index, ())
        return any(round.answered[learner_id].round == update.round for round in rounds if learner_id in round.answered)

    def closed_for(self, learner_ids: Sequence[int], fragment_index: int) -> RoundId | None:
        """Return a round up to which no update of these learners can still be merged into a fragment, if known."""
        requests = (self._members[learner_id].requests.get(fragment_index) for learner_id in learner_ids)
        is_expected = any(request is not None and request.is_late for request in requests)
        is_held = any(self.update_of(learner_id, fragment_index) for learner_id in learner_ids)
        return None if is_expected or is_held else self._last_closed[fragment_index]

    def cancel(self, fragment_index: int) -> list[Send | DiscardRound]:
        """Cancel a fragment's round, even if it is already being merged, and schedule the fragment again."""
        actions: list[Send | DiscardRound] = []
        self._anchors.forget(fragment_index)
        while fragment_index in self._queues:
            round = self._pop(fragment_index)
            self._due.setdefault(fragment_index, round.outer_step)
            self._departures.ask_again(round.updates, fragment_index)
            asked = [one for one in self._members.values() if round.has_asked(one)]
            actions += [*self._announce_close(round, asked), DiscardRound(round.id)]
        return actions

    def _announce_close(self, round: OpenRound, members: Sequence[Member], *, is_missed: bool = False) -> list[Send]:
        recipients = tuple(sorted(member.learner_id for member in members if member.connection in LINKED))
        closed = RoundClosed(round=round.id, fragment_index=round.fragment_index, is_missed=is_missed)
        return [Send(recipients, closed)] if recipients else []

    def _close_complete(
        self, now: float, changed: Sequence[Member] | None = None
    ) -> list[Send | MergeRound | DiscardRound]:
        actions: list[Send | MergeRound | DiscardRound] = []
        quorum = self._members.quorum()
        for round in self.opened.values():
            if not round.collecting or (changed is not None and self._still_waits(round, quorum, changed, now)):
                continue
            if self._is_complete(round, quorum, now):
                actions += self._close(round, quorum, now)
        return actions

    def _still_waits(self, round: OpenRound, quorum: int, changed: Sequence[Member], now: float) -> bool:
        """Return True if a routine message has left a round incomplete. One missing answer is enough to tell."""
        if round.updates and (round.quorum_at is None or len(round.updates) < quorum):
            return False
        index = round.fragment_index
        if round.updates:
            self._set_deadlines(round, [member for member in changed if round.awaits(member)], now)
        asked = (member for member in self._awaited if index in member.requests)
        return any(round.awaits(member) and now < member.requests[index].deadline for member in asked)

    def _is_complete(self, round: OpenRound, quorum: int, now: float) -> bool:
        """Return whether every learner that a round waits for has answered or missed its deadline."""
        index = round.fragment_index
        present = [member for member in self._members.present if member.can_help]
        if round.final or 0 < len(round.updates) < quorum:  # so include learners that have just reconnected or may soon
            needed = {one.learner_id for one in present if self._may_contribute(one, round)}
            return needed | self._awaited_returns(now, final=round.final) <= round.answered.keys()
        leaving = [member for member in self._departures.delivering() if member.can_help and member.present(now)]
        if any(round.has_yet_to_ask(member) for member in leaving) and self._departures.can_wait(now):
            return False
        asked = [member for member in present if round.has_asked(member)]
        # A learner that is being shut down may have less time left than the others need for one step.
        urgent = [one for one in leaving if round.has_asked(one) and (one.to_merge or one.learner_id in round.updates)]
        waiting = [member for member in urgent or asked if member.learner_id not in round.answered]
        # A learner whose delivery was rejected can only be asked again by the next round.
        is_rejected = any(one.learner_id in round.answered.keys() - round.updates.keys() for one in urgent)
        if len(round.updates) > round.num_late or is_rejected:
            self._set_deadlines(round, waiting, now)
        return all(now >= member.requests[index].deadline for member in waiting)

    def _awaited_returns(self, now: float, *, final: bool) -> set[int]:
        """Return the ids of the disconnected learners that a final round, or one without a quorum, waits for."""
        returning = self._members.may_return(now)
        return returning | self._sites.undelivered(now).keys() if final else returning

    def _may_contribute(self, member: Member, round: OpenRound) -> bool:
        index = round.fragment_index
        if round.final:
            return not member.has_delivered(index)
        return member.may_be_asked(index) and (self._traffic.is_awaited(member) or index in member.requests)

    def _set_deadlines(self, round: OpenRound, waiting: Sequence[Member], now: float) -> None:
        """Give each learner the time for one answer, from the quorum or from its answer to an earlier request."""
        if round.quorum_at is None:
            round.quorum_at = now
        step_seconds = self._members.pace_seconds
        interval_seconds = self._traffic.plan.interval * step_seconds
        for member in waiting:
            request = member.requests[round.fragment_index]
            if request.is_late or now < request.deadline < math.inf:
                continue
            answer_seconds = max(member.answered_at - round.quorum_at, 0.0) + member.answer_seconds
            deadline = round.quorum_at + self._pace.grace_seconds(step_seconds, answer_seconds, interval_seconds)
            member.requests[round.fragment_index] = request._replace(deadline=deadline)

    def _close(self, round: OpenRound, quorum: int, now: float) -> list[Send | MergeRound | DiscardRound]:
        asked = [member for member in self._members.values() if round.has_asked(member)]
        pending = [member for member in asked if member.learner_id not in round.answered]
        missed = [member for member in pending if not self._requests.keep_if_in_transit(member, round.fragment_index)]
        actions = self._announce_close(round, missed, is_missed=True)
        if len(round.updates) < (1 if round.final else quorum):
            self._pop(round.fragment_index)
            self._departures.ask_again(round.updates, round.fragment_index)
            answered = [member for member in asked if member.learner_id in round.answered]
            return [*actions, *self._announce_close(round, answered), DiscardRound(round.id)]
        merge = self._merge(round, len(round.answered) + len(pending), now)
        self._pace.quorum_seconds.add(merge.quorum_seconds)
        return [*actions, replace(merge, shares=self._shares.of_merge(round.updates), formats=self._formats(round))]

    def _merge(self, round: OpenRound, num_asked: int, now: float) -> MergeRound:
        round.closed_at = now
        self._downloads.record_merge(round.fragment_index)
        quorum_at = round.quorum_at if round.quorum_at is not None else now
        return MergeRound(
            round=round.id,
            fragment_index=round.fragment_index,
            version=Version(self._incarnation, round.outer_step),
            participants=tuple((learner_id, update.update_id) for learner_id, update in round.updates.items()),
            num_asked=num_asked,
            quorum_seconds=quorum_at - round.opened_at,
            grace_seconds=now - quorum_at,
            copies=self._downloads.kept_copies(round.fragment_index, () if round.final else round.answered, now),
            rebase=self._anchors.plan(round.fragment_index, round.updates, round.diverged_ids),
        )

    def _formats(self, round: OpenRound) -> Formats | None:
        if not self._config.is_automatic("wire_format"):
            return None
        upload = min((format_of(update.wire_format) for update in round.updates.values()), key=relative_size)
        download = self._traffic.plan.download_format
        if self._may_be_last(round):
            download = max(download, PRECISE_FORMAT, key=relative_size)
        return None if upload == download == self._config.wire_format else Formats(upload, download)

    def _may_be_last(self, round: OpenRound) -> bool:
        """Return whether no later merge of the fragment is expected, which would correct the rounding of this one."""
        if not all(member.connection is Connection.LEAVING for member in self._members.working):
            return False
        # A larger download would also delay the remaining updates, which wait for it.
        staying = [one for one in self._members.present if one.connection is Connection.CONNECTED and one.can_help]
        return not any(round.lacks_last_steps(member) for member in staying)

    def take_merged(self, round_id: RoundId) -> OpenRound | None:
        """Remove and return the round with this id, or return ``None`` if it is not being merged."""
        for fragment_index, round in self.opened.items():
            if round.id == round_id and not round.collecting:
                return self._pop(fragment_index)
        return None

    def involve(self, learner_id: int) -> bool:
        """Return whether a round holds an answer of a learner."""
        return any(learner_id in round.answered for queue in self._queues.values() for round in queue)

    def merging(self) -> set[int]:
        return {fragment_index for fragment_index, round in self.opened.items() if not round.collecting}
