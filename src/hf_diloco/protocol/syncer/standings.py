"""Decides whose work counts. The evidence comes from hangs.py, interruptions.py, link_policy.py and deliveries.py."""

from __future__ import annotations

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Goodbye, Notice, Send
from hf_diloco.protocol.syncer.deliveries import Deliveries
from hf_diloco.protocol.syncer.ending import MERGING, Ending, RunPhase
from hf_diloco.protocol.syncer.hangs import Hangs
from hf_diloco.protocol.syncer.interruptions import Interruptions
from hf_diloco.protocol.syncer.member_states import Standing
from hf_diloco.protocol.syncer.members import Member, Members
from hf_diloco.protocol.syncer.traffic import Traffic
from hf_diloco.protocol.syncer.warning import Warn


class Standings:
    """Sets ``Member.standing``, and tells both terminals why a learner is set aside."""

    def __init__(
        self, config: SyncerConfig, members: Members, traffic: Traffic, deliveries: Deliveries, ending: Ending
    ) -> None:
        self.hangs = Hangs(members)
        self._interruptions = Interruptions()
        self._config = config
        self._members = members
        self._traffic = traffic
        self._deliveries = deliveries
        self._ending = ending

    def review(self, member: Member, now: float) -> list[Warn | Send]:
        """Decide on a learner that has just shown that it is working."""
        self.hangs.record_progress(member.learner_id, now)
        if member.is_hung:
            member.standing = Standing.COUNTS
        member.standing = self._judge(member, now)
        if member.can_help or member.was_told_standing or not self._is_training:
            return []
        member.was_told_standing = True
        text = self._explain(member)
        return [Warn(member.learner_id, text), Send((member.learner_id,), Notice(text=text))]

    def check_hangs(self, now: float) -> list[Warn]:
        """Set aside the learners that have begun to hang."""
        warnings = []
        for learner_id, seconds in self.hangs.check(now).items():
            self._members[learner_id].standing = Standing.HUNG
            text = (
                f"Learner {learner_id} appears to hang: it is connected, but has shown no progress for "
                f"{seconds:.0f} s. `hf-diloco launch`, `join` and `guard` kill a hung learner after "
                "HF_DILOCO_HANG_TIMEOUT_SECONDS and log its stacks. If it was started otherwise, restart it."
            )
            warnings.append(Warn(learner_id, text))
        return warnings

    def record_hello(self, member: Member, now: float) -> None:
        """Decide on a learner that has connected, because an unsteady link may break before its first report."""
        self._forget_hang(member)
        if self._is_unsteady(member, now):
            member.standing = Standing.UNSTEADY

    def record_goodbye(self, member: Member, message: Goodbye, now: float) -> None:
        """Record the end of a connection. Call this while the learner's requests are still recorded."""
        self._forget_hang(member)
        if not message.for_good:
            self._interruptions.record_lost_connection(member, now)

    def forget(self, learner_id: int) -> None:
        """Drop the records of a learner that departed long ago."""
        self._interruptions.forget(learner_id)

    def _forget_hang(self, member: Member) -> None:
        self.hangs.forget(member.learner_id)
        if member.is_hung:
            member.standing = Standing.COUNTS

    @property
    def _is_training(self) -> bool:
        return self._ending.phase is RunPhase.TRAINING and self._members.suspended_until is None

    def _judge(self, member: Member, now: float) -> Standing:
        if self._is_unsteady(member, now):
            return Standing.UNSTEADY
        if member.learner_id in self._traffic.slow_links:
            return Standing.TOO_SLOW
        was_too_late = member.standing is Standing.TOO_LATE
        is_too_late = self._deliveries.is_too_late(member, now) if self._is_training else was_too_late
        return Standing.TOO_LATE if is_too_late else Standing.COUNTS

    def _is_unsteady(self, member: Member, now: float) -> bool:
        return self._interruptions.is_unsteady(member, now) and not self._is_needed(member, now)

    def _is_needed(self, member: Member, now: float) -> bool:
        """Return whether the other learners are too few to complete the run."""
        members = self._members
        nearby = [*members.present, *(members[learner_id] for learner_id in members.may_return(now))]
        num_others = sum(other.takes_work for other in nearby if other is not member)
        return self._ending.phase in MERGING and num_others < self._config.min_quorum

    def _explain(self, member: Member) -> str:
        reason = member.standing.reason
        if member.standing is Standing.TOO_SLOW:
            reason = f"it must be {self._traffic.upload_plan(member).needed_speedup:.1f} times as fast"
        fault = "unsteady" if member.standing is Standing.UNSTEADY else "slow"
        return (
            f"The link of learner {member.learner_id} is too {fault} to help: {reason}. It gets no data and its steps "
            "are not merged, unless the link improves or the others leave. You can stop it without harming the run."
        )
