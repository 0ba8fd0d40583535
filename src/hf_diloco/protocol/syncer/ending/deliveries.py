"""Keeps a slow link from delaying the end of a run, or from using up its data.

A learner whose last updates take longer than those of the others begins them that much earlier, so that all arrive
together. It then *stands by*, and trains again if the others leave or lose their work. Its link is kept free for that
moment: it is not asked for an update that would still be in transit (see ``Traffic.is_free``).

If the others could repeat a learner's work before it arrives, it is *too late*. Like any learner that cannot help, it
then gets no data, and nothing waits for it. It takes part again if its link improves or the others leave.

The estimates are in delivery_times.py.
"""

from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.messages import Send, Stop
from hf_diloco.protocol.schedule import NEGLIGIBLE_SHARE
from hf_diloco.protocol.syncer.ending.delivery_times import DeliveryTimes
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, LINKED, MAY_TRAIN, Activity, Event, Instruction
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.progress.workload import Workload
from hf_diloco.protocol.syncer.transfers.traffic import Traffic


class Deliveries:
    """Tells each learner whether to train on, stand by or stop."""

    def __init__(self, members: Members, traffic: Traffic, workload: Workload, times: DeliveryTimes) -> None:
        self._members = members
        self._traffic = traffic
        self._workload = workload
        self._times = times

    def instruct(self, member: Member, now: float, *, is_waiting: bool, has_step_left: bool) -> Send | None:
        """Decide whether a learner that has just reported trains on, stands by or stops.

        In a run by epochs, its leases decide instead.

        Args:
            member: The learner.
            now: Seconds on a monotonic clock.
            is_waiting: Whether it waits for this decision.
            has_step_left: Whether the run has enough tokens left for another step of it.
        """
        is_by_epochs = self._workload.length.unit is Unit.EPOCHS
        if is_by_epochs or member.instruction not in MAY_TRAIN or member.activity in FINISHED:
            return None
        is_done = is_waiting and (not has_step_left or self._is_rest_negligible(member))
        if is_done and not self.at_risk(now):
            return _stop(member)
        is_spared = is_done or self._leaves_rest_to_others(member, now)
        member.transition(Event.SPARED if is_spared else Event.NEEDED)
        if is_spared and is_waiting and member.activity is not Activity.STANDING_BY:
            member.transition(Event.STANDS_BY)
            member.begin_delivery(now)
        return None

    def needs_trial_step(self, member: Member, now: float) -> bool:
        """Return whether a new learner on a fast link should show its speed, in case it can overtake a slow upload."""
        if member.steps or member.upload_meter.is_probing or self._times.has_slow_upload(member):
            return False
        return any(map(self._times.has_slow_upload, self.at_risk(now)))

    def precedes_final_rounds(self, member: Member) -> bool:
        """Return whether a learner that has finished should begin its last updates without waiting for the others."""
        was_stopped_early = member.instruction is Instruction.STOP and self._traffic.upload_seconds(member) > 0
        return was_stopped_early or self._times.has_slow_upload(member) or not self._traffic.is_awaited(member)

    def is_due_after_last_step(self, member: Member) -> bool:
        """Return whether a site needs a merge while it trains on after the global step has stopped."""
        if not member.is_site or member.global_step < self._workload.last_step or member.to_merge:
            return False
        interval = self._traffic.plan.interval
        is_merging = any(held.awaits_merge for held in member.fragments)
        has_interval = member.steps - member.settled_steps >= interval
        return has_interval and not is_merging and member.can_help and self._traffic.is_awaited(member)

    def stop_if_delivered(self, now: float) -> list[Send]:
        """Stop the learners that stand by, if a merge has secured the last tokens of the run."""
        spared = [member for member in self._members.connected() if member.instruction is Instruction.STAND_BY]
        if not spared or self.at_risk(now):
            return []
        return [_stop(member) for member in spared if self._is_rest_negligible(member)]

    def _leaves_rest_to_others(self, member: Member, now: float) -> bool:
        if not member.can_help:
            return member.instruction is Instruction.STAND_BY
        if member.is_site:
            return False
        # It completes the step that it has begun.
        return self._times.steps_left(member, now) < 2

    def _is_rest_negligible(self, member: Member) -> bool:
        """Return whether the tokens that are left are not worth another delivery by a learner that stands by."""
        if member.activity is not Activity.STANDING_BY or self._workload.length.unit is Unit.STEPS:
            return False
        rounding = sum(map(self._workload.share_of_step, self._members.present)) / 2
        delivery = self._workload.share_per_second(member) * self._times.delivery_seconds(member)
        return self._workload.share_left(member) <= max(rounding, min(delivery, NEGLIGIBLE_SHARE))

    def at_risk(self, now: float) -> list[Member]:
        """Return the learners with steps that the run counts on, and would repeat if they never arrive.

        A run that has only ever had one learner ends with that learner's last step, as plain training does,
        unless the steps of an outage have yet to be accepted.
        """
        helping = [member for member in self._members.expected(now) if member.can_help]
        if len(self._members) == 1:
            helping = [member for member in helping if member.connection in LINKED and _has_backlog(member)]
        return [member for member in helping if self._has_work_at_risk(member, now)]

    def _has_work_at_risk(self, member: Member, now: float) -> bool:
        if member.connection not in LINKED:
            # The steps that it reported to an earlier syncer are known only from its account.
            num_counted = self._workload.recorded.tokens.pending.get(member.learner_id, 0)
            is_counted_on = self._workload.length.unit.follows_tokens and not member.incarnation and num_counted > 0
            return is_counted_on or member.settled_steps < member.steps
        is_training = member.activity is Activity.ACTIVE and member.present(now)
        may_be_slow = self._traffic.upload_seconds(member) > 0 or member.upload_meter.is_probing
        return (may_be_slow or _has_backlog(member)) and (is_training or member.num_undelivered > 0)


def _has_backlog(member: Member) -> bool:
    """Return whether a learner holds steps of an outage. They may be much of the run, and may yet be rejected."""
    return member.settled_steps < member.steps_at_return


def _stop(member: Member) -> Send:
    member.transition(Event.STOP_SENT)
    return Send((member.learner_id,), Stop(reason="the run has trained its tokens"))
