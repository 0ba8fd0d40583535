"""Describes where a run's parameters come from, so that checkpoints and learners of another history are recognized.

A run's history forks whenever it continues from a checkpoint that is not its last state: after a rollback, after a
restore from the mirror, and in a branch. The syncer stores the forks in every checkpoint and sends them to every
learner. A learner stores only a *run key* in its checkpoints, which has the form ``RUN_ID/ROLLBACK/LENGTH``.
"""

from enum import Enum, auto
from typing import Literal, NamedTuple

ForkKind = Literal["rollback", "restore", "branch"]


class Fork(NamedTuple):
    """A point at which a run continued from a checkpoint instead of its last state."""

    kind: ForkKind
    run_id: str  # of the run that wrote the checkpoint
    outer_step: int  # of the checkpoint
    incarnation: int  # of the first syncer after the fork; all earlier syncers have lower numbers
    tokens_merged: int | None = None  # in the checkpoint; None if unknown
    tokens_undone: int = 0  # merged after the checkpoint, and discarded by a rollback


class Relation(Enum):
    """How a learner's checkpoint relates to a run."""

    OWN = auto()  # part of the run's history, or saved outside any run
    UNDONE = auto()  # it holds steps that a rollback has discarded
    PARENT = auto()  # of a run that this one was branched from
    FOREIGN = auto()  # of an unrelated run


class Ancestry(NamedTuple):
    """The id of a run and the forks that led to its current state, oldest first."""

    run_id: str = ""  # empty if unknown
    forks: tuple[Fork, ...] = ()

    def last(self, kind: ForkKind) -> Fork | None:
        """Return the latest fork of a kind, if any."""
        return next((fork for fork in reversed(self.forks) if fork.kind == kind), None)

    @property
    def first_incarnation(self) -> int:
        """The number of the first syncer after the latest fork, or 0 if there is no fork."""
        return self.forks[-1].incarnation if self.forks else 0

    @property
    def began_as_branch(self) -> bool:
        """Whether the run was branched from another, and has not been rolled back since."""
        return next((fork.kind for fork in reversed(self.forks) if fork.kind in ("branch", "rollback")), "") == "branch"

    @property
    def tokens_undone(self) -> int:
        """The number of merged tokens that rollbacks have discarded."""
        return sum(fork.tokens_undone for fork in self.forks)

    def run_key(self, length: float, num_reopenings: int = 0) -> str:
        """Return the key of this history with a length in steps or epochs, or an empty string if the id is unknown."""
        rollback = self.last("rollback")
        amount = str(length).removesuffix(".0")  # a restart can turn 2 epochs into 2.0
        # A run that is reopened at the same length gets a new result too, which must replace the earlier one.
        if num_reopenings:
            amount += f"+{num_reopenings}"
        return self.run_id and f"{self.run_id}/{rollback.incarnation if rollback else 0}/{amount}"

    def is_current(self, run_key: str) -> bool:
        """Return whether a run key is from this run since its last rollback, whatever its length was."""
        return bool(run_key) and run_key.rpartition("/")[0] == self.run_key(0).rpartition("/")[0]

    def knows(self, run_key: str) -> bool:
        """Return whether a run key is from this run or from one that it was branched from."""
        run_id = run_key.partition("/")[0]
        return bool(run_id) and run_id in (self.run_id, *(fork.run_id for fork in self.forks))

    def has_left_out(self, run_key: str, global_step: int) -> bool:
        """Return whether a checkpoint is from after the step at which this run was rolled back or branched."""
        relation = self.relation(run_key, global_step)
        if relation is not Relation.PARENT:
            return relation is Relation.UNDONE
        first = next(index for index, fork in enumerate(self.forks) if run_key.startswith(f"{fork.run_id}/"))
        return any(fork.kind != "restore" and fork.outer_step < global_step for fork in self.forks[first:])

    def relation(self, run_key: str, global_step: int) -> Relation:
        """Classify a learner's checkpoint by the run key and the global step that it was saved with."""
        run_id, _, rest = run_key.partition("/")
        last_rollback = rest.partition("/")[0]
        if not self.run_id or not last_rollback.isdecimal():
            return Relation.OWN
        if run_id != self.run_id:
            return Relation.PARENT if any(fork.run_id == run_id for fork in self.forks) else Relation.FOREIGN
        later = (fork for fork in self.forks if fork.kind == "rollback" and fork.incarnation > int(last_rollback))
        return Relation.UNDONE if any(fork.outer_step < global_step for fork in later) else Relation.OWN
