"""Gives all learners the same model after an epoch that may be the last one of their script.

A scheduler's length can count optimizer steps or batches. The run takes the longer reading, and its learners meet once,
at the end of the shorter one. If their scripts end there, they save the global model, and the run is complete.
"""

from collections.abc import Sequence

from hf_diloco.protocol.messages import AllMerged, MayEnd, Send, Version
from hf_diloco.protocol.schedule import NEGLIGIBLE_SHARE
from hf_diloco.protocol.syncer.membership.member_states import Activity, Instruction
from hf_diloco.protocol.syncer.membership.members import Member, Members


class PossibleEnd:
    """Decides when the learners that wait at such an epoch continue. Performs no I/O.

    Learners repeat their requests, so nothing is stored. The argument ``share`` is the part of the run that is done.

    Attributes:
        finished: The learners that have left with the global model of a run that ended at that epoch.
    """

    def __init__(self, members: Members, num_run_epochs: float | None) -> None:
        self.finished: set[int] = set()
        self._members = members
        self._num_run_epochs = num_run_epochs or 0
        self._num_epochs = 0
        self._settled: set[int] = set()

    def answer(self, learner_id: int, request: MayEnd, current: Sequence[Version], share: float) -> list[Send]:
        """Return the answer to a learner, unless it has to wait for more merges."""
        if not (self._members[learner_id].can_help and 0 < request.num_epochs < self._num_run_epochs):
            return [Send((learner_id,), AllMerged(versions=()))]
        self._num_epochs = request.num_epochs
        if not request.is_settled:
            return []
        self._settled.add(learner_id)
        if self.awaited(share):
            return []
        return [Send((learner_id,), AllMerged(versions=tuple(current)))]

    def awaited(self, share: float) -> list[Member]:
        """Return the learners that the others wait for at that epoch."""
        if not (self._settled and self._may_end_here(share)):
            return []
        return list(filter(self._is_awaited, self._members.connected()))

    def arrived(self) -> list[Member]:
        """Return the connected learners that have reached that epoch and delivered their steps."""
        return [member for member in self._members.connected() if member.learner_id in self._settled]

    def end(self, share: float) -> int | None:
        """Record the end of the run. Return the epochs of the shorter reading if the scripts have ended there."""
        if not (self._settled and self._may_end_here(share)):
            return None
        self.finished = self._settled
        return self._num_epochs

    def _may_end_here(self, share: float) -> bool:
        # A learner that gets no data in an epoch borrows a step from the next.
        return share <= self._num_epochs / self._num_run_epochs + NEGLIGIBLE_SHARE

    def _is_awaited(self, member: Member) -> bool:
        is_training = member.instruction is Instruction.TRAIN and member.activity is Activity.ACTIVE
        return is_training and member.can_help and not member.is_hung and member.learner_id not in self._settled
