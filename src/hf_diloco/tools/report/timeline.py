"""Reconstructs the timeline of a run from its event tape."""

import datetime
import math
import statistics
from array import array
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.protocol.ancestry import Fork
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.storage import events
from hf_diloco.storage.catalog.scores import ScriptScore
from hf_diloco.storage.resume_command import RunCommands
from hf_diloco.storage.status_file import Status, Tokens
from hf_diloco.syncer.status.accounting import Ledger
from hf_diloco.syncer.status.findings import payoff_lines, quality_warnings
from hf_diloco.syncer.status.incidents import incident_lines
from hf_diloco.syncer.status.machine_time import machine_time, machine_time_line
from hf_diloco.syncer.status.scores import best_model_lines
from hf_diloco.syncer.status.shortfall import left_out_lines, shortfall_lines, wrong_model_lines

MAX_SAMPLES = 4096  # merges that a timeline keeps, which is several for each point of a chart


class IncidentKind(StrEnum):
    """The type of an incident. Its value is the text shown in the report."""

    DIED = "died"
    DISCONNECTED = "disconnected"
    PREEMPTED = "was preempted"
    LEFT = "left"
    STOPPED = "was stopped"
    REJECTED = "was rejected"
    INVALID_UPDATE = "sent an invalid update"
    INJECTED = "injected fault"
    WARNED = "warned"
    CONTINUED = "continued from a checkpoint"
    EVICTED = "was evicted"
    DISCARDED = "discarded steps"
    OVERWRITTEN = "had steps overwritten"  # as the settings ask
    UNMERGED = "lost unmerged steps"  # which only the status records


_NOT_FAULTS = (
    IncidentKind.WARNED,
    IncidentKind.STOPPED,
    IncidentKind.CONTINUED,
    IncidentKind.OVERWRITTEN,
    IncidentKind.UNMERGED,
)


@dataclass
class Incident:
    """A failure or warning during a run. Durations are ``None`` if unknown or not applicable."""

    at: float
    learner_id: int | None  # None: the syncer
    what: IncidentKind
    reason: str
    noticed_seconds: float | None = None  # since the learner's last activity; an upper bound on the detection time
    back_seconds: float | None = None  # until it reconnected
    merged_seconds: float | None = None  # until its next merge; for the syncer, until any merge
    times: int = 1  # consecutive occurrences
    tokens_lost: float = 0.0

    @property
    def is_fault(self) -> bool:
        """Whether this is a failure or rejection, as opposed to a warning or a planned stop."""
        return self.what not in _NOT_FAULTS


class StateSpan(NamedTuple):
    """A time interval during which a learner was in a given state."""

    learner_id: int
    state: str  # recovering (connected, not merged yet), training, away (disconnected, still training) or dead
    begin: float
    end: float


class Merge(NamedTuple):
    """Statistics of a single merge, and the run's totals of bytes and tokens at that time."""

    at: float
    learner_ids: tuple[int, ...]
    losses: array[float]  # of these learners; NaN if not reported
    staleness: float  # mean steps until a learner applied a merge, since the previous sample; NaN if none did
    sync_every: float  # outer steps since the last merge of its fragment; NaN if there was none
    bytes_received: int
    bytes_sent: int
    tokens: Tokens
    outer_step: int = 0
    learning_rates: tuple[float, float] = (math.nan, math.nan)  # the lowest and the highest

    @property
    def num_participants(self) -> int:
        """The number of learners in the merge."""
        return len(self.learner_ids)


@dataclass
class _Learner:
    learner_id: int
    # "gone" before joining and after leaving; "lost" until a reconnect shows whether it was away or dead
    state: str = "gone"
    since: float = 0.0
    last_seen: float = 0.0
    incident: Incident | None = None  # not resolved yet
    # The incidents to which further discarded tokens of its process are added.
    discarding: dict[DiscardReason, Incident] = field(default_factory=dict)
    # A reset is recorded before the learner reports the tokens that it cost, which are then added to this incident.
    reset: Incident | None = None


