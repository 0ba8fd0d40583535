"""Lets learners that leave at about the same time deliver their last updates together.

Merged one by one, these updates would add up to much more than one outer step. A learner announces that it leaves only
when its step ends, so its delivery begins once the others have had the time to do likewise, or when its notice allows
no further wait. The usual rounds continue meanwhile.
"""

import math
from collections.abc import Container
from typing import NamedTuple

from hf_diloco.protocol.pace import Average
from hf_diloco.protocol.syncer.faults.detection import Verdict
from hf_diloco.protocol.syncer.membership.member_states import Connection
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.transfers.link_policy import relative_size
from hf_diloco.protocol.syncer.transfers.traffic import Traffic

# The duration of a delivery is only an estimate, so a learner waits for at most this share of its spare time.
_USABLE_SHARE = 0.75


class _Departure(NamedTuple):
    member: Member
    waits_until: float
    rejected: set[int]  # The update that is being handled is rejected, and belongs to this fragment.
    repeated: set[int]  # These fragments were requested a second time.


class Departures:
    """Decides when the learners that leave begin to deliver, and until when they can wait for each other."""

    def __init__(self, members: Members, traffic: Traffic) -> None:
        self._merge_seconds = Average()
        self._merged_at = -math.inf
        self._members = members
        self._traffic = traffic
        self._leaving: dict[int, _Departure] = {}
        self._gathered: set[int] = set()
        self._delivers_at = math.inf

    def record_merge(self, closed_at: float, now: float) -> None:
        """Measure a merge that is now on disk, without the time for which it was queued behind the previous one."""
        self._merge_seconds.add(now - max(closed_at, self._merged_at))
        self._merged_at = now

    def announce(self, member: Member, seconds: float, now: float) -> None:
        """Record that a learner has stopped training, and waits this many seconds for its merges."""
        download_seconds = self._traffic.model_seconds(member.download_seconds_per_byte)
        download_seconds *= relative_size(self._traffic.plan.download_format) / len(member.fragments)
        fragment_seconds = max(self._traffic.upload_seconds(member), download_seconds) + self._merge_seconds.get()
        delivery_seconds = len(member.fragments) * fragment_seconds + member.return_trip_seconds.get()
        waits_until = now + _USABLE_SHARE * (seconds - delivery_seconds)
        self._leaving[member.learner_id] = _Departure(member, waits_until, set(), set())
        self._gathered.add(member.learner_id)
        all_announced_at = now + max(map(_seconds_to_announce, self._still_training()), default=0.0)
        self._delivers_at = min(self._delivers_at, waits_until, all_announced_at)

    def advance(self, now: float) -> None:
        """Begin the deliveries of the learners that have waited long enough, and repeat the rejected ones."""
        for learner_id, (member, _, rejected, repeated) in list(self._leaving.items()):
            repeated |= rejected - member.to_merge  # The answer to an earlier request was not the delivery.
            member.to_merge |= rejected
            rejected.clear()
            if member.connection is not Connection.LEAVING or self._members.get(learner_id) is not member:
                del self._leaving[learner_id]
                self._gathered.discard(learner_id)
        if self._gathered and now < self._delivers_at and self._still_training():
            return
        for learner_id in self._gathered:
            self._leaving[learner_id].member.begin_delivery(now)
        self._gathered.clear()
        self._delivers_at = math.inf

    def answer_rejection(self, learner_id: int, fragment_index: int, verdict: Verdict) -> Verdict:
        """Request a rejected delivery once more, and then reset its learner, which would otherwise wait in vain."""
        departure = self._leaving.get(learner_id)
        if departure is None or learner_id in self._gathered or verdict.resets:
            return verdict
        if fragment_index in departure.repeated:
            return verdict._replace(action="reset")
        departure.rejected.add(fragment_index)
        return verdict

    def ask_again(self, learner_ids: Container[int], fragment_index: int) -> None:
        """Repeat the deliveries that were part of a round which has ended without a merge."""
        for member in self.delivering():
            if member.learner_id in learner_ids:
                member.to_merge.add(fragment_index)

    def delivering(self) -> list[Member]:
        """Return the leaving learners whose delivery has begun."""
        return [one.member for learner_id, one in self._leaving.items() if learner_id not in self._gathered]

    def can_wait(self, now: float) -> bool:
        """Return whether every learner that leaves has time to spare."""
        return all(now < one.waits_until for one in self._leaving.values())

    def deadlines(self) -> list[float]:
        """Return the times at which a wait ends."""
        return [self._delivers_at, *(one.waits_until for one in self._leaving.values())]

    def _still_training(self) -> list[Member]:
        staying = [member for member in self._members.working if member.connection is Connection.CONNECTED]
        return [member for member in staying if self._traffic.is_awaited(member)]


def _seconds_to_announce(member: Member) -> float:
    """Return the time in which a learner that is told to stop says so. Its ranks may need a further step to agree."""
    return member.answer_seconds + (1 + member.apply_lag_steps) * member.step_seconds
