"""Parses an event tape into the operations that each learner process must perform during a replay."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from msgspec import UNSET

from hf_diloco._deprecated import moved_attributes, renamed
from hf_diloco.core.arithmetic import Arithmetic
from hf_diloco.core.data_records import DataPlan, StepData
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.messages import RoundId, Version
from hf_diloco.core.settings import SyncerConfig, config_from_dict
from hf_diloco.errors import DiLoCoError
from hf_diloco.syncer.disk import events
from hf_diloco.syncer.merging import CheckedUpdate


@dataclass(eq=False)
class Cut:
    """An update that a learner contributed to a merge, as recorded on the event tape."""

    learner_id: int
    round: RoundId
    anchor: Version
    at_step: int
    steps: int
    tokens: int
    arithmetic: str = Arithmetic.name  # of its merge
    received: CheckedUpdate | None = None  # from its arrival in the replay until it is merged


@dataclass(frozen=True)
class Arrival:
    """A record of a learner applying a merged fragment to its model."""

    version: Version
    at_step: int
    is_confirmed: bool = True  # False if only a `join` event lists it


@dataclass(eq=False)
class Merge:
    """A fragment merge, as recorded by a ``round`` event on the tape."""

    line: int
    fragment_index: int
    version: Version
    digest: str
    cuts: list[Cut]

    def __str__(self) -> str:
        return f"the merge of fragment {self.fragment_index} at step {self.version.outer_step} (line {self.line})"


@dataclass(eq=False)
class Restart:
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
    begins_at: int | None = None  # global step at which it started training
    arrivals: list[list[Arrival]] = field(default_factory=list)  # per fragment, like the next two
    cuts: list[list[Cut]] = field(default_factory=list)
    operations: list[deque[Cut | Arrival]] = field(default_factory=list)  # arrivals and updates in their original order
    has_final_parameters: bool = False  # it received the final parameters
    is_reseeded: bool = True  # False before release 0.3.0, when all learners kept the script's seed
    data_plan: DataPlan | None = None  # None if it sampled its own data
    data: dict[int, StepData] = field(default_factory=dict)  # by record number

    def scripted_plan(self) -> DataPlan | None:
        """Return a data plan that reproduces the batches this process trained on."""
        script = tuple(allotment for _, step in sorted(self.data.items()) for allotment in step.allotments)
        return self.data_plan and self.data_plan._replace(script=script)


@renamed(lives="processes", is_whole="is_complete", supplier="initializer")
class Recording:
    """An event tape parsed for replay. Raises ``DiLoCoError`` if the tape has no merges or is inconsistent."""

    def __init__(self, lines: Iterable[events.Event | events.Line]) -> None:
        self.config, self.incarnation = SyncerConfig(), 1  # of the syncer
        self.is_simulated = False  # a simulated tape fixes only the schedule, so it can be replayed with any model
        self.layout: FragmentLayout | None = None  # for a simulated tape, set by the first learner of the replay
        self.initializer: LearnerProcess  # the process that sent the initial parameters
        self.initial: tuple[int, list[str]] = (0, [])  # their line on the tape, and their digests
        self.processes: dict[int, list[LearnerProcess]] = {}  # per learner, oldest first
        self.merges: list[Merge] = []
        self.restarts: list[Restart] = []
        self.ends = "the tape ends"  # why the recording stops
        self.is_complete = False  # it reaches the end of the run
        self._by_incarnation: dict[str, LearnerProcess] = {}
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
            events.Round: self._on_round,
            events.Finish: self._on_finish,
        }
        seen = set()
        for number, event in enumerate(events.as_events(lines), 1):
            if isinstance(event, events.Recovered) and self._is_rollback(event):
                self.ends = f"the run was rolled back (line {number})"
                break
            if isinstance(event, events.Extended):
                self.ends = f"the run was extended (line {number})"
                self.is_complete = False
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
        self._order_operations()

    def _on_start(self, number: int, event: events.Start) -> None:
        if not self.initial[0]:  # otherwise this syncer resumes the run
            self.config = config_from_dict(event.config)
            self.incarnation = event.incarnation
            self.processes = {}
            self._by_incarnation = {}

    def _is_rollback(self, event: events.Recovered) -> bool:
        newest = {merge.fragment_index: merge.version.outer_step for merge in self.merges}
        return any(event.fragments[index].adopted.outer_step != outer_step for index, outer_step in newest.items())

    def _on_recovered(self, number: int, event: events.Recovered) -> None:
        for index, fragment in enumerate(event.fragments):
            self.restarts.append(Restart(number, index, event.incarnation, fragment.checkpoint))

    def _on_shard_restored(self, number: int, event: events.ShardRestored) -> None:
        if self.merges:
            self.restarts += [Restart(number, index, None, version) for index, version in event.checkpoint]

    def _on_layout(self, number: int, event: events.Layout) -> None:
        self.config = replace(
            self.config, num_fragments=event.num_fragments, total_steps=event.total_steps, num_shards=event.num_shards
        )
        if event.shapes is UNSET:
            raise DiLoCoError("This run cannot be replayed: it was started before hf-diloco recorded learner steps.")
        if event.shapes is None:
            self.is_simulated = True
            return
        self.layout = FragmentLayout.build(event.shapes, event.num_fragments)
        if self.layout.fingerprint != event.fingerprint:
            raise DiLoCoError(f"Line {number} of the tape was modified: its shapes do not match its fingerprint.")

    def _on_values(self, number: int, event: events.Values) -> None:
        self.initializer = self.processes[event.learner_id][-1]
        self.initial = (number, event.digests)

    def _on_join(self, number: int, event: events.Join) -> None:
        if event.incarnation not in self._by_incarnation:
            fragments = range(self.config.num_fragments)
            process = LearnerProcess(event.learner_id, event.incarnation)
            process.arrivals = [[] for _ in fragments]
            process.cuts = [[] for _ in fragments]
            self._by_incarnation[process.incarnation] = process
            self.processes.setdefault(process.learner_id, []).append(process)
        # applied just before a disconnect, and never reported
        for index, (incarnation, outer_step, at_step) in enumerate(event.held):
            self._arrive(
                event.learner_id, index, Arrival(Version(incarnation, outer_step), at_step, is_confirmed=False)
            )

    def _on_data_join(self, number: int, event: events.DataJoin) -> None:
        process = self._by_incarnation[event.incarnation]
        process.data_plan = process.data_plan or event.plan

    def _on_data(self, number: int, event: events.Data) -> None:
        self.processes[event.learner_id][-1].data.update(enumerate(event.report.steps, event.report.first_record))

    def _on_begin(self, number: int, event: events.Begin) -> None:
        for learner_id in event.learner_ids:
            process = self.processes[learner_id][-1]
            process.begins_at = event.outer_step if process.begins_at is None else process.begins_at

    def _on_applied(self, number: int, event: events.Applied) -> None:
        self._arrive(event.learner_id, event.fragment_index, Arrival(event.version, event.at_step))

    def _arrive(self, learner_id: int, fragment_index: int, arrival: Arrival) -> None:
        arrivals = self.processes[learner_id][-1].arrivals[fragment_index]
        if arrival.version > (arrivals[-1].version if arrivals else Version(0, 0)):
            arrivals.append(arrival)
        elif arrivals and arrival.version == arrivals[-1].version and not arrivals[-1].is_confirmed:
            # A learner that reconnects while it applies a version lists that version with the previous one's step.
            arrivals[-1] = arrival

    def _on_round(self, number: int, event: events.Round) -> None:
        index = event.fragment_index
        round_id = event.round
        merge = Merge(number, index, event.version, event.digest, [])
        arithmetic = event.arithmetic or Arithmetic.name
        for one in event.participants:
            process = self._by_incarnation.get(one.incarnation)
            if process is None:
                raise DiLoCoError(f"In {merge}, an update is from a process that never joined: {one.update_id}.")
            cut = Cut(process.learner_id, round_id, one.anchor, one.at_step, one.steps, one.tokens, arithmetic)
            process.is_reseeded = event.arithmetic is not None or self.is_simulated
            process.cuts[index].append(cut)
            merge.cuts.append(cut)
        self.merges.append(merge)

    def _on_finish(self, number: int, event: events.Finish) -> None:
        self.is_complete = not event.stopped

    def _order_operations(self) -> None:
        """Order each learner's operations so that it applies a global version before sending updates based on it."""
        final = {merge.fragment_index: merge.version for merge in self.merges}
        for process in self._by_incarnation.values():
            for arrivals, cuts in zip(process.arrivals, process.cuts, strict=True):
                operations: deque[Cut | Arrival] = deque()
                for arrival in arrivals:
                    operations += [arrival, *(cut for cut in cuts if cut.anchor == arrival.version)]
                if len(operations) < len(arrivals) + len(cuts):
                    raise DiLoCoError(
                        f"The tape does not record when learner {process.learner_id} received the base of one of its "
                        "updates. Its connection failed at that moment, or the tape was modified."
                    )
                process.operations.append(operations)
            held = {index: arrivals[-1].version for index, arrivals in enumerate(process.arrivals) if arrivals}
            process.has_final_parameters = self.is_complete and all(
                held.get(index) == version for index, version in final.items()
            )


if not TYPE_CHECKING:
    __getattr__ = moved_attributes(__name__)
