"""Names the learners that are connected but have stopped making progress."""

import math
from collections.abc import Mapping

from hf_diloco.protocol.syncer.membership.member_states import IN_ROUNDS, LINKED, RELEASED, STARTED
from hf_diloco.protocol.syncer.membership.members import Member

HUNG_SECONDS = 300.0


class Hangs:
    """Tracks when each learner last showed progress.

    A live connection proves nothing, because background threads keep it open. A learner that evaluates, compiles
    or waits for a busy DataLoader worker takes no steps either, but sends ``Alive`` messages. So does one that waits
    for data or for the final merges. Nothing waits for a hung learner until it shows progress again.
    """

    def __init__(self, members: Mapping[int, Member]) -> None:
        self._members = members
        self._alive_at: dict[int, float] = {}

    @property
    def hung(self) -> set[int]:
        """The ids of the learners that hang."""
        return {learner_id for learner_id, member in self._members.items() if member.is_hung}

    def record_progress(self, learner_id: int, now: float) -> None:
        """Record a message that only a working learner sends."""
        self._alive_at[learner_id] = now

    def forget(self, learner_id: int) -> None:
        """Stop tracking a learner that disconnected or reconnected."""
        self._alive_at.pop(learner_id, None)

    def check(self, now: float) -> dict[int, float]:
        """Return the learners that have begun to hang, with the seconds since their last progress."""
        found = {}
        for learner_id, member in self._members.items():
            if member.is_hung or not (is_stalled(member, now) or owes_heartbeats(member)):
                continue
            seconds = now - self._alive_at.setdefault(learner_id, now)
            if seconds >= hang_timeout(member, self._members):
                found[learner_id] = seconds
        return found

    def notes(self, now: float) -> dict[int, str]:
        """Return the status note of each hung learner."""
        return {who: f"hung: no progress for {now - self._alive_at[who]:.0f} s" for who in self.hung}


def hang_timeout(member: Member, members: Mapping[int, Member]) -> float:
    """Return how long a learner may show no progress. Until it has taken a step, the slowest learner's steps count."""
    if member.progressed_at is not None:
        return member.timeout(HUNG_SECONDS)
    return max(one.timeout(HUNG_SECONDS) for one in (member, *members.values()))


def owes_heartbeats(member: Member) -> bool:
    """Return whether a learner has begun to send ``Alive`` messages, and should still do so."""
    return member.connection in LINKED and member.instruction in IN_ROUNDS and member.alive_at > -math.inf


def is_stalled(member: Member, now: float) -> bool:
    """Return whether a learner should be training, but has taken no step recently."""
    return member.instruction in STARTED and member.healed and member.hangs(now)


def only_stalled_remain(members: Mapping[int, Member], now: float) -> bool:
    """Return whether some learners have yet to receive the final parameters, and all of them are stalled."""
    waiting = [one for one in members.values() if one.connection in LINKED and one.instruction not in RELEASED]
    return bool(waiting) and all(is_stalled(member, now) for member in waiting)
