"""Parses an event tape into the operations that each learner process must perform during a replay."""

import itertools
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from msgspec import Struct

from hf_diloco.algorithm.arithmetic import Arithmetic
from hf_diloco.algorithm.damping import Damping
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import SyncerConfig, config_from_stored, copy_settings, with_given
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.data_records import Allotment, DataPlan
from hf_diloco.protocol.messages import Formats, Rebase, RoundId, Rounding, Shares, Version
from hf_diloco.protocol.schedule import Schedule
from hf_diloco.storage import events
from hf_diloco.storage.migrations.arithmetic import require_current_arithmetic
from hf_diloco.tools.simulate.spool import Spool, SpooledQueue

# The settings that affect a merge and that a resume may change.
_CHANGEABLE = ("sync_every", "wire_format", "merge", "outer_lr", "outer_momentum", "outer_boost")


class _Record(Struct, frozen=True, array_like=True, tag=True):
    """Base class of the records that a replay keeps on disk until it needs them."""


class Cut(_Record, frozen=True):
    """An update that a learner contributed to a merge, as recorded on the event tape."""

    learner_id: int
    round: RoundId
    anchor: Version
    at_step: int
    steps: int
    tokens: int
    arithmetic: str = Arithmetic.name  # of its merge
    norm: float = 0.0
    diverged_at: int | None = None
    wire_format: str = ""  # empty for the run's setting


class Arrival(_Record, frozen=True):
    """A record of a learner applying a merged fragment to its model."""

    version: Version
    at_step: int
    is_confirmed: bool = True  # False if only a `join` event lists it
    keeps_local: bool = False
    rounding: Rounding | None = None


class Merge(_Record, frozen=True):
    """A fragment merge, as recorded by a ``round`` event on the tape."""

    line: int
    fragment_index: int
    version: Version
    digest: str
    cuts: list[Cut]
    shares: Shares | None = None
    formats: Formats | None = None
    rebase: Rebase | None = None
    damping: Damping | None = None

    def __str__(self) -> str:
        return f"the merge of fragment {self.fragment_index} at step {self.version.outer_step} (line {self.line})"


class Restart(_Record, frozen=True):
    """A restart of the syncer or shard that owns a fragment."""

    line: int
    fragment_index: int
    incarnation: int | None  # of the new syncer; None if only the shard restarted
    checkpoint: Version  # the version that it loaded, before replaying the journal


@dataclass(eq=False)
class LearnerProcess:
    """The recorded history of one learner process."""

    learner_id: int
    incarnation: str
    operations: list[SpooledQueue[Cut | Arrival]]  # per fragment: each version, then the updates that are based on it
    data: SpooledQueue[tuple[Allotment, ...]]  # by record number
    schedules: SpooledQueue[tuple[Schedule, int]]  # each with the step at which it took effect
    # Each entry records the auxiliary state that the syncer sent when this process joined or was reset.
    states: SpooledQueue[events.StateSent]
    last_arrivals: dict[int, Arrival] = field(default_factory=dict)  # by fragment
    loaded_digests: dict[int, str] = field(default_factory=dict)  # by fragment; see `events.Loaded`
    resets: deque[int] = field(default_factory=deque)  # the steps at which it reloaded the global parameters
    begins_at: int | None = None  # global step at which it started training
    own_step: int | None = None  # see `messages.Welcome`
    has_final_parameters: bool = False  # it received the final parameters
    data_plan: DataPlan | None = None  # None if it sampled its own data

    def scripted_plan(self) -> DataPlan | None:
        """Return a data plan that reproduces the batches this process trained on."""
        return self.data_plan and self.data_plan._replace(script=tuple(itertools.chain.from_iterable(self.data)))


