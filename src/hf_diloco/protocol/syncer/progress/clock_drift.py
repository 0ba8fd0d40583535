"""Measures how far the global step is ahead of every learner's own count of steps."""

from hf_diloco.protocol.syncer.membership.members import Member, Members


class ClockDrift:
    """Follows the learner whose own steps have taken it furthest. Performs no I/O.

    Each merge moves all clocks to that of the fastest learner. If learners take turns at being the fastest, the global
    step therefore outruns them all, and a run that ended by it would end before any script's last step.

    Attributes:
        num_steps: The global step minus the position of that learner.
    """

    def __init__(self, members: Members) -> None:
        self.num_steps = 0
        self._members = members
        self._first_positions: dict[int, int] = {}
        self._position = 0
        self._leader_id: int | None = None

    def forget(self, learner_id: int) -> None:
        """Count a learner from the run's position at its next report, because it has connected again."""
        self._first_positions.pop(learner_id, None)

    def record(self, member: Member, outer_step: int) -> None:
        """Take the steps that a learner has just reported."""
        if self._leader_id is not None and not self._is_counting(self._leader_id):
            # A slower learner continues from here instead of first catching up.
            self._first_positions.clear()
            self._leader_id = None
        first = member.global_step - self.num_steps - member.steps
        position = self._first_positions.setdefault(member.learner_id, first) + member.steps
        if position > self._position:
            self._position, self._leader_id = position, member.learner_id
        # Without a leader, the clock may be ahead of a learner that has yet to hear of the latest merges.
        if self._leader_id is not None:
            self.num_steps = max(outer_step - self._position, 0)

    def _is_counting(self, learner_id: int) -> bool:
        is_working = any(member.learner_id == learner_id for member in self._members.working)
        return is_working and learner_id in self._first_positions
