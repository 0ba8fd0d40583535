"""What the syncer's state machine knows about the length and the data of a run."""

import math
import sys

from hf_diloco.protocol.length import CATCH_UP_FACTOR, RunLength, Tokens, WorkDone
from hf_diloco.protocol.syncer.membership.members import Member, Members

_ENDLESS = Tokens(sys.maxsize)


class Workload:
    """Turns the work that was last recorded into shares of the run's length.

    Until the first record, the run is endless, its data is shared, and any learner that finishes completes it.

    Attributes:
        length: The length of the run.
        last_step: The global step at which the run is expected to end.
        recorded: The work of all learners, including those that are not expected to deliver it.
    """

    def __init__(self, members: Members) -> None:
        self._members = members
        self.length: RunLength = _ENDLESS
        self.last_step = sys.maxsize
        self.recorded = WorkDone()

    def record(self, length: RunLength, done: WorkDone, last_step: int) -> None:
        """Replace the length and the work done."""
        self.length = length
        self.recorded = done
        self.last_step = last_step

    def record_step(self, global_step: int) -> None:
        """Follow the clock of the state machine, which advances between two records."""
        self.recorded = self.recorded._replace(global_step=global_step)

    @property
    def done(self) -> WorkDone:
        """The work that is merged or expected to be. Lost work is left out, so that it is trained again."""
        return self._without(self._members.written_off)

    def _without(self, learner_ids: set[int]) -> WorkDone:
        done = self.recorded
        if not learner_ids:
            return done
        return done._replace(tokens=done.tokens.without(learner_ids), examples=done.examples.without(learner_ids))

    def share(self) -> float:
        """Return the share of the run that is done, from 0 to 1."""
        return self.length.share(self.done)

    def steps_left(self, global_step: int) -> int:
        """Return the global steps until the end, if all the work that the learners hold is merged.

        Work that was trained apart from the run enters the progress gradually, so ``last_step`` does not reflect it.
        """
        num_steps, done = self.last_step - global_step, self.done
        tokens, examples = done.tokens._replace(limit=math.inf), done.examples._replace(limit=math.inf)
        uncounted = self.length.share(done._replace(tokens=tokens, examples=examples)) - self.share()
        if uncounted <= 0:
            return num_steps
        return round(num_steps * max(1 - uncounted / (1 - self.share()), 1 / CATCH_UP_FACTOR))

    def share_left(self, member: Member) -> float:
        """Return the untrained share of the run that a learner could work on."""
        return self.length.share_left(self.done, member.learner_id)

    def share_behind(self, member: Member) -> float:
        """Return what a learner has to train before it advances the run."""
        return self.length.share_behind(self.recorded, member.global_step)

    def completion(self, member: Member, *, counts_absent: bool = True) -> float:
        """Return the share of the run that is complete, now that a learner has finished.

        Args:
            member: That learner.
            counts_absent: Whether to include the unmerged work of disconnected learners that may still return.
        """
        done = self.done if counts_absent else self._without(self._members.written_off | self._members.returning)
        return 1.0 if self.length is _ENDLESS else self.length.completion(done, member.global_step)

    def share_of_step(self, member: Member) -> float:
        """Return how far one step of a learner advances the run, or 0 if that is not known yet."""
        num_examples = self.recorded.step_examples.get(member.learner_id, 0.0) if member.steps else 0.0
        return self.length.share_of_step(self.recorded, member.tokens / max(member.steps, 1), num_examples)

    def share_per_second(self, member: Member) -> float:
        """Return how fast a learner advances the run."""
        return self.share_of_step(member) / member.step_seconds

    def shares_data(self, member: Member, other: Member) -> bool:
        """Return whether either learner could train on the data of the other."""
        datasets = self.recorded.data.datasets
        if not datasets:  # The learners sample their data by themselves.
            return not (member.is_site or other.is_site)
        return member.learner_id in datasets and datasets[member.learner_id] == datasets.get(other.learner_id)
