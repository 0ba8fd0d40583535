"""Keeps the link plan up to date with the measurements, and tracks when each learner's link is free."""

import heapq
import math
from collections.abc import Iterable, Sequence

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.link_meter import NOISE_SECONDS
from hf_diloco.protocol.messages import Message, Probe, Stamped
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, MAY_TRAIN, Activity, Connection, Standing
from hf_diloco.protocol.syncer.membership.members import Member, Members, combined_work
from hf_diloco.protocol.syncer.transfers.copy_pace import CopyPace, slowdown_of
from hf_diloco.protocol.syncer.transfers.link_policy import (
    MAX_LOAD,
    LinkPlan,
    LinkSteps,
    UploadPlan,
    accepts_late_updates,
    allows_lagging,
    finest_format,
    finest_formats,
    plan_links,
    relative_size,
)

_MIN_MODEL_SECONDS = 1.0  # a link that transfers the model in bf16 faster than this counts as unlimited
_TOLERANCE = 0.08  # smaller changes of a measurement are ignored; the plan leaves more room than this on each link


class Traffic:
    """Applies :func:`plan_links` to the learners that are connected.

    Attributes:
        plan: The choices in effect.
        step_seconds: The step time that the plan assumes.
        min_interval: The lower limit of the merge interval, in steps.
        slow_links: The learners whose links need too many merge intervals for an update.
    """

    def __init__(self, config: SyncerConfig, members: Members) -> None:
        self.plan = LinkPlan(config.wire_format, config.sync_every)
        self.step_seconds = 1.0
        self.min_interval = 0.0
        self.copies = CopyPace(config)
        self.slow_links: set[int] = set()
        self._interval: float = config.sync_every  # at present
        self._config = config
        self._members = members
        self.model_bytes = 0  # in bf16
        self._num_parameters = 0  # that the model stands for
        self._links: dict[int, LinkSteps] = {}
        self._rates: dict[int, float] = {}
        self._planned_for: object = None  # the arguments of the last `plan_links`
        self._refreshed_for: tuple[int, list[int]] | None = None  # the outer step and the pace candidates

    def set_model(self, shapes: Iterable[Sequence[int]], size_factor: float = 1.0) -> None:
        """Set the size of the model from the shapes of its trainable tensors and ``Hello.size_factor``."""
        self.model_bytes = 2 * sum(math.prod(shape) for shape in shapes)
        self._num_parameters = round(size_factor * self.model_bytes / 2)

    def record(self, member: Member, message: Message, now: float) -> None:
        """Record what the arrival of a message says about a learner's link."""
        was_kept = member.is_kept
        member.upload_meter.record(message, now)
        if isinstance(message, Stamped) and message.stamp is not None:
            member.download_seconds_per_byte = message.stamp.download_seconds_per_byte
        if isinstance(message, Probe):
            self._refreshed_for = None  # the learner must not be asked before it has a plan
        if was_kept and not member.is_kept:
            self._refreshed_for = None  # nor be judged by the plan for its former link

    def is_planned_for(self, outer_step: int) -> bool:
        """Return whether the plan was made at this step, and no message has outdated it."""
        return self._refreshed_for is not None and self._refreshed_for[0] == outer_step

    def refresh(self, outer_step: int, wanted_interval: float) -> None:
        """Plan again if the links have changed. ``wanted_interval`` is the merge interval on unlimited links."""
        if self._members.suspended_until is not None:
            return  # the slowest learner is the last to leave, which must not make it the one that sets the pace
        candidates = [member.learner_id for member in self._members.pace_candidates]
        if self._refreshed_for == (outer_step, candidates):
            return
        self._refreshed_for = outer_step, candidates
        if step_times := [member.step_seconds for member in self._members.pace_candidates if member.steps]:
            self.step_seconds = heapq.nsmallest(self._config.min_quorum, step_times)[-1]
        # The steps of a slower machine would allow finer formats, which must not delay the last updates of a fast one.
        delivering = [
            member for member in self._members.present if member.num_undelivered and self.upload_seconds(member)
        ]
        self.step_seconds = min([self.step_seconds, *(member.step_seconds for member in delivering)])
        measured = [member for member in self._members.connected() if not member.upload_meter.is_probing]
        links = {member.learner_id: self._link_steps(member) for member in measured}
        idle = links.keys() - candidates
        work = combined_work(self._members.pace_candidates)
        self._rates = {who: _steady(rate, self._rates.get(who, 0.0)) for who, rate in work.rates.items()}
        kept = {member.learner_id for member in measured if member.is_kept}
        had_others = len(self._members) > 1
        arguments = links, wanted_interval, idle, self._rates, kept, had_others
        if arguments != self._planned_for:
            self._links = links
            self._planned_for = arguments
            self.plan = plan_links(
                self._config,
                links,
                self.plan,
                wanted_interval,
                idle,
                num_parameters=self._num_parameters,
                rates=self._rates,
                kept=kept,
                had_others=had_others,
            )
        self.slow_links = {member.learner_id for member in measured if self._is_slow(member)}
        well_linked = [one for one in self._members.pace_candidates if one.steps and self.upload_plan(one).is_awaited]
        self.copies.refresh(well_linked, self.step_seconds, max(wanted_interval, self.plan.min_interval))
        min_interval = max(self.plan.min_interval, self.copies.min_interval)
        if self._config.is_automatic("sync_every"):
            self.min_interval = min_interval
        self._interval = max(wanted_interval, min_interval)

    def _is_slow(self, member: Member) -> bool:
        speedup = self.upload_plan(member).needed_speedup
        if speedup is None:
            return False
        # Discarded work is lost, so one stalled update counts only by its share of the whole model.
        share = member.upload_meter.num_full_transfers(len(member.fragments)) / len(member.fragments)
        return member.standing is Standing.TOO_SLOW or speedup * share > 1

    def _link_steps(self, member: Member) -> LinkSteps:
        upload = self.model_seconds(member.upload_meter.seconds_per_byte) / self.step_seconds
        download = self.model_seconds(member.download_seconds_per_byte) / self.step_seconds
        if member.download_seconds_per_byte is None:
            download = upload
        before = self._links.get(member.learner_id, LinkSteps())
        return LinkSteps(_steady(upload, before.upload), _steady(download, before.download))

    def model_seconds(self, seconds_per_byte: float | None) -> float:
        """Return the time to transfer the model in bf16, or 0 if it is unknown or a busy host could explain it."""
        seconds = self.model_bytes * (seconds_per_byte or 0.0)
        return seconds if seconds > max(_MIN_MODEL_SECONDS, NOISE_SECONDS * self._config.num_fragments) else 0.0

    def upload_plan(self, member: Member) -> UploadPlan:
        """Return the choices for a learner."""
        return self.plan.uploads.get(member.learner_id) or UploadPlan(self._config.wire_format, self.plan.interval)

    def has_provisional_plan(self, member: Member) -> bool:
        """Return whether a learner's next report will either set it aside for its link, or fit the plan to it."""
        is_training = member.activity is Activity.ACTIVE and not member.to_merge
        return is_training and member.learner_id in self.slow_links and member.throughput.is_settled

    def upload_seconds(self, member: Member) -> float:
        """Return how long a learner's next update will occupy its link."""
        seconds = self.model_seconds(member.upload_meter.seconds_per_byte)
        return seconds and seconds * relative_size(self.upload_plan(member).wire_format) / self._config.num_fragments

    def slowdown(self, member: Member) -> float:
        """Return ``Ask.slowdown``. The fastest learner has none, although the plan follows its step time only later."""
        has_faster = any(other.step_seconds < member.step_seconds for other in self._members.pace_candidates)
        return slowdown_of(member, self.step_seconds) if has_faster else 1.0

    def is_awaited(self, member: Member) -> bool:
        """Return whether a learner is asked when a round opens, as opposed to ahead of time."""
        if member.connection is Connection.LEAVING or not self._members.working:
            return member.can_help
        if not self.copies.keeps_up(member) and accepts_late_updates(self._config):
            return False
        return not member.upload_meter.is_probing and self.upload_plan(member).is_awaited

    def is_free(self, member: Member, now: float, num_planned: int = 0) -> bool:
        """Return whether an update that is requested now, after ``num_planned`` others, would not wait for the link.

        Nor may it make the learner's last updates wait, which include the same fragment again.
        """
        if member.upload_meter.is_probing and member.connection is not Connection.LEAVING:
            return False  # the update would queue behind the probes, and in a format that may be far too large
        if member.to_merge or member.activity in FINISHED:
            return True  # without further steps, an update does not age
        upload_seconds = self.upload_seconds(member)
        backlog_seconds = member.backlog_seconds(now) + num_planned * upload_seconds
        is_training = member.activity is Activity.ACTIVE and member.instruction in MAY_TRAIN
        if is_training and member.seconds_left < max(backlog_seconds, member.step_seconds) + upload_seconds:
            return False
        return backlog_seconds <= (self._config.overlap_steps + member.apply_lag_steps) * member.step_seconds

    def download_fits(self, member: Member, size: float) -> bool:
        """Return whether a learner can download this multiple of the model in bf16 between two merges."""
        return self._link_steps(member).download_fits(size, self._interval)

    def has_slow_download(self, member: Member) -> bool:
        """Return whether a learner that misses a merge lags, because whole fragments would take too long."""
        return allows_lagging(self._config) and not self.download_fits(member, relative_size("fp32"))

    def download_format(self, member: Member) -> str:
        """Return the format of a lagging learner's downloads."""
        if not self._config.is_automatic("wire_format"):
            return self._config.wire_format
        limit = finest_formats(self._config, self._num_parameters).download
        return finest_format(self._link_steps(member).download / self._interval, limit=limit)

    def is_download_free(self, member: Member) -> bool:
        """Return whether a lagging learner should be sent another fragment before its next acknowledgement."""
        model_steps = self._link_steps(member).download * relative_size(self.download_format(member))
        fragment_seconds = model_steps * self.step_seconds / self._config.num_fragments
        gap_seconds = (self._config.overlap_steps + member.apply_lag_steps) * member.step_seconds
        num_in_flight = sum(held.in_flight is not None for held in member.fragments)
        # Sending a fragment before the previous one is acknowledged keeps the link busy, but the queued fragment gets
        # outdated and may delay a more urgent one. So only one is sent at a time if the gap between two is affordable.
        # A learner that has stopped training acknowledges at once, so its real gap is shorter than `gap_seconds`.
        max_gap_share = 1.0 if member.num_undelivered else 1 - MAX_LOAD
        if gap_seconds <= max_gap_share * fragment_seconds:
            return not num_in_flight
        return (num_in_flight - 1) * fragment_seconds <= gap_seconds

    def expected_bytes(self, num_steps: int, num_intervals: float) -> float:
        """Estimate what the connected learners transfer in the rest of a run, including the final merges."""
        num_models = 0.0
        for member in self._members.connected():
            formats = self.upload_plan(member).wire_format, self.plan.download_format
            for wire_format, model_steps in zip(formats, self._link_steps(member), strict=True):
                size = relative_size(wire_format)
                capacity = MAX_LOAD * num_steps / model_steps if model_steps else math.inf
                num_models += min(num_intervals * size, capacity) + size
        return num_models * self.model_bytes

    def needed_bytes_per_second(self, member: Member) -> float | None:
        """Return the download rate of a link that is sped up enough for a learner to help, if it cannot help now."""
        speedup = self.upload_plan(member).needed_speedup
        if member.can_help:
            return None
        return speedup / member.download_seconds_per_byte if speedup and member.download_seconds_per_byte else None


def _steady(measured: float, before: float) -> float:
    return before if math.isclose(measured, before, rel_tol=_TOLERANCE) else measured
