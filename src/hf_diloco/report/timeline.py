"""What happened to a run, as its event tape tells it."""

from __future__ import annotations

import datetime
import math
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from hf_diloco.core.coverage import Coverage
from hf_diloco.syncer.disk import events

_OBEYS = "told to stop"  # the reason of a learner that got a signal


@dataclass
class Incident:
    """Something that went wrong. Durations are in seconds; None: it never came to that, or nobody can tell."""

    at: float
    learner_id: int | None  # None: the syncer
    what: str
    reason: str
    noticed_seconds: float | None = None  # since the learner's last sign of life, so at most this long after the fault
    back_seconds: float | None = None  # until it was linked again
    merged_seconds: float | None = None  # until it was merged again; of the syncer: until anybody was
    times: int = 1  # in a row

    @property
    def is_fault(self) -> bool:
        """Somebody was gone or was sent away, which a warning and a planned pause do not mean."""
        return self.what not in ("warned", "was stopped")


class Spell(NamedTuple):
    """A time that a learner spent in one state."""

    learner_id: int
    state: str  # recovering (linked, not merged yet), training, away (cut off, training alone), dead
    begin: float
    end: float


class Merge(NamedTuple):
    """One round, and how the run stood after it."""

    at: float
    num_participants: int
    sync_every: float  # outer steps since the last merge of its fragment; NaN if there was none
    bytes_received: int
    bytes_sent: int
    tokens: Tokens


class Tokens(NamedTuple):
    """What became of all tokens that were trained; a token counts by the mean over the fragments."""

    merged: float
    under_way: float
    lost: float


@dataclass
class _Learner:
    learner_id: int
    process: str = ""
    state: str = "gone"  # before it joins and after it took leave; "lost": away or dead, which its return will show
    since: float = 0.0
    last_sign: float = 0.0
    incident: Incident | None = None  # that is not over


@dataclass
class _Process:
    """Tokens of one process of a learner."""

    trained: float = 0.0
    merged: float = 0.0
    has_ended: bool = False


