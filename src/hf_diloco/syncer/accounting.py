"""Who has trained what, and what became of it: for the people who watch, and for checkpoints."""

from __future__ import annotations

import dataclasses
import math
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from hf_diloco.core.messages import Hello, Progress
from hf_diloco.syncer.disk import events
from hf_diloco.syncer.disk.saved_run import Evaluation, Facts, History
from hf_diloco.syncer.disk.status_file import LearnerStatus, Status

_RATE_SECONDS = 120.0  # a large model makes few steps in that time
_FEWEST_RATE_SECONDS = 2.0  # reports come in bursts
_LATE_SECONDS = 10.0  # for so long people are told that a learner was late
_SHOWN_EVALUATIONS = 30


class Rate:
    """What a count grows by in a second, over the last two minutes. To be asked about once a second."""

    def __init__(self) -> None:
        self._seen: deque[tuple[float, float]] = deque()
        self._grows = False

    def of(self, total: float, now: float) -> float | None:
        """With the count at ``total`` now; None before there is enough to go by."""
        if not self._grows and self._seen and total != self._seen[-1][1]:
            self._grows = True
            self._seen.clear()  # learners may have trained on while there was no syncer to hear of it
        self._seen.append((now, total))
        while now - self._seen[0][0] > _RATE_SECONDS:
            self._seen.popleft()
        began_at, before = self._seen[0]
        return (total - before) / (now - began_at) if now - began_at >= _FEWEST_RATE_SECONDS else None


@dataclass
class Account:
    """What one learner id has trained and what became of it, over all its processes.

    Tokens are kept for each process, by its incarnation: what a process had not merged when it ended is lost, and what
    the next one trains does not make up for it.
    """

    learner_id: int
    host: str = ""
    steps: int = 0
    global_step: int = 0
    loss: float | None = None
    num_late: int = 0
    num_refused: int = 0
    incarnation: str = ""  # of the last process
    has_ended: bool = False  # that process has taken leave, or the run is over: it has nothing on its way any more
    trained: dict[str, int] = field(default_factory=dict)
    merged: dict[str, float] = field(default_factory=dict)  # mean over the fragments
    overwritten: dict[str, int] = field(default_factory=dict)  # given up by the learner itself
    paused_seconds: float = field(default=0.0, init=False)  # that the process has not spent on its steps, but on us
    late: tuple[float, str] = field(default=(-math.inf, ""), init=False)  # when an update last was, and why

    def save(self) -> dict[str, Any]:
        """For a checkpoint: ``Account(**values)`` gives it back."""
        values = dataclasses.asdict(self)
        return {item.name: values[item.name] for item in dataclasses.fields(self) if item.init}

    def begin(self, hello: Hello) -> int:
        """A link of this learner is up; the tokens that went with its last process, if this is a new one."""
        lost_before = self.tokens_lost
        self.host = hello.host
        self.has_ended = False
        if hello.incarnation != self.incarnation:  # a new process
            self.incarnation = hello.incarnation
            self.paused_seconds = 0.0
            self.loss = None
        return max(self.tokens_lost - lost_before, 0)

    def report(self, progress: Progress) -> None:
        self.trained[self.incarnation] = max(self.trained.get(self.incarnation, 0), progress.tokens)
        self.overwritten[self.incarnation] = progress.tokens_overwritten
        self.steps = progress.steps
        self.global_step = progress.global_step
        self.paused_seconds = progress.paused_seconds
        self.loss = self.loss if progress.loss is None else progress.loss

    def trained_by(self, update_id: str) -> int:
        return self.trained.get(_process(update_id), 0)

    def merge(self, participant: events.Participant, num_fragments: int) -> None:
        process = participant.incarnation
        merged = self.merged[process] = self.merged.get(process, 0.0) + participant.tokens / num_fragments
        # The learner may have died before it reported its last steps, or the syncer since its last checkpoint.
        self.trained[process] = max(self.trained.get(process, 0), participant.tokens_trained, math.floor(merged))

    @property
    def tokens_trained(self) -> int:
        """Tokens trained by all processes under this id."""
        return sum(self.trained.values())

    @property
    def tokens_merged(self) -> int:
        """Those of them that are in the global parameters."""
        return round(sum(self.merged.values()))

    @property
    def tokens_lost(self) -> int:
        """Those that never will be: their process ended before, or gave them up."""
        under_way = 0.0
        if not self.has_ended:
            last = self.incarnation
            under_way = self.trained.get(last, 0) - self.merged.get(last, 0.0) - self.overwritten.get(last, 0)
        return max(round(self.tokens_trained - sum(self.merged.values()) - under_way), 0)

    def reject(self, reason: str, now: float) -> None:
        """An update was not merged, which its learner ships again."""
        self.num_late += 1
        self.late = now, reason

    def status(self, state: str, note: str, now: float) -> LearnerStatus:
        """For ``status.json``."""
        was_late = self.late[1] if now < self.late[0] + _LATE_SECONDS else ""
        return LearnerStatus(
            learner_id=self.learner_id,
            state=state,
            note=note or was_late,
            host=self.host,
            global_step=self.global_step,
            steps=self.steps,
            loss=self.loss,
            tokens_trained=self.tokens_trained,
            tokens_merged=self.tokens_merged,
            tokens_lost=self.tokens_lost,
            tokens_overwritten=sum(self.overwritten.values()),
            restarts=len({*self.trained, self.incarnation}) - 1,
            updates_late=self.num_late,
            updates_refused=self.num_refused,
        )