@dataclass
class Timeline:
    """The history of a run, with times in seconds since the first learner joined (excluding time while stopped)."""

    spans: list[StateSpan] = field(default_factory=list)
    incidents: list[Incident] = field(default_factory=list)
    merges: list[Merge] = field(default_factory=list)  # all of them, or an even sample of at most MAX_SAMPLES
    num_merges: int = 0
    longest_gap_seconds: float | None = None  # between two merges
    bytes_received: int = 0
    bytes_sent: int = 0  # estimated, because the tape does not record every transfer
    outages: list[tuple[float, float]] = field(default_factory=list)  # of the syncer
    evaluations: list[tuple[float, float]] = field(default_factory=list)  # time, loss of the global model
    coverage: tuple[Coverage, ...] = ()  # from the status, or else the last checkpoint
    began_at: float | None = None  # wall clock
    end: float = 0.0
    has_finished: bool = False
    total_steps: int | None = None
    outer_step: int = 0
    _ledger: Ledger = field(default_factory=lambda: Ledger(num_fragments=1))
    _sample_every: int = 1
    _last_merge_at: float = 0.0
    _stalenesses: list[int] = field(default_factory=list)  # since the last sample
    _pauses: float = 0.0
    _stopped_at: float | None = None  # tape time of the last clean shutdown, until the next start
    _learners: dict[int, _Learner] = field(default_factory=dict)
    _merged_at_step: dict[int, int] = field(default_factory=dict)  # by fragment
    _disconnections: dict[tuple[int, str], Incident] = field(default_factory=dict)  # by learner and process
    _outage: Incident | None = None  # not followed by a merge yet
    status: Status = field(default_factory=Status)  # empty until `use_totals_of` is called
    _totals: Tokens | None = None  # from the status
    _tokens_undone: int = 0
    _recovered_by: int = 0  # the last syncer incarnation that is known to have had the run's parameters
    _overwrites: bool = False  # the run has on_arrival="overwrite"
    warnings: list[str] = field(default_factory=list)  # about the model, from the status
    payoff: list[str] = field(default_factory=list)  # likewise
    goodput: float | None = None
    # These are the times and results of the scripts' own evaluations, which are sampled like the merges.
    script_scores: list[tuple[float, ScriptScore]] = field(default_factory=list)
    _num_scores: int = 0
    _sample_scores_every: int = 1

    def read(self, lines: Iterable[events.Event | events.Line]) -> Timeline:
        """Populate the timeline from tape events, given in chronological order."""
        handlers: dict[type[events.Event], Callable[[Any, float], None]] = {
            events.Start: self._on_start,
            events.Recovered: self._on_recovered,
            events.Extended: self._on_length,
            events.Join: self._on_join,
            events.Leave: self._on_leave,
            events.Discarded: self._on_discarded,
            events.Checkpoint: self._on_checkpoint,
            events.Finish: self._on_finish,
            events.Layout: self._on_length,
            events.Evaluation: self._on_evaluation,
            events.ScriptEvaluation: self._on_script_evaluation,
            events.Applied: self._on_applied,
            events.Refusal: self._on_refusal,
            events.Fault: self._on_fault,
            events.Warned: self._on_warning,
        }
        for event in events.as_events(lines):
            if not self._learners or isinstance(event, events.Finish):  # the clock stops while no learner is training
                self._pauses = event.seconds - self.end
            now = event.seconds - self._pauses
            if handle := handlers.get(type(event)):
                handle(event, now)
            self._ledger.replay(event)
            if isinstance(event, events.Round):  # unlike the other handlers, it needs the counts after the event
                self._on_round(event, now)
            if not isinstance(event, events.Fault):  # a fault can be injected while the syncer is down
                self.end = now
        for learner in self._learners.values():
            self._set_state(learner, "gone", self.end)
        for (learner_id, process), incident in self._disconnections.items():
            account = self._ledger.account(learner_id)
            if account.has_ended or process != account.incarnation:
                incident.tokens_lost = account.tokens_held(process)
        self.incidents.sort(key=lambda one: one.at)
        return self

    def use_totals_of(self, status: Status, run_dir: Path = Path()) -> None:
        """Show the syncer's own totals, which also cover what the tape lacks, such as its deleted parts."""
        self.status = status
        self.bytes_received, self.bytes_sent = status.bytes_received, status.bytes_sent
        self.num_merges = status.merges
        self.total_steps = status.total_steps
        self._totals = status.tokens
        self.outer_step = status.outer_step
        self.coverage = status.coverage or self.coverage
        # A report may be shared, so it does not quote the arguments of the script.
        commands = RunCommands(run_dir, status.address)
        self.warnings = [*left_out_lines(status), *incident_lines(status, commands), *quality_warnings(status)]
        if status.state == "finished":
            self.warnings += [*wrong_model_lines(status, commands), *shortfall_lines(status, commands)]
        self.payoff = [machine_time_line(status), *payoff_lines(status), *best_model_lines(status)]
        time = machine_time(status)
        self.goodput = time.merged if time else None
        self._list_other_losses(status)

    def _list_other_losses(self, status: Status) -> None:
        """Add incidents for the lost tokens that no event on the tape explains."""
        by_learner: dict[int | None, float] = {row.learner_id: row.tokens_lost for row in status.learners}
        unexplained = status.tokens.lost
        for incident in self.incidents:
            unexplained -= incident.tokens_lost
            if incident.learner_id in by_learner:
                by_learner[incident.learner_id] -= incident.tokens_lost
        for learner_id, num_tokens in sorted(by_learner.items(), key=lambda item: -item[1]):
            lost = min(num_tokens, unexplained)
            if lost >= 1:
                reason = "at this time or earlier"
                self.incidents.append(Incident(self.end, learner_id, IncidentKind.UNMERGED, reason, tokens_lost=lost))
                unexplained -= lost

    @property
    def is_over(self) -> bool:
        """Whether the run has finished or is stopped, so that it has saved a model."""
        return self._stopped_at is not None

    @property
    def tokens(self) -> Tokens:
        """The number of merged, pending, lost and undone tokens so far."""
        return self._totals or self._ledger.tokens._replace(undone=self._tokens_undone)

    def _on_recovered(self, event: events.Recovered, now: float) -> None:
        for fork in event.ancestry.forks if event.ancestry else ():
            if fork.incarnation > self._recovered_by:
                self._on_fork(fork, fork.outer_step if event.step is None else event.step, now)
        self._recovered_by = event.incarnation
        self._ledger.remove_merged(event.tokens_lost, are_lost=True)
        if self._outage is not None:
            self._outage.tokens_lost += event.tokens_lost
        self.outer_step = event.outer_step
        self._merged_at_step = {index: one.adopted.outer_step for index, one in enumerate(event.fragments)}

    def _on_fork(self, fork: Fork, step: int, now: float) -> None:
        if fork.kind == "branch" and not self.num_merges:  # its tape opens with the start of the parent's syncer
            self.incidents, self.outages, self._outage = [], [], None
        self.incidents.append(Incident(now, None, IncidentKind.CONTINUED, f"{fork.kind} at step {step:,}"))
        if fork.tokens_merged is not None:
            removed = self.tokens.merged - fork.tokens_merged
            are_lost = fork.kind == "restore" and removed > 0
            self._ledger.remove_merged(removed, are_lost=are_lost)
            self._tokens_undone += fork.tokens_undone
            self.incidents[-1].tokens_lost = removed if are_lost else 0.0

    def _on_length(self, event: events.Layout | events.Extended, now: float) -> None:
        self.total_steps = event.total_steps

    def _on_start(self, event: events.Start, now: float) -> None:
        self._overwrites = event.config.get("on_arrival") == "overwrite"
        if self.began_at is None:
            self.began_at = event.time
        elif self._stopped_at is not None:
            pause = datetime.timedelta(seconds=round(event.seconds - self._stopped_at))
            self.incidents.append(
                Incident(now, None, IncidentKind.STOPPED, f"resumed {pause} later; the charts omit the pause")
            )
        else:
            self._outage = Incident(self.end, None, IncidentKind.DIED, "", back_seconds=now - self.end)
            self.incidents.append(self._outage)
            self.outages.append((self.end, now))
            for learner in self._learners.values():
                if learner.state in ("recovering", "training"):
                    self._set_state(learner, "lost", self.end)
        self._stopped_at = None
        self.has_finished = False

    def _on_join(self, event: events.Join, now: float) -> None:
        learner = self._learner(event.learner_id)
        if learner.state in ("recovering", "training"):
            self._on_lost(learner, now, "its connection was replaced")
        is_same = self._process(learner) == (event.learner_id, event.incarnation)
        if not is_same:
            learner.discarding, learner.reset = {}, None
            if learner.state == "lost" and learner.incident is None:
                self._on_lost(learner, learner.since, "while the syncer was down")
                self.incidents[-1].noticed_seconds = None  # there was no syncer to detect it
        if incident := learner.incident:
            incident.back_seconds = now - incident.at
            if incident.what is IncidentKind.DIED and is_same and not event.continues_checkpoint:
                incident.what = IncidentKind.DISCONNECTED
            if incident.what is IncidentKind.LEFT:
                self.incidents.append(incident)
        if learner.state == "lost":
            learner.state = "away" if is_same else "dead"
        self._set_state(learner, "recovering", now)
        learner.last_seen = now
        self._disconnections.pop((event.learner_id, event.incarnation), None)

    def _process(self, learner: _Learner) -> tuple[int, str]:
        return learner.learner_id, self._ledger.account(learner.learner_id).incarnation

    def _on_discarded(self, event: events.Discarded, now: float) -> None:
        learner, account = self._learner(event.learner_id), self._ledger.account(event.learner_id)
        num_tokens = event.tokens_discarded - account.overwritten.get(account.incarnation, 0)
        if num_tokens <= 0:  # a restarted syncer has recorded them again
            return
        reason = DiscardReason.parse(event.reason)
        if learner.reset and reason in (DiscardReason.FAULT, DiscardReason.APART, DiscardReason.UNKNOWN):
            learner.reset.tokens_lost += num_tokens
            learner.reset = None
            return
        if reason is DiscardReason.UNKNOWN and self._overwrites:
            reason = DiscardReason.OVERWRITTEN
        if reason not in learner.discarding:
            what = IncidentKind.OVERWRITTEN if reason is DiscardReason.OVERWRITTEN else IncidentKind.DISCARDED
            cause = "" if reason is DiscardReason.UNKNOWN else reason.cause
            learner.discarding[reason] = Incident(now, event.learner_id, what, cause)
            self.incidents.append(learner.discarding[reason])
        learner.discarding[reason].tokens_lost += num_tokens

    def _on_leave(self, event: events.Leave, now: float) -> None:
        learner = self._learner(event.learner_id)
        if not event.for_good and not event.evicted:
            self._on_lost(learner, now, event.reason, preempted=bool(event.preempted))
            return
        self._set_state(learner, "gone", now)
        what = IncidentKind.EVICTED if event.evicted else IncidentKind.LEFT
        learner.incident = Incident(now, learner.learner_id, what, event.reason.removeprefix("evicted: "))
        self._disconnections.setdefault(self._process(learner), learner.incident)
        if event.evicted:  # a learner that left is listed only if it rejoins
            self.incidents.append(learner.incident)

    def _on_lost(self, learner: _Learner, at: float, reason: str, *, preempted: bool = False) -> None:
        noticed = max(at - learner.last_seen, 0.0)
        what = IncidentKind.PREEMPTED if preempted else IncidentKind.DIED
        learner.incident = Incident(at, learner.learner_id, what, reason, noticed_seconds=noticed)
        self._disconnections[self._process(learner)] = learner.incident
        self.incidents.append(learner.incident)
        self._set_state(learner, "lost", at)

    def _set_state(self, learner: _Learner, state: str, now: float) -> None:
        if learner.state != "gone" and now > learner.since:
            known = "dead" if learner.state == "lost" else learner.state
            self.spans.append(StateSpan(learner.learner_id, known, learner.since, now))
        learner.state = state
        learner.since = now

    def _on_finish(self, event: events.Finish, now: float) -> None:
        self._stopped_at = event.seconds
        self.has_finished = not event.stopped
        self.coverage = event.coverage or self.coverage
        for learner in self._learners.values():
            was_preempted = learner.incident is not None and learner.incident.what is IncidentKind.PREEMPTED
            if learner.state == "lost" and (was_preempted if event.stopped else learner.since >= self._last_merge_at):
                learner.state = "gone"  # it disconnected because the run ended or was stopped
                self.incidents = [one for one in self.incidents if one is not learner.incident]
            self._set_state(learner, "gone", now)
        self._learners = {}

    def _learner(self, learner_id: int) -> _Learner:
        return self._learners.setdefault(learner_id, _Learner(learner_id))

    def _on_round(self, event: events.Round, now: float) -> None:
        for participant in event.participants:
            learner = self._learner(participant.learner_id)
            if learner.state == "recovering":
                self._set_state(learner, "training", now)
                if learner.incident:
                    learner.incident.merged_seconds = now - learner.incident.at
                    learner.incident = None
        if self._outage:
            self._outage.merged_seconds = now - self._outage.at
            self._outage = None
        self._recovered_by = event.version.incarnation
        index = event.fragment_index
        step = event.version.outer_step
        interval = step - self._merged_at_step.get(index, math.nan)
        self._merged_at_step[index] = step
        self.outer_step = max(self.outer_step, step)
        num_linked = sum(learner.state in ("recovering", "training") for learner in self._learners.values())
        self.bytes_received += event.bytes_received
        self.bytes_sent += num_linked * event.bytes_published
        if self.num_merges:
            self.longest_gap_seconds = max(self.longest_gap_seconds or 0.0, now - self._last_merge_at)
        if self.num_merges % self._sample_every == 0:
            self._add_sample(event.participants, interval, now)
        self.num_merges += 1
        self._last_merge_at = now

    def _add_sample(self, participants: list[events.Participant], interval: float, now: float) -> None:
        rates = [one.learning_rate for one in participants if one.learning_rate is not None] or [math.nan]
        self.merges.append(
            Merge(
                at=now,
                learner_ids=tuple(one.learner_id for one in participants),
                losses=array("f", (math.nan if one.loss is None else one.loss for one in participants)),
                staleness=statistics.fmean(self._stalenesses or [math.nan]),
                sync_every=interval,
                bytes_received=self.bytes_received,
                bytes_sent=self.bytes_sent,
                tokens=self.tokens,
                outer_step=self.outer_step,
                learning_rates=(min(rates), max(rates)),
            )
        )
        self._stalenesses.clear()
        if len(self.merges) > MAX_SAMPLES:
            del self.merges[1::2]
            self._sample_every *= 2

    def _on_checkpoint(self, event: events.Checkpoint, now: float) -> None:
        self.coverage = event.coverage or self.coverage

    def _on_evaluation(self, event: events.Evaluation, now: float) -> None:
        self.evaluations.append((now, event.loss))

    def _on_script_evaluation(self, event: events.ScriptEvaluation, now: float) -> None:
        if self._num_scores % self._sample_scores_every == 0 or event.score.model == "final":
            self.script_scores.append((now, event.score))
        self._num_scores += 1
        if len(self.script_scores) > MAX_SAMPLES:
            del self.script_scores[1::2]
            self._sample_scores_every *= 2

    def _on_applied(self, event: events.Applied, now: float) -> None:
        learner = self._learner(event.learner_id)
        learner.last_seen = now
        if learner.state == "training":  # a joining learner receives every fragment, however old
            self._stalenesses.append(self.outer_step - event.version.outer_step)

    def _on_refusal(self, event: events.Refusal, now: float) -> None:
        if event.rejects_learner or event.rejects_update:  # a rejected fragment is only sent again
            what = IncidentKind.INVALID_UPDATE if event.rejects_update else IncidentKind.REJECTED
            if event.discard_reason == DiscardReason.APART.value:
                what = IncidentKind.DISCARDED
            self._add_incident(Incident(now, event.learner_id, what, event.reason))
            if event.start_over is True:
                self._learner(event.learner_id).reset = self.incidents[-1]

    def _on_fault(self, event: events.Fault, now: float) -> None:
        self.incidents.append(Incident(now, event.learner_id, IncidentKind.INJECTED, event.fault))

    def _on_warning(self, event: events.Warned, now: float) -> None:
        self._add_incident(Incident(now, None, IncidentKind.WARNED, event.text))

    def _add_incident(self, incident: Incident) -> None:
        for last in self.incidents[-1:]:
            if (last.learner_id, last.what, last.reason) == (incident.learner_id, incident.what, incident.reason):
                last.times += 1
                return
        self.incidents.append(incident)
