"""Decides what each learner downloads, and when.

A learner that *keeps up* receives the difference of every merge, and holds identical parameters to all that do. If it
misses some and its link is fast, it receives the whole fragment. On a slow link it *lags* instead: the syncer stores
the exact copy that the learner holds, and sends one rounded difference from that copy whenever the link is free. The
rounding error is part of the next difference. A learner that joins late starts in the same way, from the base model,
and one that returns after a stop from its checkpoint (see storage/global_model/starting_points.py).

A learner that joins with other weights, such as a periodic checkpoint's, first downloads the model in int8. If a
lagging learner's link has room to spare, it receives one exact fragment in each interval until it has caught up.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import EXACT_FORMAT, CatchUp, KeptCopies, Publication, Version
from hf_diloco.protocol.syncer.membership.member_states import LINKED
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.transfers.flow import Flow
from hf_diloco.protocol.syncer.transfers.link_policy import allows_lagging, relative_size
from hf_diloco.protocol.syncer.transfers.traffic import Traffic

# Differences grow with the root of the time, so beyond this, the error of int2 nears the change of a whole interval.
_MAX_COARSE_INTERVALS = 4


class Downloads:
    """Builds the publications that a learner lacks, given the ``current`` and ``previous`` version of each fragment."""

    def __init__(
        self,
        config: SyncerConfig,
        members: Members,
        flow: Flow,
        traffic: Traffic,
        current: Sequence[Version],
        previous: Sequence[Version | None],
    ) -> None:
        self._config = config
        self._members = members
        self._flow = flow
        self._traffic = traffic
        self._current = current
        self._previous = previous
        self._planned_formats: dict[int, str] = {}  # of each fragment's latest difference

    def begin(self, member: Member, outdated: Sequence[int], final: Collection[int]) -> list[Publication]:
        """Return the publications of those ``outdated`` fragments that can be sent now, and mark them as in flight."""
        publications = []
        for index in self._flow.select(member, outdated, self._previous):
            if publication := self._publication(member, index, is_final=index in final):
                held = member.fragments[index]
                held.in_flight = publication.version
                held.is_full_in_flight = not held.accepts_difference(self._previous[index])
                held.is_rounded = publication.catch_up is not None  # until the learner reports what it has received
                held.was_offered = True
                held.full_needed = False
                publications.append(publication)
        return publications

    def _publication(self, member: Member, index: int, *, is_final: bool) -> Publication | None:
        held = member.fragments[index]
        previous = self._previous[index]
        # The shard sends the full fragment instead if it no longer has all differences since `base`.
        base = None if previous is None or held.full_needed or held.is_rounded else held.version
        exact = Publication(
            fragment_index=index, version=self._current[index], base=base, merged_updates=(), closed_round=None
        )
        may_hold_base = held.version is None and allows_lagging(self._config) and self._traffic.model_bytes > 0
        if not held.was_offered and (previous is None or may_hold_base):
            return replace(exact, is_offer=True)
        if member.upload_meter.is_probing:  # a download in the wrong format could block its link for long
            return None
        if self._members.suspended_until is not None and self._traffic.has_slow_download(member):
            exact = replace(exact, is_kept=True)
        if held.accepts_difference(previous) and self._keeps_up(member, index) and not is_final:
            return exact
        # A joining learner is idle until it has all fragments, so it does not switch to exact ones halfway.
        joins_rounded = not member.healed and not is_final and any(one.is_rounded for one in member.fragments)
        if not (joins_rounded or self._traffic.has_slow_download(member)):
            return exact
        if not is_final and not self._traffic.is_download_free(member):
            return None
        if not is_final and self._has_room_for_exact(member, exact.version):
            member.made_exact_at = exact.version.outer_step
            return exact
        wire_format = EXACT_FORMAT if is_final else self._traffic.download_format(member)
        max_coarse_steps = int(_MAX_COARSE_INTERVALS * self._traffic.upload_plan(member).interval)
        catch_up = CatchUp(member.learner_id, wire_format, held.is_rounded, held.digest, max_coarse_steps)
        return replace(exact, base=held.version, catch_up=catch_up)

    def record_merge(self, index: int) -> None:
        """Remember the format of a fragment's next difference, because the plan may change before it is sent."""
        self._planned_formats[index] = self._traffic.plan.download_format

    def _keeps_up(self, member: Member, index: int) -> bool:
        """Return whether a learner could download the differences of all merges, if they were like this one."""
        wire_format = self._planned_formats.get(index, self._traffic.plan.download_format)
        return self._traffic.download_fits(member, relative_size(wire_format))

    def _has_room_for_exact(self, member: Member, version: Version) -> bool:
        """Return whether a learner that could keep up has the bandwidth for one whole fragment in this interval."""
        is_due = version.outer_step >= member.made_exact_at + self._traffic.plan.interval
        share = relative_size(self._traffic.plan.download_format) + relative_size("fp32") / len(self._current)
        return is_due and member.healed and self._traffic.download_fits(member, share)

    def kept_copies(self, index: int, in_step: Collection[int], now: float) -> KeptCopies | None:
        """Return who needs its copy of a fragment after a merge, which the learners ``in_step`` are waiting for."""
        if not allows_lagging(self._config):
            return None
        new, old = [], []
        expects_checkpoints = self._members.suspended_until is not None
        for member in self._members.values():
            held = member.fragments[index]
            if self._members.has_departed(member, now):
                continue
            if held.version is None:
                expects_checkpoints = True
            if held.is_rounded or (held.in_flight or held.version) != self._current[index]:
                old.append(member.learner_id)
                continue
            will_download = member.learner_id in in_step and self._keeps_up(member, index)
            if member.upload_meter.is_probing or (self._traffic.has_slow_download(member) and not will_download):
                new.append(member.learner_id)
        return KeptCopies(tuple(new), tuple(old), expects_checkpoints)

    def needs_final_rounding(self, index: int) -> bool:
        """Return whether a learner lags on a fragment, so that its exact download needs algorithm/grid.py."""
        for member in self._members.values():
            held = member.fragments[index]
            is_behind = (held.in_flight or held.version) not in (None, self._current[index], self._previous[index])
            may_lag = member.connection in LINKED and self._traffic.has_slow_download(member)
            if held.is_rounded or (may_lag and is_behind):
                return True
        return False