def _process(update_id: str) -> str:
    """The incarnation of the learner that made this update."""
    return update_id.partition("/")[0]


class Ledger:
    """The accounts of all learner ids, and the count of merges.

    Args:
        num_fragments: a learner's tokens count as merged by the mean over the fragments.
    """

    def __init__(self, num_fragments: int) -> None:
        self.accounts: dict[int, Account] = {}
        self.num_merges = 0
        self.num_participants = 0  # of all merges
        self.last_participants: list[int] = []
        self.bytes_received = self.bytes_sent = 0  # payloads
        self.evaluations: list[Evaluation] = []
        self._num_fragments = num_fragments
        self._rates: defaultdict[str, Rate] = defaultdict(Rate)

    def restore(self, facts: Facts, history: History, merges: Iterable[events.Round]) -> None:
        """Go on from the facts of a checkpoint, and what has happened since; ``merges`` are those that are not lost."""
        self.accounts = {values["learner_id"]: Account(**values) for values in facts.accounts}
        self.num_merges = facts.num_merges
        self.num_participants = facts.num_participants
        self.bytes_received = facts.bytes_received
        self.bytes_sent = facts.bytes_sent
        self.evaluations = [*(Evaluation(*one) for one in facts.evaluations), *history.evaluations]
        for merge in merges:
            self.add_merge(merge.participants)
            self.bytes_received += merge.bytes_received
            self.bytes_sent += merge.bytes_published * len(merge.participants)
            for participant in merge.participants:
                account = self.account(participant.learner_id)
                account.global_step = merge.version.outer_step
                account.loss = participant.loss
        for learner_id, incarnation in history.processes.items():
            self.account(learner_id).incarnation = incarnation

    def recount(self, merges: Iterable[events.Round]) -> None:
        """Replace the counts of merges and merged tokens, given all merges of the run that are not lost."""
        self.num_merges = self.num_participants = 0
        for account in self.accounts.values():
            account.merged = {}
        for merge in merges:
            self.add_merge(merge.participants)

    def account(self, learner_id: int) -> Account:
        """Of this id; a new one if it has none."""
        return self.accounts.setdefault(learner_id, Account(learner_id))

    def add_merge(self, participants: Sequence[events.Participant]) -> None:
        """One merge more, with what the tape says of its participants."""
        for participant in participants:
            self.account(participant.learner_id).merge(participant, self._num_fragments)
        self.num_merges += 1
        self.num_participants += len(participants)
        self.last_participants = sorted(participant.learner_id for participant in participants)

    @property
    def best_evaluation(self) -> Evaluation | None:
        """Of the global model, so far."""
        return min(self.evaluations, key=lambda one: one.score, default=None)

    def end(self) -> None:
        """The final values are there: what is not in them never will be."""
        for account in self.accounts.values():
            account.has_ended = True

    def rate(self, name: str, total: float, now: float) -> float | None:
        """What this count, which is at ``total`` now, grows by in a second (:meth:`Rate.of`)."""
        return self._rates[name].of(total, now)

    def status(self, members: Mapping[int, tuple[str, str]], now: float) -> Status:
        """Its part of ``status.json``; of each member its state in one word, and what there is to say of it."""
        learners = []
        for learner_id, account in sorted(self.accounts.items()):
            process = account.incarnation
            paused = self.rate(f"{process} paused", account.paused_seconds, now)
            learner = account.status(*members.get(learner_id, ("absent", "")), now)
            learner.tokens_per_second = self.rate(process, account.trained.get(process, 0), now)
            learner.computing = None if paused is None else max(1 - paused, 0.0)
            learners.append(learner)
        best = self.best_evaluation
        return Status(
            merges=self.num_merges,
            last_participants=self.last_participants,
            mean_participants=self.num_participants / self.num_merges if self.num_merges else None,
            bytes_received=self.bytes_received,
            bytes_sent=self.bytes_sent,
            bytes_received_per_second=self.rate("received", self.bytes_received, now),
            bytes_sent_per_second=self.rate("sent", self.bytes_sent, now),
            eval_loss=self.evaluations[-1].loss if self.evaluations else None,
            evaluations=[(one.outer_step, one.loss) for one in self.evaluations[-_SHOWN_EVALUATIONS:]],
            best_evaluation=(best.outer_step, best.loss) if best else None,
            learners=learners,
        )
