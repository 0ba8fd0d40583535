"""Decides for which sites the end of a run waits. See protocol/sites.py.

No other learner can repeat the steps of a site, so it is awaited until they are merged, and not only until it has taken
them. A disconnected site gets the hour that the only reader of any dataset gets, unless a new learner takes its place.
An explicit ``finish_wait_seconds`` replaces these waits.
"""

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, Connection
from hf_diloco.protocol.syncer.membership.members import RETURN_SECONDS, Member, Members
from hf_diloco.protocol.syncer.progress.workload import Workload

_NEGLIGIBLE_TOKENS = 1e-3  # Pending tokens are a mean over the fragments, and have its rounding error.


class AwaitedSites:
    """Derives the awaited sites from the state of the learners. It has no state of its own."""

    def __init__(self, config: SyncerConfig, members: Members, workload: Workload) -> None:
        self._config = config
        self._members = members
        self._workload = workload

    def delay_final_merges(self, now: float) -> bool:
        """Return whether a site has yet to take its steps, or is disconnected before they are merged."""
        return any(site.activity not in FINISHED for site in self._expected(now)) or bool(self.undelivered(now))

    def undelivered(self, now: float) -> dict[int, float]:
        """Return the ids of the disconnected sites that hold unmerged steps, and until when each is awaited."""
        absent = [site for site in self._expected(now) if site.connection is Connection.ABSENT]
        return {site.learner_id: _returns_by(site) for site in absent if self._holds_steps(site)}

    def _expected(self, now: float) -> list[Member]:
        if not self._config.is_automatic("finish_wait_seconds"):
            return []
        absent = [one for one in self._members.fleet if one.connection is Connection.ABSENT and now < _returns_by(one)]
        return [member for member in (*self._members.expected(now), *absent) if member.is_site and member.can_help]

    def _holds_steps(self, site: Member) -> bool:
        # `settled_steps` lacks the merges of earlier syncers, and does not tell whether the process has exited.
        num_pending = self._workload.recorded.tokens.pending.get(site.learner_id, 0.0)
        return site.settled_steps < site.steps and num_pending > _NEGLIGIBLE_TOKENS


def _returns_by(member: Member) -> float:
    return member.heard_at + RETURN_SECONDS
