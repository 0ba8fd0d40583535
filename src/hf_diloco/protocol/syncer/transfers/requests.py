"""Requests updates from learners, each in the format and at the time that its link allows."""

import math
from collections.abc import Collection, Iterable
from dataclasses import replace

from hf_diloco.core.encodings import encoding_of
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import NO_ROUND, Ask, Send, SendProbes, UpdateRefused, Version
from hf_diloco.protocol.syncer.membership.member_states import Activity
from hf_diloco.protocol.syncer.membership.members import LATE, Member, Request
from hf_diloco.protocol.syncer.merging.due_fragments import DueFragments
from hf_diloco.protocol.syncer.merging.shares import WorkShares
from hf_diloco.protocol.syncer.transfers.link_policy import MAX_STRETCH, accepts_late_updates
from hf_diloco.protocol.syncer.transfers.traffic import Traffic

ANSWER_STEPS = 2  # until a learner has certainly read a fragment: the request may just miss the end of a step
_MAX_WAIT = 0.25  # of an interval, for which an update that was requested ahead of time waits for its round


class Requests:
    """Builds ``Ask`` messages, and keeps ``Member.requests`` up to date."""

    def __init__(self, config: SyncerConfig, traffic: Traffic, shares: WorkShares) -> None:
        self._shares = shares
        self._config = config
        self._traffic = traffic

    def send(self, members: Iterable[Member], deadlines: Iterable[float], ask: Ask, now: float) -> list[Send]:
        """Record a request to each of ``members``, and return it with their formats and intervals filled in."""
        recipients: dict[Ask, list[int]] = {}
        num_tokens = self._shares.num_tokens[ask.fragment_index]
        for member, deadline in zip(members, deadlines, strict=True):
            own = self._addressed(ask, member, now)
            upload_seconds = self._traffic.upload_seconds(member)
            request = Request(ask.round, now, member.steps, num_tokens, upload_seconds, deadline, own.version)
            member.requests[ask.fragment_index] = request
            recipients.setdefault(own, []).append(member.learner_id)
        return [Send(tuple(learner_ids), message) for message, learner_ids in recipients.items()]

    def _addressed(self, ask: Ask, member: Member, now: float) -> Ask:
        plan = self._traffic.upload_plan(member)
        interval = max(plan.interval, self._traffic.min_interval)
        encoding = encoding_of(plan.wire_format, self._config)
        return replace(
            ask,
            version=self._needed_version(ask, member),
            wire_format="" if encoding == self._config.wire_format else encoding,
            interval_steps=math.ceil(interval) if interval > self._config.sync_every else 0,
            asked_at=now,
            slowdown=self._traffic.slowdown(member),
        )

    def _needed_version(self, ask: Ask, member: Member) -> Version:
        """Return the version that a learner has to download before it answers, in case it has diverged.

        On a slow link, a last update does not wait for a second download in a row, which would arrive just as outdated.
        """
        if member.activity is Activity.ACTIVE or not self._traffic.has_slow_download(member):
            return ask.version
        held = member.fragments[ask.fragment_index]
        just_applied = held.version if member.last_applied == ask.fragment_index else None
        return held.in_flight or just_applied or ask.version

    def keep_if_in_transit(self, member: Member, fragment_index: int) -> bool:
        """Keep the request of a closing round if the link is what delays the update, and return whether it was kept.

        Otherwise the request is withdrawn, and the learner's next update includes the same steps.
        """
        request = member.requests[fragment_index]
        if request.is_late:
            return True
        was_read = member.steps >= request.steps + ANSWER_STEPS + member.apply_lag_steps
        is_measured = member.upload_meter.seconds_per_byte is not None
        if accepts_late_updates(self._config) and is_measured and (was_read or request.upload_seconds):
            member.requests[fragment_index] = request._replace(deadline=LATE)
            return True
        del member.requests[fragment_index]
        return False

    def probe(self, member: Member, outer_step: int) -> list[Send]:
        """Measure the link of a learner that cannot help again, if that is due."""
        is_due = outer_step >= member.probed_at + MAX_STRETCH * self._traffic.plan.interval
        if not (is_due and member.upload_meter.expect_probes()):
            return []
        member.probed_at = outer_step
        return [Send((member.learner_id,), SendProbes())]

    def discard_work(self, member: Member) -> list[Send]:
        """Have a learner that cannot help discard any work that it waits with."""
        has_work = bool(member.to_merge) and member.steps > member.discarded_steps
        member.to_merge.clear()
        if not has_work:
            return []
        member.discarded_steps = member.steps
        refusal = UpdateRefused(
            round=NO_ROUND,
            fragment_index=0,
            reason=member.standing.reason,
            start_over=True,
            discard_reason=member.standing.discard_reason,
        )
        return [Send((member.learner_id,), refusal)]

    def choose_ahead(self, member: Member, askable: Collection[int], due: DueFragments, outer_step: int) -> int | None:
        """Choose a fragment whose update, if it is requested now, arrives just before the fragment's next round.

        Each fragment is chosen once before any is chosen again.
        """
        if member.activity is not Activity.ACTIVE:  # its last updates do not age, and are merged on arrival
            return min(member.to_merge.intersection(askable), default=None)
        if all(index in member.asked_ahead or not held.reachable for index, held in enumerate(member.fragments)):
            member.asked_ahead.clear()
        answer_steps = ANSWER_STEPS * member.step_seconds / self._traffic.step_seconds
        transit_seconds = max(self._traffic.upload_seconds(member), member.return_trip_seconds.get())
        lead_steps = answer_steps + transit_seconds / self._traffic.step_seconds
        waits = [
            ((due.steps_until(index, outer_step) - lead_steps) % due.interval, index)
            for index in askable
            if index not in member.asked_ahead
        ]
        wait_steps, index = min(waits, default=(math.inf, 0))
        if wait_steps > max(_MAX_WAIT * due.interval, answer_steps):
            return None
        member.asked_ahead.add(index)
        return index