@dataclass
class Story:
    """Made by :meth:`read`. Times are in seconds since the first learner joined, without pauses between launches."""

    spells: list[Spell] = field(default_factory=list)
    incidents: list[Incident] = field(default_factory=list)
    merges: list[Merge] = field(default_factory=list)
    outages: list[tuple[float, float]] = field(default_factory=list)  # of the syncer
    # Many: an update of each learner in each round. Three and two numbers for each of them, one after the other.
    participations: array[float] = field(default_factory=lambda: array("d"))  # time, learner id, its loss or NaN
    arrivals: array[float] = field(default_factory=lambda: array("d"))  # time, outer steps since the merge that arrived
    evaluations: list[tuple[float, float]] = field(default_factory=list)  # time, loss of the global model
    coverage: tuple[Coverage, ...] = ()  # as of the last checkpoint, or the end of the run
    began_at: float | None = None  # wall clock
    end: float = 0.0
    has_finished: bool = False
    total_steps: int | None = None
    outer_step: int = 0
    _num_fragments: int = 1
    _pauses: float = 0.0
    _stopped_at: float | None = None  # by the tape's clock; None: not between two launches
    _learners: dict[int, _Learner] = field(default_factory=dict)
    _merged_at_step: dict[int, int] = field(default_factory=dict)  # by fragment
    _processes: dict[str, _Process] = field(default_factory=lambda: defaultdict(_Process))
    _outage: Incident | None = None  # no merge since

    def read(self, lines: Iterable[events.Event | events.Line]) -> Story:
        """Take in a whole tape, oldest event first."""
        handlers: dict[type[events.Event], Callable[[Any, float], None]] = {
            events.Start: self._on_start,
            events.Join: self._on_join,
            events.Leave: self._on_leave,
            events.Checkpoint: self._on_checkpoint,
            events.Finish: self._on_finish,
            events.Layout: self._on_layout,
            events.Round: self._on_round,
            events.Evaluation: self._on_evaluation,
            events.Applied: self._on_applied,
            events.Refusal: self._on_refusal,
            events.Fault: self._on_fault,
            events.Warned: self._on_warning,
        }
        for event in events.as_events(lines):
            if not self._learners or isinstance(event, events.Finish):  # nobody trains: time stands still
                self._pauses = event.seconds - self.end
            now = event.seconds - self._pauses
            if handle := handlers.get(type(event)):
                handle(event, now)
            if not isinstance(event, events.Fault):  # nobody may have been there to write anything
                self.end = now
        for learner in self._learners.values():
            self._turn(learner, "gone", self.end)
        self.incidents.sort(key=lambda one: one.at)
        return self

    @property
    def tokens(self) -> Tokens:
        """As of now."""
        merged = 0.0
        left = {True: 0.0, False: 0.0}
        for process in self._processes.values():
            merged += process.merged
            left[process.has_ended] += process.trained - process.merged
        return Tokens(merged, under_way=left[False], lost=left[True])

    # ----------------------------------------------------------------------------------------- who is there, who is not

    def _on_start(self, event: events.Start, now: float) -> None:
        if self.began_at is None:
            self.began_at = event.time
        elif self._stopped_at is not None:
            pause = datetime.timedelta(seconds=round(event.seconds - self._stopped_at))
            self.incidents.append(
                Incident(now, None, "was stopped", f"resumed {pause} later; the charts omit the pause")
            )
        else:
            self._outage = Incident(self.end, None, "died", "", back_seconds=now - self.end)
            self.incidents.append(self._outage)
            self.outages.append((self.end, now))
            for learner in self._learners.values():
                if learner.state in ("recovering", "training"):
                    self._turn(learner, "lost", self.end)
        self._stopped_at = None
        self.has_finished = False

    def _on_join(self, event: events.Join, now: float) -> None:
        learner = self._learner(event.learner_id)
        if learner.state in ("recovering", "training"):
            self._lose(learner, now, "its connection was replaced")
        is_same = learner.process == event.incarnation
        if learner.process and not is_same:
            self._processes[learner.process].has_ended = True
            if learner.state == "lost" and learner.incident is None:
                self._lose(learner, learner.since, "while the syncer was down")
                self.incidents[-1].noticed_seconds = None  # nobody was there to notice
        if incident := learner.incident:
            incident.back_seconds = now - incident.at
            if incident.what == "died" and is_same:
                incident.what = "disconnected"
            if incident.what == "left":
                self.incidents.append(incident)
        if learner.state == "lost":
            learner.state = "away" if is_same else "dead"
        self._turn(learner, "recovering", now)
        learner.process = event.incarnation
        learner.last_sign = now
        self._processes[learner.process].has_ended = False

    def _on_leave(self, event: events.Leave, now: float) -> None:
        learner = self._learner(event.learner_id)
        if not event.for_good:
            self._lose(learner, now, event.reason)
            return
        self._turn(learner, "gone", now)
        self._processes[learner.process].has_ended = True
        learner.incident = Incident(now, learner.learner_id, "left", event.reason)  # if it ever comes back

    def _lose(self, learner: _Learner, at: float, reason: str) -> None:
        noticed = max(at - learner.last_sign, 0.0)
        what = "was preempted" if reason.startswith(_OBEYS) else "died"
        learner.incident = Incident(at, learner.learner_id, what, reason, noticed_seconds=noticed)
        self.incidents.append(learner.incident)
        self._turn(learner, "lost", at)

    def _turn(self, learner: _Learner, state: str, now: float) -> None:
        if learner.state != "gone" and now > learner.since:
            known = "dead" if learner.state == "lost" else learner.state
            self.spells.append(Spell(learner.learner_id, known, learner.since, now))
        learner.state = state
        learner.since = now

    def _on_finish(self, event: events.Finish, now: float) -> None:
        self._stopped_at = event.seconds
        self.has_finished = not event.stopped
        self.coverage = event.coverage or self.coverage
        last_merge = self.merges[-1].at if self.merges else 0.0
        for learner in self._learners.values():
            self._processes[learner.process].has_ended = True
            obeyed = learner.incident is not None and learner.incident.what == "was preempted"
            if learner.state == "lost" and (obeyed if event.stopped else learner.since >= last_merge):
                learner.state = "gone"  # its link ended because the run had, or was stopped
                self.incidents = [one for one in self.incidents if one is not learner.incident]
            self._turn(learner, "gone", now)
        self._learners = {}

    def _learner(self, learner_id: int) -> _Learner:
        return self._learners.setdefault(learner_id, _Learner(learner_id))

    # -------------------------------------------------------------------------------------------------- what was merged

    def _on_layout(self, event: events.Layout, now: float) -> None:
        self._num_fragments = event.num_fragments
        self.total_steps = event.total_steps

    def _on_round(self, event: events.Round, now: float) -> None:
        for participant in event.participants:
            self.participations.extend((now, participant.learner_id, _number(participant.loss)))
            self._count(participant)
            learner = self._learner(participant.learner_id)
            if learner.state == "recovering":
                self._turn(learner, "training", now)
                if learner.incident:
                    learner.incident.merged_seconds = now - learner.incident.at
                    learner.incident = None
        if self._outage:
            self._outage.merged_seconds = now - self._outage.at
            self._outage = None
        index = event.fragment_index
        step = event.version.outer_step
        interval = step - self._merged_at_step.get(index, math.nan)
        self._merged_at_step[index] = step
        self.outer_step = max(self.outer_step, step)
        num_linked = sum(learner.state in ("recovering", "training") for learner in self._learners.values())
        sent = num_linked * event.bytes_published
        self.merges.append(Merge(now, len(event.participants), interval, event.bytes_received, sent, self.tokens))

    def _on_checkpoint(self, event: events.Checkpoint, now: float) -> None:
        self.coverage = event.coverage or self.coverage

    def _on_evaluation(self, event: events.Evaluation, now: float) -> None:
        self.evaluations.append((now, event.loss))

    def _on_applied(self, event: events.Applied, now: float) -> None:
        learner = self._learner(event.learner_id)
        learner.last_sign = now
        if learner.state == "training":  # one that has just joined is given everything, however old
            self.arrivals.extend((now, self.outer_step - event.version.outer_step))

    def _count(self, participant: events.Participant) -> None:
        process = self._processes[participant.incarnation]
        process.merged += participant.tokens / self._num_fragments
        process.trained = max(process.trained, participant.tokens_trained, process.merged)

    # ---------------------------------------------------------------------------------------------- what else was said

    def _on_refusal(self, event: events.Refusal, now: float) -> None:
        if event.rejects_learner or event.rejects_update:  # a rejected fragment is only sent again
            what = "sent an invalid update" if event.rejects_update else "was rejected"
            self._say(Incident(now, event.learner_id, what, event.reason))

    def _on_fault(self, event: events.Fault, now: float) -> None:
        self.incidents.append(Incident(now, event.learner_id, "injected fault", event.fault))

    def _on_warning(self, event: events.Warned, now: float) -> None:
        self._say(Incident(now, None, "warned", event.text))

    def _say(self, incident: Incident) -> None:
        for last in self.incidents[-1:]:
            if (last.learner_id, last.what, last.reason) == (incident.learner_id, incident.what, incident.reason):
                last.times += 1
                return
        self.incidents.append(incident)


def _number(value: float | None) -> float:
    return math.nan if value is None else float(value)