class Recording:
    """An event tape parsed for replay. Raises ``DiLoCoError`` if the tape has no merges or is inconsistent.

    The tape is read once. What grows with the number of steps is kept in a temporary file.
    """

    def __init__(self, lines: Iterable[events.Event | events.Line]) -> None:
        self.config, self.incarnation = SyncerConfig(), 1  # of the first syncer
        self.configs: dict[int, SyncerConfig] = {}  # of the syncers that resumed the run, by incarnation
        self.is_simulated = False  # a simulated tape fixes only the schedule, so it can be replayed with any model
        self.layout: FragmentLayout | None = None  # for a simulated tape, set by the first learner of the replay
        self.initializer: LearnerProcess  # the process that sent the initial parameters
        self.initial: tuple[int, list[str]] = (0, [])  # their line on the tape, and their digests
        self.processes: dict[int, list[LearnerProcess]] = {}  # per learner, oldest first
        self.timelines: list[SpooledQueue[Merge | Restart]] = []  # per fragment
        self.num_merges = 0
        self.counts_global_steps = False  # `config.total_steps` are those of each learner, and not of the recipe
        self.lagging: set[int] = set()  # the learners that held an approximation at some time
        self.loaded_digests: set[str] = set()  # of all processes, unless they loaded the initial parameters
        self.restarts: list[Restart] = []
        self.ends = "the tape ends"  # why the recording stops
        self.is_complete = False  # it reaches the end of the run
        self._by_incarnation: dict[str, LearnerProcess] = {}
        self._spool = Spool()
        self._numbers = itertools.count()
        self._recipients: list[SpooledQueue[None]] = []  # per fragment: an item for each arrival of a version
        self.run_date: str | None = None
        self._newest: dict[int, Version] = {}  # of each fragment that was merged
        handlers: dict[type[events.Event], Callable[[int, Any], None]] = {
            events.Start: self._on_start,
            events.Recovered: self._on_recovered,
            events.ShardRestored: self._on_shard_restored,
            events.Layout: self._on_layout,
            events.Values: self._on_values,
            events.Join: self._on_join,
            events.DataJoin: self._on_data_join,
            events.Data: self._on_data,
            events.Begin: self._on_begin,
            events.Applied: self._on_applied,
            events.Loaded: self._on_loaded,
            events.StateSent: self._on_state_sent,
            events.Reset: self._on_reset,
            events.Scheduled: self._on_scheduled,
            events.Round: self._on_round,
            events.Finish: self._on_finish,
        }
        seen = set()
        for number, event in enumerate(events.as_events(lines), 1):
            if isinstance(event, events.Recovered) and self._is_rollback(event):
                self.ends = f"the run was rolled back (line {number})"
                break
            if isinstance(event, events.Extended):
                self.ends = f"the run's length was changed (line {number})"
                self.is_complete = False
                break
            if isinstance(event, events.LayoutExtended):
                self.ends = f"a script unfroze parameters (line {number})"
                break
            if isinstance(event, events.Join) and event.continues_checkpoint:
                self.ends = f"learner {event.learner_id} brought unmerged steps from a checkpoint (line {number})"
                break
            seen.add(type(event))
            try:
                if handle := handlers.get(type(event)):
                    handle(number, event)
            except (LookupError, ValueError) as error:
                raise DiLoCoError(
                    f"Line {number} of the event tape contradicts earlier lines ({error!r}). The tape was edited or is "
                    "incomplete."
                ) from error
        if missing := [kind for kind in ("start", "layout", "values", "round") if events.KINDS[kind] not in seen]:
            raise DiLoCoError(f"The event tape has no {missing[0]!r} event, so there is nothing to replay.")
        for process in self._by_incarnation.values():
            held = {index: arrival.version for index, arrival in process.last_arrivals.items()}
            process.has_final_parameters = self.is_complete and self._newest.items() <= held.items()

    def num_recipients(self, fragment_index: int, version: Version) -> int:
        """Return how many learner processes applied a version of a fragment."""
        return self._recipients[fragment_index].count(*version)

    def _on_start(self, number: int, event: events.Start) -> None:
        require_current_arithmetic(event.arithmetic_version)
        config = config_from_stored(event.config)
        self.run_date = event.run_date
        if self.initial[0]:  # this syncer resumes the run
            self.configs[event.incarnation] = copy_settings(self.config, config, _CHANGEABLE)
        else:
            self.config = config
            self.incarnation = event.incarnation
            self.processes = {}
            self._by_incarnation = {}

    def _is_rollback(self, event: events.Recovered) -> bool:
        return any(event.fragments[index].adopted.outer_step != one.outer_step for index, one in self._newest.items())

    def _on_recovered(self, number: int, event: events.Recovered) -> None:
        for index, fragment in enumerate(event.fragments):
            self._restart(Restart(number, index, event.incarnation, fragment.checkpoint))

    def _on_shard_restored(self, number: int, event: events.ShardRestored) -> None:
        for index, version in event.checkpoint if self.num_merges else ():
            self._restart(Restart(number, index, None, version))

    def _restart(self, restart: Restart) -> None:
        self.restarts.append(restart)
        self.timelines[restart.fragment_index].put((restart.line, 0, 0), restart)

    def _on_layout(self, number: int, event: events.Layout) -> None:
        self.config = with_given(
            self.config, num_fragments=event.num_fragments, total_steps=event.total_steps, num_shards=event.num_shards
        )
        self.counts_global_steps = bool(event.counts_global_steps)
        self.timelines = [self._spool.queue(Merge | Restart) for _ in range(event.num_fragments)]
        self._recipients = [self._spool.queue(None) for _ in range(event.num_fragments)]
        if not isinstance(event.shapes, dict):
            self.is_simulated = True
            return
        self.layout = FragmentLayout.build(event.shapes, event.num_fragments, adapters=event.adapters)
        if self.layout.fingerprint != event.fingerprint:
            raise DiLoCoError(f"Line {number} of the tape was modified: its shapes do not match its fingerprint.")

    def _on_values(self, number: int, event: events.Values) -> None:
        self.initializer = self.processes[event.learner_id][-1]
        self.initial = (number, event.digests)

    def _on_join(self, number: int, event: events.Join) -> None:
        if event.incarnation not in self._by_incarnation:
            operations = [self._spool.queue(Cut | Arrival) for _ in range(self.config.num_fragments)]
            data = self._spool.queue(tuple[Allotment, ...])
            schedules = self._spool.queue(tuple[Schedule, int])
            states = self._spool.queue(events.StateSent)
            process = LearnerProcess(event.learner_id, event.incarnation, operations, data, schedules, states)
            process.own_step = event.own_step
            self._by_incarnation[process.incarnation] = process
            self.processes.setdefault(process.learner_id, []).append(process)
        # applied just before a disconnect, and never reported
        roundings = dict(enumerate(event.roundings))
        for index, (incarnation, outer_step, at_step, *kept) in enumerate(event.held):
            version = Version(incarnation, outer_step)
            arrival = Arrival(
                version, at_step, is_confirmed=False, keeps_local=bool(kept), rounding=roundings.get(index)
            )
            self._arrive(event.learner_id, index, arrival)

    def _on_data_join(self, number: int, event: events.DataJoin) -> None:
        process = self._by_incarnation[event.incarnation]
        # Every connection brings a data plan, but a learner ignores new ones once it has received parameters.
        if process.data_plan is None or not process.last_arrivals:
            process.data_plan = event.plan

    def _on_data(self, number: int, event: events.Data) -> None:
        for record, step in enumerate(event.report.steps, event.report.first_record):
            self.processes[event.learner_id][-1].data.put((record, 0, 0), step.allotments)

    def _on_begin(self, number: int, event: events.Begin) -> None:
        for learner_id in event.learner_ids:
            process = self.processes[learner_id][-1]
            process.begins_at = event.outer_step if process.begins_at is None else process.begins_at

    def _on_applied(self, number: int, event: events.Applied) -> None:
        arrival = Arrival(event.version, event.at_step, keeps_local=event.keeps_local, rounding=event.rounding)
        self._arrive(event.learner_id, event.fragment_index, arrival)

    def _on_loaded(self, number: int, event: events.Loaded) -> None:
        _, initial_digests = self.initial
        if not self.is_simulated and event.digest != initial_digests[event.fragment_index]:
            self.processes[event.learner_id][-1].loaded_digests[event.fragment_index] = event.digest
            self.loaded_digests.add(event.digest)

    def _on_state_sent(self, number: int, event: events.StateSent) -> None:
        self.processes[event.learner_id][-1].states.put((number, 0, 0), event)

    def _on_reset(self, number: int, event: events.Reset) -> None:
        self.processes[event.learner_id][-1].resets.append(event.at_step)

    def _on_scheduled(self, number: int, event: events.Scheduled) -> None:
        self.processes[event.learner_id][-1].schedules.put((event.at_step, 0, 0), (event.schedule, event.at_step))

    def _arrive(self, learner_id: int, fragment_index: int, arrival: Arrival) -> None:
        process = self.processes[learner_id][-1]
        last = process.last_arrivals.get(fragment_index, Arrival(Version(0, 0), 0))
        if arrival.version > last.version:
            self._recipients[fragment_index].put((*arrival.version, next(self._numbers)), None)
        elif arrival.version < last.version or last.is_confirmed:
            return
        # A learner that reconnects while it applies a version lists that version with the previous one's step.
        process.operations[fragment_index].put((*arrival.version, 0), arrival)
        process.last_arrivals[fragment_index] = arrival
        if arrival.rounding is not None:
            self.lagging.add(learner_id)

    def _on_round(self, number: int, event: events.Round) -> None:
        index = event.fragment_index
        round_id = event.round
        merge = Merge(
            number, index, event.version, event.digest, [], event.shares, event.formats, event.rebase, event.damping
        )
        arithmetic = event.arithmetic or Arithmetic.name
        for one in event.participants:
            process = self._by_incarnation.get(one.incarnation)
            if process is None:
                raise DiLoCoError(f"In {merge}, an update is from a process that never joined: {one.update_id}.")
            cut = Cut(
                process.learner_id,
                round_id,
                one.anchor,
                one.at_step,
                one.steps,
                one.tokens,
                arithmetic,
                one.norm,
                one.diverged_at,
                one.wire_format,
            )
            process.operations[index].put((*cut.anchor, number), cut)
            merge.cuts.append(cut)
        self.timelines[index].put((number, 0, 0), merge)
        self._newest[index] = merge.version
        self.num_merges += 1

    def _on_finish(self, number: int, event: events.Finish) -> None:
        self.is_complete = not event.stopped
