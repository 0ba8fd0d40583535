"""Warns the operator when learners keep missing merges, and when the global model's loss spikes."""

import math
from collections.abc import Callable

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, LINKED
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.membership.participation import Participation
from hf_diloco.storage import events
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import Status
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.history.spike_watch import SpikeWatch
from hf_diloco.syncer.status.accounting import Ledger

_WARN_EVERY_SECONDS = 3600.0


class RunHealth:
    """Examines every committed merge. Must only be used from the event loop thread."""

    def __init__(self, config: SyncerConfig, ledger: Ledger, tape: Tape, directory: RunDirectory) -> None:
        self.spikes = SpikeWatch(config, tape, directory)
        self._ledger = ledger
        self._tape = tape
        self._participation = Participation(config)
        self._merged_at: dict[int, float] = {}  # by fragment
        self._warn_at = -math.inf

    def record_merge(
        self,
        merge: events.Round,
        members: Members,
        now: float,
        is_awaited: Callable[[Member], bool] = lambda _: True,
        dataset_of: Callable[[int], str] = lambda _: "",
    ) -> None:
        """Examine a merge, given all learners of the run. Only those that merges wait for can miss one."""
        awaited = [member for member in members.working if member.connection in LINKED and is_awaited(member)]
        self._count_participants(merge, awaited, now)
        connected = [member for member in members.connected() if member.activity not in FINISHED]
        losses = {member.learner_id: self._ledger.account(member.learner_id).loss for member in connected}
        self.spikes.record_losses(merge.version.outer_step, losses, {who: dataset_of(who) for who in losses})

    def _count_participants(self, merge: events.Round, awaited: list[Member], now: float) -> None:
        previous_at = self._merged_at.get(merge.fragment_index, now)
        self._merged_at[merge.fragment_index] = now
        # Faults have their own warnings.
        training = [member for member in awaited if self._ledger.account(member.learner_id).refused[0] <= previous_at]
        merged = {participant.learner_id for participant in merge.participants}
        period = self._participation.add(merge.fragment_index, merged, training, step=merge.version.outer_step, now=now)
        if period is not None and now >= self._warn_at and (warning := period.warning()):
            self._warn_at = now + _WARN_EVERY_SECONDS
            self._tape.warn(warning)

    def describe(self, status: Status) -> None:
        """Add the findings to a status."""
        self.spikes.describe(status)
        if (recent := self._participation.recent) is not None:
            status.participation = round(recent.share, 3)
            status.participation_warning = self._participation.total.warning()
