"""Keeps the link plan up to date with the measurements, and tracks when each learner's link is free."""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection, Iterable, Sequence

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.link_meter import NOISE_SECONDS
from hf_diloco.protocol.messages import Message, Probe, Stamped, Version
from hf_diloco.protocol.syncer.link_policy import (
    ORDINARY_DOWNLOAD,
    LinkPlan,
    LinkSteps,
    Role,
    UploadPlan,
    plan_links,
    relative_size,
)
from hf_diloco.protocol.syncer.member_states import FINISHED, OUT_OF_WORK
from hf_diloco.protocol.syncer.members import Member, Members

_MIN_MODEL_SECONDS = 1.0  # a link that transfers the model in bf16 faster than this counts as unlimited
_CATCH_UP_LOAD = 0.5  # the part of its download that new merges take while a learner catches up
_TOLERANCE = 0.08  # smaller changes of a measurement are ignored; the plan leaves more room than this on each link


class Traffic:
    """Applies :func:`plan_links` to the learners that are connected.

    Attributes:
        plan: The choices in effect.
        step_seconds: The step time that the plan assumes.
        min_interval: The lower limit of the merge interval, in steps.
    """

    def __init__(self, config: SyncerConfig, members: Members) -> None:
        self.plan = LinkPlan(config.wire_format, config.sync_every)
        self.step_seconds = 1.0
        self.min_interval = 0.0
        self._config = config
        self._members = members
        self._model_bytes = 0  # in bf16
        self._links: dict[int, LinkSteps] = {}
        self._planned_for: object = None  # the arguments of the last `plan_links`
        self._refreshed_for: tuple[int, list[int]] | None = None  # the outer step and the present learners

    def set_model(self, shapes: Iterable[Sequence[int]]) -> None:
        """Set the size of the model from the shapes of its trainable tensors."""
        self._model_bytes = 2 * sum(math.prod(shape) for shape in shapes)

    def record(self, member: Member, message: Message, now: float) -> None:
        """Record what the arrival of a message says about a learner's link."""
        member.upload_meter.record(message, now)
        if isinstance(message, Stamped) and message.stamp is not None:
            member.download_seconds_per_byte = message.stamp.download_seconds_per_byte
        if isinstance(message, Probe):
            self._refreshed_for = None  # the learner must not be asked before it has a plan

    def refresh(self, outer_step: int, wanted_interval: float) -> None:
        """Plan again if the links have changed. ``wanted_interval`` is the merge interval on unlimited links."""
        working = [
            member for member in self._members.present if member.activity not in OUT_OF_WORK
        ] or self._members.present
        present = [member.learner_id for member in working]
        if self._refreshed_for == (outer_step, present):
            return
        self._refreshed_for = outer_step, present
        if step_times := [member.step_seconds for member in working if member.steps]:
            self.step_seconds = heapq.nsmallest(self._config.min_quorum, step_times)[-1]
        measured = [member for member in self._members.connected() if not member.upload_meter.is_probing]
        links = {member.learner_id: self._link_steps(member) for member in measured}
        idle = links.keys() - present
        if (links, wanted_interval, idle) != self._planned_for:
            self._links = links
            self._planned_for = links, wanted_interval, idle
            self.plan = plan_links(self._config, links, self.plan, wanted_interval, idle)
        if self._config.is_automatic("sync_every"):
            self.min_interval = max([self.plan.min_interval, *map(self._catch_up_interval, measured)])

    def _catch_up_interval(self, member: Member) -> float:
        """Return the interval at which a learner that has joined late or fallen behind has the room to catch up."""
        download_steps = self._links[member.learner_id].download * relative_size(self.plan.download_format)
        if not download_steps or self.upload_plan(member).role is Role.TOO_SLOW or not member.is_catching_up:
            return 0.0
        return download_steps / _CATCH_UP_LOAD

    def _link_steps(self, member: Member) -> LinkSteps:
        upload = self.model_seconds(member.upload_meter.seconds_per_byte) / self.step_seconds
        download = self.model_seconds(member.download_seconds_per_byte) / self.step_seconds
        if member.download_seconds_per_byte is None:  # assume a symmetric link, but do not slow the run for a guess
            download = min(upload, ORDINARY_DOWNLOAD * self._config.sync_every)
        before = self._links.get(member.learner_id, LinkSteps())
        return LinkSteps(_steady(upload, before.upload), _steady(download, before.download))

    def model_seconds(self, seconds_per_byte: float | None) -> float:
        """Return the time to transfer the model in bf16, or 0 if it is unknown or a busy host could explain it."""
        seconds = self._model_bytes * (seconds_per_byte or 0.0)
        return seconds if seconds > max(_MIN_MODEL_SECONDS, NOISE_SECONDS * self._config.num_fragments) else 0.0

    def upload_plan(self, member: Member) -> UploadPlan:
        """Return the choices for a learner."""
        return self.plan.uploads.get(member.learner_id) or UploadPlan(self._config.wire_format, self.plan.interval)

    def upload_seconds(self, member: Member) -> float:
        """Return how long a learner's next update will occupy its link."""
        seconds = self.model_seconds(member.upload_meter.seconds_per_byte)
        return seconds and seconds * relative_size(self.upload_plan(member).wire_format) / self._config.num_fragments

    def is_awaited(self, member: Member) -> bool:
        """Return whether a learner is asked when a round opens, as opposed to ahead of time."""
        if member.to_merge or member.activity in OUT_OF_WORK:
            return True
        return not member.upload_meter.is_probing and self.upload_plan(member).role is Role.AWAITED

    def is_free(self, member: Member, now: float, num_planned: int = 0) -> bool:
        """Return whether an update that is requested now, after ``num_planned`` others, would not wait for the link."""
        if member.to_merge or member.activity in FINISHED:
            return True  # without further steps, an update does not age
        backlog_seconds = num_planned * self.upload_seconds(member)
        if member.requests:
            first, *others = member.requests.values()
            started_at = max(first.asked_at + member.step_seconds, member.answered_at)
            backlog_seconds += min(max(started_at + first.upload_seconds - now, 0.0), first.upload_seconds)
            backlog_seconds += sum(request.upload_seconds for request in others)
        return backlog_seconds <= (self._config.overlap_steps + member.apply_lag_steps) * member.step_seconds

    def limit_catch_up(
        self, member: Member, outdated: Collection[int], previous: Sequence[Version | None]
    ) -> Collection[int]:
        """Return the ``outdated`` fragments to send now. A slow link catches up on one at a time.

        Otherwise each would be out of date again by the time it had passed the queue. The fragment that is least behind
        goes first, since it still gets by with a few differences, unless the learner can never catch up on all of them.
        """
        download_steps = self._links.get(member.learner_id, LinkSteps()).download
        if 2 * download_steps <= self.plan.interval or member.activity in FINISHED or not member.healed:  # in fp32
            return outdated
        fragments = member.fragments
        behind = [index for index in outdated if not fragments[index].accepts_difference(previous[index])]
        selected = [index for index in outdated if index not in behind]
        if behind and not member.is_catching_up:
            choose = min if self.upload_plan(member).role is Role.TOO_SLOW else max
            selected.append(choose(behind, key=lambda index: fragments[index].version or Version(0, 0)))
        return selected

    def record_merge(self, fragment_index: int) -> None:
        """Count a merge as missed by the training learners that cannot follow the merges."""
        for member in self._members.present:
            if self.upload_plan(member).role is Role.TOO_SLOW:
                member.fragments[fragment_index].num_missed += 1

    def needed_bytes_per_second(self, member: Member) -> float | None:
        """Return the download rate that a learner needs to follow the merges, if its link is too slow for them."""
        if self.upload_plan(member).role is not Role.TOO_SLOW:
            return None
        return self._model_bytes / (self.plan.max_download_steps * self.step_seconds)


def _steady(measured: float, before: float) -> float:
    return before if math.isclose(measured, before, rel_tol=_TOLERANCE) else measured
