"""Recognizes a learner whose connections keep breaking before any of its updates gets through.

Such a learner is never absent for long, so no timeout would release its data or let the final merges close. Like any
learner that cannot help, it gets no data and nothing waits for it, until a connection lasts or the others leave.
"""

from dataclasses import dataclass

from hf_diloco.protocol.syncer.membership.members import IDLE_SECONDS, IDLE_STEPS, Member


@dataclass
class _Streak:
    """The connections of a learner that were lost during a transfer, while none of its work was merged."""

    incarnation: str
    merged: list[str | None]  # its last merged update of each fragment
    seconds: float = 0.0


class Interruptions:
    """Adds up the time that each learner's broken connections have wasted."""

    def __init__(self) -> None:
        self._streaks: dict[int, _Streak] = {}

    def record_lost_connection(self, member: Member, now: float) -> None:
        """Count a connection that has ended. Call this while the learner's requests are still recorded."""
        if member.requests or any(held.in_flight for held in member.fragments):
            # One connection is never enough, however long it has lasted.
            self._streak(member).seconds += min(now - member.linked_at, _max_seconds(member) / IDLE_STEPS)

    def is_unsteady(self, member: Member, now: float) -> bool:
        """Return whether a connected learner has failed for long, and its current connection has yet to last."""
        if member.learner_id not in self._streaks:
            return False
        has_failed = self._streak(member).seconds >= _max_seconds(member)
        has_recovered = now >= member.linked_at + _max_seconds(member)
        if has_failed and has_recovered:
            self.forget(member.learner_id)
        return has_failed and not has_recovered

    def forget(self, learner_id: int) -> None:
        """Drop the record of a learner."""
        self._streaks.pop(learner_id, None)

    def _streak(self, member: Member) -> _Streak:
        merged = [held.merged_update for held in member.fragments]
        streak = self._streaks.get(member.learner_id)
        if streak is None or streak.incarnation != member.incarnation or streak.merged != merged:
            streak = self._streaks[member.learner_id] = _Streak(member.incarnation, merged)
        return streak


def _max_seconds(member: Member) -> float:
    return IDLE_STEPS * max(IDLE_SECONDS, member.step_seconds)
