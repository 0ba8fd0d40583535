"""Estimates when the last updates of each learner would arrive, and what the others could train until then."""

import math
from typing import NamedTuple

from hf_diloco.algorithm.divergence import is_too_far_apart
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE
from hf_diloco.protocol.syncer.membership.member_states import WAITING, Activity, Connection
from hf_diloco.protocol.syncer.membership.members import IDLE_SECONDS, Member, Members
from hf_diloco.protocol.syncer.progress.workload import Workload
from hf_diloco.protocol.syncer.transfers.link_policy import accepts_late_updates
from hf_diloco.protocol.syncer.transfers.traffic import Traffic


class _Successors(NamedTuple):
    """The learners that train on while another delivers its last updates, and how far they advance the run."""

    members: list[Member]
    work: float


class DeliveryTimes:
    """Estimates how much more each learner can train. Amounts of work are shares of the run."""

    def __init__(self, config: SyncerConfig, members: Members, traffic: Traffic, workload: Workload) -> None:
        self._config = config
        self._members = members
        self._traffic = traffic
        self._workload = workload

    @property
    def _unit(self) -> Unit:
        return self._workload.length.unit

    def record_step(self, member: Member, now: float) -> None:
        """Update what follows from a learner's new step."""
        if member.first_global_step is None:
            member.first_global_step = member.global_step - member.steps
        if member.can_help and self._is_quickest(member):
            member.quickest_at_step = member.steps
        member.delivery_seconds = self.delivery_seconds(member)
        self.estimate_end(member, now)

    def estimate_end(self, member: Member, now: float) -> None:
        """Update ``Member.seconds_left`` after a step, or after the learner's link was measured."""
        is_needed = member.steps > 0 and self.has_slow_upload(member) and not member.is_site
        seconds = self._seconds_left(member, now) if is_needed else math.inf
        if 0 < seconds < math.inf and self._would_end_apart(member, seconds):
            seconds = math.inf  # another merge is worth the delay
        member.seconds_left = seconds

    def _would_end_apart(self, member: Member, seconds: float) -> bool:
        """Return whether a learner could no longer be averaged in after training for this long without a merge."""
        num_unmerged = member.steps - member.settled_steps
        num_apart = num_unmerged + math.ceil(seconds / member.step_seconds)
        return len(self._members) > 1 and is_too_far_apart(member.global_step - num_unmerged, num_apart, 0)

    def _seconds_left(self, member: Member, now: float) -> float:
        """Return how long a learner will train until it stands by, or the work is used up."""
        workload = self._workload
        others = [other for other in self._members.working if other is not member]
        if self._unit is Unit.EPOCHS:
            others = [other for other in others if workload.shares_data(member, other)]
        work = workload.share_left(member) - self._successors(member, now).work
        if workload.share() < 1:  # otherwise it is about to be stopped
            work += min(map(workload.share_behind, (member, *others)))
        per_second = workload.length.combined(map(workload.share_per_second, (member, *others)))
        return max(work, 0.0) / per_second if per_second else math.inf

    def steps_left(self, member: Member, now: float) -> float:
        """Return how many more steps a learner can take without delaying the end."""
        workload, successors = self._workload, self._successors(member, now)
        # It would leave its last step to learners that must first take all those by which their clocks are behind.
        if not successors.work and all(map(workload.share_behind, successors.members)):
            return math.inf
        per_second = workload.length.combined(map(workload.share_per_second, (member, *successors.members)))
        seconds = (workload.share_left(member) - successors.work) / per_second
        backlog_seconds = member.backlog_seconds(now)
        if member.activity is Activity.ACTIVE and not self._would_end_apart(member, backlog_seconds):
            seconds = max(seconds, backlog_seconds)  # its last updates could not begin any sooner
        return seconds / (member.step_seconds if member.steps else self._traffic.step_seconds)

    def _successors(self, member: Member, now: float) -> _Successors:
        seconds = self.delivery_seconds(member)
        # Learners that wait for data take whatever returns to the pool, such as discarded work. They are compared
        # without the additions below, so that no two of them leave the work to each other.
        quicker = [other for other in self._quicker(member, seconds, now) if other.activity in WAITING]
        # A link that learners share seems faster during a delivery, because the others keep it free for their own.
        if member.activity in WAITING and member.steps > member.discarded_steps:
            seconds = max(seconds, member.delivery_seconds)
        if member.activity in WAITING:  # more steps would need another delivery after the present one
            seconds += self._upload_seconds(member, member.num_undelivered)
        quicker += [other for other in self._quicker(member, seconds, now) if other.activity is Activity.ACTIVE]
        advances = (self._advance_within(seconds, other) for other in quicker)
        work = self._workload.length.combined((0.0, *advances))
        return _Successors(quicker, work and max(work - self._doubtful_work(member), 0.0))

    def _doubtful_work(self, member: Member) -> float:
        """Return the work that would be repeated if the links that are being measured turned out too slow."""
        if self._unit is Unit.STEPS:
            return 0.0
        probing = [other for other in self._members.present if other.upload_meter.is_probing]
        peers = [other for other in probing if self._workload.shares_data(member, other)]
        return sum((other.steps - other.settled_steps) * self._workload.share_of_step(other) for other in peers)

    def is_too_late(self, member: Member, now: float) -> bool:
        """Return whether the others could repeat a learner's work, and do the rest, before its updates arrive."""
        seconds = self.delivery_seconds(member)
        quicker = [other for other in self._quicker(member, seconds, now) if self._covers_steps(other, member)]
        if not quicker:
            return False
        work = self._workload.share_left(member)
        if member.can_help and member.steps:
            work += max(member.steps - member.settled_steps, 0) * self._workload.share_of_step(member)
            if member.activity is not Activity.ACTIVE:
                seconds = self._upload_seconds(member, _num_unsent(member))
        return self._workload.length.combined(self._work_within(seconds, other) for other in quicker) > work

    def _covers_steps(self, other: Member, member: Member) -> bool:
        """Return False if ``member`` holds steps that used up the schedule without ``other``. Nobody repeats those."""
        if self._unit is not Unit.STEPS or not (member.can_help and member.steps):
            return True
        num_unmerged = member.steps - member.settled_steps
        num_together = max(member.global_step - (other.first_global_step or 0), 0)
        num_spent = max(member.quickest_at_step - member.settled_steps, num_unmerged - num_together)
        return num_spent * self._workload.share_of_step(member) <= LENGTH_TOLERANCE

    def _is_quickest(self, member: Member) -> bool:
        """Return whether a learner works alone, or only beside others whose links are at least as slow."""
        upload_seconds = self._traffic.upload_seconds
        others = (other for other in self._members.working if other is not member)
        return all(0 < upload_seconds(member) <= upload_seconds(other) for other in others)

    def has_slow_upload(self, member: Member) -> bool:
        """Return whether a learner's last updates take long enough to be timed."""
        return self._is_worth_timing(self._traffic.upload_seconds(member))

    def _is_worth_timing(self, seconds: float) -> bool:
        """Return whether a transfer outlasts the steps that a merge overlaps with, and may begin ahead of others."""
        return seconds > self._config.overlap_steps * self._traffic.step_seconds and accepts_late_updates(self._config)

    def _quicker(self, member: Member, seconds: float, now: float) -> list[Member]:
        """Return the others that could deliver the work of ``member`` in under ``seconds``, if they are a quorum."""
        if not self._is_worth_timing(seconds):
            return []
        # A learner that is set aside does not return for a pause or a reconnection of the others.
        others = self._members.expected(now)
        if member.can_help:
            others = [other for other in self._members.connected() if _pause_seconds(other, now) < seconds]
        others = [other for other in others if other is not member and _takes_work(other)]
        quicker = [other for other in others if self.delivery_seconds(other) + self._lead_seconds(other) < seconds]
        quicker = [other for other in quicker if self._workload.shares_data(member, other)]
        return quicker if len(quicker) >= self._config.min_quorum else []

    def _lead_seconds(self, member: Member) -> float:
        """Return by how much a learner must be quicker to take over any work, since it trains in whole steps."""
        return self._config.overlap_steps * max(member.step_seconds, self._traffic.step_seconds)

    def delivery_seconds(self, member: Member) -> float:
        """Return how long a learner's link needs to deliver an update of every fragment."""
        return self._upload_seconds(member, len(member.fragments))

    def _upload_seconds(self, member: Member, num_updates: int) -> float:
        return self._traffic.upload_seconds(member) * member.upload_meter.num_full_transfers(num_updates)

    def _advance_within(self, seconds: float, member: Member) -> float:
        """Return how far a learner can advance the run in the given time."""
        return max(self._work_within(seconds, member) - self._workload.share_behind(member), 0)

    def _work_within(self, seconds: float, member: Member) -> float:
        """Return the work that a learner can train and deliver in the given time."""
        return self._workload.share_per_second(member) * max(seconds - self.delivery_seconds(member), 0)


def _num_unsent(member: Member) -> int:
    """Count a learner's last updates without one that may be about to arrive, unless all wait for downloads."""
    is_blocked = not member.requests and all(member.fragments[index].awaits_merge for index in member.to_merge)
    return member.num_undelivered if is_blocked else member.num_undelivered - 1


def _takes_work(member: Member) -> bool:
    """Return whether a learner has a known speed and link, and trains whatever is left."""
    is_measured = member.tokens > 0 and not member.upload_meter.is_probing
    return is_measured and member.takes_work and member.connection is not Connection.LEAVING


def _pause_seconds(member: Member, now: float) -> float:
    """Return how much longer a learner is expected to pause, as for an evaluation: as long as it already has."""
    if member.present(now):
        return 0.0
    is_alive = now < member.alive_at + IDLE_SECONDS
    return now - (member.progressed_at or member.linked_at) if is_alive else math.inf
