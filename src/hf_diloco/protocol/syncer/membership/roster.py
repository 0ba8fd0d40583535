"""Adds learners to a run and removes them, and remembers which of their updates are merged."""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.messages import Version
from hf_diloco.protocol.syncer.membership.member_states import LINKED, Connection, Event
from hf_diloco.protocol.syncer.membership.members import RETIRED, HeldFragment, Member, Members


@dataclass(frozen=True, kw_only=True)
class Recovered:
    """The last published state of a run, from which a restarted syncer resumes."""

    held: Sequence[Version]  # version of each fragment, from an earlier incarnation
    merged: Sequence[Mapping[int, str]]  # per fragment, the id of each learner's last merged update
    known_learners: Collection[int]  # learners that joined and have not left permanently
    gone_learners: Collection[int]  # learners that left permanently
    started: bool  # training had started
    ended: bool = False  # the run had finished, so nothing is left to merge
    replaced_learners: Collection[int] = ()  # see `Member.has_successor`
    repaired_at: int = 0  # see `Rivals`
    unfinished_sites: Collection[int] = ()  # whose own steps are not all merged


@dataclass(frozen=True)
class RetireLearner:
    """An action that tells the syncer that a departed learner is no longer tracked individually."""

    learner_id: int


class Roster:
    """Creates the ``Member`` of each learner process, with what it inherits from an earlier process or syncer."""

    def __init__(self, config: SyncerConfig, members: Members, current: Sequence[Version]) -> None:
        self._config = config
        self._members = members
        self._current = current
        self._merged_before: list[dict[int, str]] = [{} for _ in current]

    def recover(self, recovered: Recovered, now: float) -> None:
        """Add the learners of a resumed run, which count as disconnected as of ``now``."""
        self._merged_before = [dict(merged) for merged in recovered.merged]
        for learner_id in set(recovered.known_learners) - {RETIRED}:
            member = self._new_member(learner_id, "")
            member.transition(Event.START_SENT)
            member.transition(Event.DISCONNECTS)
            member.absent_since = now
            member.absent_because = "has not reconnected since the run resumed"
            member.has_successor = learner_id in recovered.replaced_learners
            member.is_site = learner_id in recovered.unfinished_sites
        for learner_id in set(recovered.gone_learners) - {RETIRED}:
            member = self._new_member(learner_id, "")
            member.transition(Event.LEAVES)

    def admit(self, learner_id: int, hello: ms.Hello, now: float) -> Member:
        """Record that a learner has connected, and which versions it holds."""
        predecessor = self._members.predecessor_of(learner_id)
        if predecessor is not None:
            self._members[predecessor].has_successor = True
        member = self._member_for(learner_id, hello)
        member.has_successor = False
        if len(hello.held) == len(self._current):
            for fragment_index, version in enumerate(hello.held):
                member.hold(fragment_index, version if version.incarnation > 0 else None)
        for held, rounding in zip(member.fragments, hello.roundings, strict=False):
            held.is_rounded = rounding is not None
        member.transition(Event.CONNECTS)
        member.linked_at = now
        member.steps_at_return = math.inf if hello.global_step > 0 or hello.continues_checkpoint else 0
        member.last_applied = None
        member.awaited_until = -math.inf
        return member

    def _member_for(self, learner_id: int, hello: ms.Hello) -> Member:
        member = self._members.get(learner_id)
        if member is None or member.incarnation != hello.incarnation:
            member = self._new_member(learner_id, hello.incarnation)
        elif member.connection is Connection.LEFT:  # its eviction was undone, and it must not send merged steps again
            previous, member = member, self._new_member(learner_id, hello.incarnation)
            for held, earlier in zip(member.fragments, previous.fragments, strict=True):
                held.merged_update = earlier.merged_update
                held.merged_version = earlier.merged_version
        elif hello.continues_checkpoint:  # it has no fragment yet, but its parameters include the same merges
            previous, member = member, self._new_member(learner_id, hello.incarnation)
            for held, earlier in zip(member.fragments, previous.fragments, strict=True):
                held.num_tokens_applied = earlier.num_tokens_applied
                held.num_tokens_merged = earlier.num_tokens_merged
        return member

    def _new_member(self, learner_id: int, incarnation: str) -> Member:
        fragments = [HeldFragment() for _ in self._current]
        for held, current, merged in zip(fragments, self._current, self._merged_before, strict=True):
            if learner_id in merged:
                held.merged_update = merged[learner_id]
                held.merged_version = current
        member = self._members[learner_id] = Member(learner_id, incarnation, fragments)
        member.upload_meter.set_layout(self._config.num_fragments, self._config.syncer_shards)
        return member

    def eviction(self, learner_id: int, reason: str, *, is_training: bool) -> ms.Goodbye | None:
        """Return the ``Goodbye`` of an evicted learner, or ``None`` if it is already gone."""
        member = self._members.get(learner_id)
        # A run ends when its last learner leaves permanently. After an eviction, it waits for a replacement instead.
        is_permanent = not is_training or any(
            other.connection is not Connection.LEFT and other is not member for other in self._members.values()
        )
        if member is None or member.connection is Connection.LEFT or not (member.connection in LINKED or is_permanent):
            return None
        return ms.Goodbye(reason=f"evicted: {reason}", for_good=is_permanent, is_eviction=True)

    def retire(self, now: float, in_rounds: Callable[[int], bool]) -> list[Member]:
        """Remove and return the learners that departed longest ago. See :meth:`Members.retire`."""
        retired = self._members.retire(now, in_rounds)
        for member in retired:
            for held, merged in zip(member.fragments, self._merged_before, strict=True):
                if held.awaits_merge and held.merged_update and member.connection is not Connection.LEFT:
                    merged[member.learner_id] = held.merged_update  # if it does return, it must not send this again
                else:
                    merged.pop(member.learner_id, None)
        return retired
