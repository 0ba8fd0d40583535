"""Decides whose work counts. The evidence is in hangs.py, interruptions.py, link_policy.py and delivery_times.py.

A learner is set aside for its link only if others can take its place. They must be a quorum, and one of them must have
the same data. Slow links are given up only if one machine that stays is as fast as all of theirs together, so a machine
never displaces more work than it brings. A learner that is kept stays so unless its own link gets much slower.
"""

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Goodbye, Notice, Send
from hf_diloco.protocol.syncer.ending.delivery_times import DeliveryTimes
from hf_diloco.protocol.syncer.ending.stages import MERGING, Ending, RunPhase
from hf_diloco.protocol.syncer.membership.hangs import Hangs
from hf_diloco.protocol.syncer.membership.interruptions import Interruptions
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, Standing
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.progress.workload import Workload
from hf_diloco.protocol.syncer.transfers.traffic import Traffic
from hf_diloco.protocol.syncer.warning import Warn

# Machines whose speeds differ by less than this factor count as equally fast.
_EQUAL_SPEED = 1.05
# The same for taking a learner back, so that noise does not undo the decision.
_READMISSION_SPEED = 1.3
# A learner that was kept is judged again when its link has become this many times as slow.
_RETRIAL_SLOWDOWN = 2.0


class Standings:
    """Sets ``Member.standing``, and tells both terminals why a learner is set aside."""

    def __init__(
        self,
        config: SyncerConfig,
        members: Members,
        traffic: Traffic,
        delivery_times: DeliveryTimes,
        ending: Ending,
        workload: Workload,
    ) -> None:
        self.hangs = Hangs(members)
        self._interruptions = Interruptions()
        self._config = config
        self._members = members
        self._traffic = traffic
        self._delivery_times = delivery_times
        self._ending = ending
        self._workload = workload

    def review(self, member: Member, now: float) -> list[Warn | Send]:
        """Decide on a learner that has just shown that it is working."""
        self.hangs.record_progress(member.learner_id, now)
        if member.is_hung:
            member.standing = Standing.COUNTS
        self._keep_if_useful(member, now)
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
        if self._is_decided(member):
            return Standing.COUNTS if member.standing is Standing.UNSTEADY else member.standing
        if self._has_slow_link(member) and member.throughput.is_settled:
            return Standing.TOO_SLOW
        return Standing.TOO_LATE if self._delivery_times.is_too_late(member, now) else Standing.COUNTS

    def _is_decided(self, member: Member) -> bool:
        """Return whether a learner has no more training ahead, for which it could be set aside or taken back."""
        is_over = self._ending.has_stopped_early or member.activity in FINISHED
        return not self._is_training or (is_over and not member.can_help)

    def _is_unsteady(self, member: Member, now: float) -> bool:
        if not self._interruptions.is_unsteady(member, now):
            return False
        is_over = self._ending.phase not in MERGING or self._ending.has_stopped_early
        return is_over or bool(self._substitutes(member, now))

    def _has_slow_link(self, member: Member) -> bool:
        return member.learner_id in self._traffic.slow_links and not member.is_kept

    def _substitutes(self, member: Member, now: float) -> list[Member]:
        """Return the learners that would do the work of ``member``, if only after a pause."""
        others = [one for one in self._members.expected(now) if one is not member and one.takes_work]
        # A link that is still being measured may turn out to be even slower.
        others = [one for one in others if not self._has_slow_link(one) and not one.upload_meter.is_probing]
        if len(others) < self._config.min_quorum:
            return []
        return [other for other in others if self._workload.shares_data(member, other)]

    def _keep_if_useful(self, member: Member, now: float) -> None:
        """Keep a learner whose speed is known, if its link is fast enough or the run would miss its work."""
        if member.is_kept or not member.throughput.is_settled or self._is_decided(member):
            return
        # The plan knows nothing yet about a learner that has just reconnected.
        plan = self._traffic.plan.uploads.get(member.learner_id)
        if plan is None:
            return
        substitutes = self._substitutes(member, now)
        if plan.needed_speedup is None or not substitutes:
            _keep(member)
        elif self._has_slow_link(member):
            slow = [one for one in self._members.connected() if self._has_slow_link(one)]
            slow = [one for one in slow if self._workload.shares_data(member, one)]
            if not any(_can_replace(other, slow, member.standing) for other in substitutes):
                for one in slow:
                    _keep(one)

    def _explain(self, member: Member) -> str:
        reason = member.standing.reason
        speedup = self._traffic.upload_plan(member).needed_speedup
        if member.standing in (Standing.TOO_SLOW, Standing.TOO_LATE) and speedup is not None:
            reason = f"it must be {speedup:.1f} times as fast"
        fault = "unsteady" if member.standing is Standing.UNSTEADY else "slow"
        return (
            f"The link of learner {member.learner_id} is too {fault} to help: {reason}. It gets no data and its steps "
            "are not merged, unless the link improves or the others leave. You can stop it without harming the run."
        )


def _keep(member: Member) -> None:
    member.kept_up_to = _RETRIAL_SLOWDOWN * member.link_seconds_per_byte


def _can_replace(substitute: Member, slow: list[Member], standing: Standing) -> bool:
    """Return whether one learner is as fast as the ``slow`` ones together, in tokens and in steps."""
    is_set_aside = standing is Standing.TOO_SLOW
    if is_set_aside and not substitute.throughput.is_settled:
        return True
    margin = _READMISSION_SPEED if is_set_aside else _EQUAL_SPEED
    has_tokens = margin * substitute.tokens_per_second >= sum(one.tokens_per_second for one in slow)
    has_steps = margin * substitute.throughput.steps_per_second >= max(one.throughput.steps_per_second for one in slow)
    return has_tokens and has_steps
