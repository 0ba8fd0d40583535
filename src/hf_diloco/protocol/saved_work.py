"""Describes the unmerged steps in a learner's checkpoint, so that a restart does not discard them.

A learner that is cut off from the syncer keeps training, and its checkpoints then hold the only copy of those steps. A
process that resumes from one offers the steps in its ``Hello``. If the syncer accepts, the process *continues* the one
that saved them: it takes over its id, counters and data records, and keeps its parameters like a diverged learner.
The run then sees the old process reconnect, so the usual rules merge and count each step once.

With several ranks or on an accelerator, a step is counted one boundary late. The last step of a checkpoint is then
merged without being counted, and its examples are trained again.
"""

from typing import NamedTuple


class Work(NamedTuple):
    """The steps, tokens and examples of a learner process, counted from its start."""

    steps: int = 0
    tokens: int = 0
    examples: int = 0
    rate_deficit: float = 0.0  # This is the sum of 1 - c over the steps, where c is the damping factor of each.

    def since(self, earlier: Work) -> Work:
        """Return the work that was added after an earlier count."""
        return Work._make(max(count - before, 0) for count, before in zip(self, earlier, strict=True))


class SentWork(NamedTuple):
    """An update's round, and the work that the process had done when it made the update."""

    round: tuple[int, int] = (0, 0)
    work: Work = Work()


class SavedFragment(NamedTuple):
    """The state of one fragment in a learner's checkpoint."""

    accounted: Work  # known to be merged or discarded
    last_sent: SentWork
    diverged_at: int  # the last outer step that the parameters include


class SavedWork(NamedTuple):
    """The counters of a learner process when it saved a checkpoint."""

    incarnation: str
    run_key: str
    global_step: int
    trained: Work
    tokens_overwritten: float
    step_seconds: float
    fragments: tuple[SavedFragment, ...] = ()  # empty unless the model holds these steps and may be merged
    num_data_records: int = 0
    examples_overwritten: float = 0.0
    progress: float = 0.0  # of its schedule, which includes what the others are expected to have trained

    def accounted(self, fragment_index: int, last_update_id: str) -> Work:
        """Return the work that must not be merged into a fragment again, given the learner's last update in it."""
        fragment = self.fragments[fragment_index]
        incarnation, _, round_name = last_update_id.partition("/")
        if incarnation != self.incarnation:
            return fragment.accounted
        merged_round = tuple(map(int, round_name.split(".")))
        if merged_round > fragment.last_sent.round:  # the update was made after the checkpoint, so it includes it
            return self.trained
        if merged_round == fragment.last_sent.round:  # the process may not have heard of this merge
            return max(fragment.accounted, fragment.last_sent.work)
        return fragment.accounted
