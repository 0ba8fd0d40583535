"""What the rest of the syncer may read of its state machine. Only the inputs of ``Rounds`` change that state."""

from collections.abc import Sequence, Set

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Update, Version
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.member_states import FINISHED
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.protocol.syncer.transfers.link_policy import LinkPlan, UploadPlan
from hf_diloco.protocol.wait_reason import Wait


class RoundsView:
    """Answers questions about a run, without showing how :class:`Rounds` is divided into parts."""

    def __init__(self, rounds: Rounds) -> None:
        self._rounds = rounds

    # The run

    @property
    def config(self) -> SyncerConfig:
        return self._rounds.config

    @property
    def incarnation(self) -> int:
        return self._rounds.incarnation

    @property
    def started(self) -> bool:
        return self._rounds.started

    @property
    def has_values(self) -> bool:
        """Whether the initial model has been saved."""
        return self._rounds.has_values

    @property
    def phase(self) -> RunPhase:
        return self._rounds.phase

    @property
    def outer_step(self) -> int:
        return self._rounds.outer_step

    @property
    def share_done(self) -> float:
        """The share of the run's work that is done, from 0 to 1."""
        return self._rounds.workload.share()

    @property
    def waits(self) -> Sequence[Wait]:
        return self._rounds.waits

    def waits_for(self, now: float) -> dict[str, float | None]:
        return self._rounds.waits_for(now)

    def done(self, now: float) -> bool:
        return self._rounds.done(now)

    # Merges

    @property
    def current(self) -> Sequence[Version]:
        """The newest version of each fragment."""
        return self._rounds.current

    @property
    def effective_sync_every(self) -> float:
        return self._rounds.effective_sync_every

    @property
    def merged_rate_factor(self) -> float:
        """The damping factor of the updates in the newest merge."""
        return self._rounds.damper.merged_factor

    @property
    def missing_speedup(self) -> float | None:
        """How many times faster the syncer would have to be to whiten fully, if it falls short now."""
        return self._rounds.damper.missing_speedup

    @property
    def is_from_scratch(self) -> bool:
        """Whether the run began with untrained weights."""
        return self._rounds.damper.is_from_scratch

    @property
    def repaired_at(self) -> int:
        """The outer step from which all averages of distant models are as good as one model."""
        return self._rounds.rivals.repaired_at

    @property
    def sound_step(self) -> int:
        """The outer step up to which no checkpoint holds such an average."""
        return self._rounds.rivals.sound_step

    def waiting_update(self, learner_id: int, fragment_index: int) -> Update | None:
        """Return the learner's update in the open round of a fragment, if it has one there."""
        return self._rounds.open_rounds.update_of(learner_id, fragment_index)

    # Learners

    @property
    def members(self) -> Members:
        return self._rounds.members

    def present(self, now: float) -> list[Member]:
        return self._rounds.present(now)

    @property
    def hung(self) -> Set[int]:
        """The ids of the learners that are connected, but have stopped making progress."""
        return self._rounds.hangs.hung

    def hang_notes(self, now: float) -> dict[int, str]:
        return self._rounds.hangs.notes(now)

    def waiting_after_epoch(self) -> list[Member]:
        """Return the learners that wait at the end of an epoch which may be their last."""
        return self._rounds.possible_end.arrived()

    def has_finished(self, member: Member) -> bool:
        return member.activity in FINISHED or member.learner_id in self._rounds.possible_end.finished

    def completion(self, member: Member) -> float:
        return self._rounds.workload.completion(member)

    def steps_left(self, member: Member, now: float) -> float:
        """Return how many more steps of a learner could still be delivered before the run ends."""
        return self._rounds.delivery_times.steps_left(member, now)

    def needs_trial_step(self, member: Member, now: float) -> bool:
        return self._rounds.deliveries.needs_trial_step(member, now)

    # Links

    @property
    def link_plan(self) -> LinkPlan:
        return self._rounds.traffic.plan

    @property
    def step_seconds(self) -> float:
        return self._rounds.traffic.step_seconds

    def upload_plan(self, member: Member) -> UploadPlan:
        return self._rounds.traffic.upload_plan(member)

    def is_awaited(self, member: Member) -> bool:
        return self._rounds.traffic.is_awaited(member)

    def needed_bytes_per_second(self, member: Member) -> float | None:
        return self._rounds.traffic.needed_bytes_per_second(member)

    def bytes_until(self, last_step: int) -> float:
        return self._rounds.bytes_until(last_step)
