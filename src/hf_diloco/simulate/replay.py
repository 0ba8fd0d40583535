"""Training as an event tape says: the same updates, cut at the same steps, merged in the same order.

Learners run their own scripts over real links. This syncer decides nothing: it has each learner stop at the steps at
which something happened to it, lets that happen again, and lets it go on. Digests tell whether it came to the same,
unless the tape was simulated: then it happens for the first time.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Protocol

import torch
from torch import Tensor

from hf_diloco.core import messages as ms
from hf_diloco.core.fragments import first_difference
from hf_diloco.core.merge import token_weight
from hf_diloco.core.messages import Version
from hf_diloco.errors import DiLoCoError
from hf_diloco.links.base import LinkDown, Received, SyncerLinks
from hf_diloco.simulate.recording import Arrival, Cut, Life, Merge, Recording, Restart
from hf_diloco.syncer.admission import Terms, layout_of
from hf_diloco.syncer.initialization import Supply
from hf_diloco.syncer.merging import MergeExecutor
from hf_diloco.syncer.state import GlobalState, SavedFragment

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.5
_CLOSE_DRAIN_SECONDS = 5.0
_FOR_EVER = 1 << 40  # steps
_EMPTY = torch.empty(0, dtype=torch.uint8)  # messages with a payload keep their order


class Processes(Protocol):
    """Starts and ends the learners."""

    def start(self, learner_id: int) -> None:
        """Start its script, which joins under this id."""

    def kill(self, learner_id: int) -> None:
        """End it at once, as it ended on the tape; returns when it is gone."""

    def epitaph(self, learner_id: int) -> str | None:
        """What there is to say of its end, if it has ended by itself."""


@dataclass(eq=False)
class _Actor:
    """A learner in the replay, and the life that it lives again."""

    life: Life
    is_here: bool = False
    is_over: bool = False
    incarnation: str = ""  # of its process now
    steps: int = 0
    tokens: int = 0
    halts_at: int = 0
    ordered: set[int] = field(default_factory=set)  # fragments of which the next deed is under way
    merged: dict[int, list[tuple[Version, str]]] = field(default_factory=dict)  # its updates, by fragment


class Replay:
    """One replay; ``run`` blocks until all of the recording has happened again.

    Args:
        recording: of the run.
        links: to the learners.
        processes: that are the learners.
        on_merge: called after each merge that came to the same value.
    """

    def __init__(
        self,
        recording: Recording,
        links: SyncerLinks,
        processes: Processes,
        on_merge: Callable[[], object] = lambda: None,
    ) -> None:
        self.supply = Supply()
        self._recording = recording
        self._links = links
        self._processes = processes
        self._on_merge = on_merge
        self._actors = {learner_id: _Actor(lives[0]) for learner_id, lives in recording.lives.items()}
        self._lives = {learner_id: deque(lives[1:]) for learner_id, lives in recording.lives.items()}
        self._merges: list[deque[Merge | Restart]] = [deque() for _ in range(recording.config.num_fragments)]
        events: list[Merge | Restart] = [*recording.merges, *recording.restarts]
        for event in sorted(events, key=lambda event: event.line):
            self._merges[event.fragment_index].append(event)
        # What a syncer that was started again had read from its checkpoint.
        self._saved: dict[tuple[int, Version], SavedFragment | None] = {
            (restart.fragment_index, restart.checkpoint): None for restart in recording.restarts
        }
        # Values that were published and will still be asked for, with the number of learners that will.
        self._wanted = Counter(
            (index, arrival.version)
            for lives in recording.lives.values()
            for life in lives
            for index, arrivals in enumerate(life.arrivals)
            for arrival in arrivals
        )
        self._values: dict[tuple[int, Version], tuple[Tensor, str]] = {}

    @cached_property
    def state(self) -> GlobalState:
        """The global parameters; of a simulated tape when the first learner has joined, and not before."""
        assert self._recording.layout is not None
        return GlobalState(self._recording.layout, self._recording.config, self._recording.incarnation)

    @cached_property
    def _executor(self) -> MergeExecutor:
        return MergeExecutor(self.state)

    def run(self) -> None:
        """Do all of it again.

        Raises:
            DiLoCoError: something came out differently, the first of it named; or a learner has ended.
        """
        self._links.open()
        try:
            for learner_id in self._actors:
                self._processes.start(learner_id)
            while not all(actor.is_over for actor in self._actors.values()):
                event = self._links.receive(_POLL_SECONDS)
                if isinstance(event, Received):
                    try:
                        self._hear(self._actors[event.learner_id], event.message, event.payload)
                    finally:
                        event.release()
                elif isinstance(event, LinkDown):
                    self._actors[event.learner_id].is_here = False
                elif event is None:
                    self._check_progress()
            self.state.settle()
            self.supply.settle({learner_id: actor.tokens for learner_id, actor in self._actors.items()})
        finally:
            self._links.close(drain_seconds=_CLOSE_DRAIN_SECONDS)

    # ------------------------------------------------------------------------------------------ what learners say

    def _hear(self, actor: _Actor, message: ms.Message, payload: Tensor | None) -> None:
        if isinstance(message, ms.Hello):
            self._welcome(actor, message)
        elif not actor.is_here:
            return  # the last words of a process that was killed
        elif isinstance(message, ms.Progress):
            actor.steps = max(actor.steps, message.steps)
            actor.tokens = message.tokens
            if message.finished:
                self._say(actor, ms.Released())
        elif isinstance(message, ms.Update):
            self._take_update(actor, message, payload)
        elif isinstance(message, ms.Applied):
            self._take_applied(actor, message)
        elif isinstance(message, ms.Statistic):
            self.supply.take_statistic(actor.life.learner_id, message, payload)
        elif isinstance(message, ms.Goodbye):
            actor.is_over = True
        elif self.supply.take(actor.life.learner_id, message, payload, self.state):
            self._check_initial()
        self._serve_all()

    def _welcome(self, actor: _Actor, hello: ms.Hello) -> None:
        if self._recording.layout is None:
            self._recording.layout = layout_of(self._recording.config, dict(hello.shapes))
        layout = self._recording.layout
        learner_id = actor.life.learner_id
        difference = first_difference(layout.shapes, dict(hello.shapes))
        if difference:
            raise DiLoCoError(f"The script differs from the recorded run: {difference}.")
        if hello.incarnation != actor.incarnation:
            actor.incarnation = hello.incarnation
            actor.steps = 0
        terms = Terms.from_first(self._recording.config, learner_id, hello)
        if objection := terms.objection(hello):
            raise DiLoCoError(f"The script differs from the recorded run: {objection}")
        plan = actor.life.scripted_plan()
        if plan is not None and (hello.data is None or hello.data.dataset != plan.spec.dataset):
            raise DiLoCoError(
                f"The training set of learner {learner_id} differs from the recorded one. Use the same data, and seed "
                "every split and shuffle."
            )
        actor.is_here = True
        actor.halts_at = 0
        actor.ordered.clear()  # what was under way went down with the last link
        self._say(actor, terms.welcome(self._recording.incarnation, actor.life.begins_at or 0, plan))
        if actor.life is self._recording.supplier and not self.supply.complete:
            self._say(actor, ms.SendValues())

    def _check_initial(self) -> None:
        line, digests = self._recording.initial
        for index, (found, expected) in enumerate(zip(self.state.digests, digests, strict=True)):
            if found != expected and not self._recording.is_simulated:
                names = ", ".join(self.state.layout.fragments[index].names[:3])
                raise DiLoCoError(
                    f"The initial parameters of fragment {index} ({names}, ...) differ from the tape (line {line}). "
                    "Use the same model and seed."
                )
            self._keep(index)
            self._merge(index)

    def _take_update(self, actor: _Actor, message: ms.Update, payload: Tensor | None) -> None:
        index = message.fragment_index
        cut = actor.life.deeds[index][0] if actor.life.deeds[index] else None
        if not isinstance(cut, Cut) or cut.round != message.round:
            return  # sent twice, on two links
        if message.steps != cut.steps or (message.tokens != cut.tokens and not self._recording.is_simulated):
            merge = next(merge for merge in self._recording.merges if cut in merge.cuts)
            raise DiLoCoError(
                f"The replay diverged at {merge}: learner {cut.learner_id} trained {message.tokens:,} tokens in "
                f"{message.steps} steps, but the tape has {cut.tokens:,} in {cut.steps}. Use the same script, "
                "data, batch size and number of processes."
            )
        assert payload is not None
        cut.received = self._executor.check(message, payload.clone())
        self._done(actor, index)
        self._merge(index)

    def _take_applied(self, actor: _Actor, message: ms.Applied) -> None:
        index = message.fragment_index
        arrival = actor.life.deeds[index][0] if actor.life.deeds[index] else None
        if isinstance(arrival, Arrival) and arrival.version == message.version:
            self._done(actor, index)
            self._wanted[index, arrival.version] -= 1
            if not self._wanted[index, arrival.version]:
                del self._values[index, arrival.version]

    def _done(self, actor: _Actor, fragment_index: int) -> None:
        actor.life.deeds[fragment_index].popleft()
        actor.ordered.discard(fragment_index)

    # ------------------------------------------------------------------------------------------------- the merges

    def _merge(self, fragment_index: int) -> None:
        """All merges of this fragment whose updates are here."""
        events = self._merges[fragment_index]
        while events:
            event = events[0]
            if isinstance(event, Restart):
                self._restart(event)
            elif all(cut.received is not None for cut in event.cuts):
                self._add_up(event)
            else:
                return
            events.popleft()
            self._keep(fragment_index)

    def _add_up(self, merge: Merge) -> None:
        index = merge.fragment_index
        updates = {}
        for cut in merge.cuts:
            assert cut.received is not None
            is_stale = cut.anchor != self.state.versions[index]
            self._executor.add(cut.received, token_weight(cut.tokens, cut.steps), stale_anchor=is_stale)
            updates[cut.learner_id] = update_id = cut.received.update.update_id
            self._actors[cut.learner_id].merged.setdefault(index, []).append((merge.version, update_id))
            cut.received = None
        self._executor.merge(merge.cuts[0].round, index, merge.version, updates)
        if self.state.digests[index] != merge.digest and not self._recording.is_simulated:
            raise DiLoCoError(
                f"The replay diverged at {merge}: the parameters differ. Bitwise identical results require "
                "the same script, data, seed, number of threads, library versions and processor type."
            )
        self._on_merge()

    def _restart(self, restart: Restart) -> None:
        """What the last syncer had not written is lost: what rounding had left over, momentum since the checkpoint."""
        index = restart.fragment_index
        state = self.state
        saved = self._saved[index, restart.checkpoint]
        now = state.save_fragment(index)
        assert saved is not None
        tensors = saved.tensors
        if saved.version.outer_step != now.version.outer_step:
            tensors = {**tensors, "value": now.tensors["published"], "published": now.tensors["published"]}
        state.load_fragment(index, replace(now, tensors=tensors))
        if restart.incarnation is not None:
            state.stamp(index, restart.incarnation)

    def _keep(self, fragment_index: int) -> None:
        """The published value, until all have it that took it."""
        key = fragment_index, self.state.versions[fragment_index]
        if key in self._saved:
            self._saved[key] = self.state.save_fragment(fragment_index)
        if self._wanted[key]:
            self._values[key] = self.state.published[fragment_index].clone(), self.state.digests[fragment_index]

    # ------------------------------------------------------------------------------------------ what learners are told

    def _serve_all(self) -> None:
        for actor in self._actors.values():
            if actor.is_here and not actor.is_over and actor.steps >= actor.halts_at and self.supply.complete:
                self._serve(actor)

    def _serve(self, actor: _Actor) -> None:
        """Have it do what it did at this step; if that is done, let it go on to the next at which it did something."""
        waiting = [(index, deeds[0]) for index, deeds in enumerate(actor.life.deeds) if deeds]
        next_step = min((deed.at_step for _, deed in waiting), default=None)
        if next_step is not None and next_step < actor.steps:
            raise DiLoCoError(f"The tape is inconsistent at step {next_step} of learner {actor.life.learner_id}.")
        if next_step == actor.steps:
            for index, deed in waiting:
                if deed.at_step == actor.steps and index not in actor.ordered:
                    self._order(actor, index, deed)
        elif next_step is None and not actor.life.sees_the_end:
            self._end(actor)
        else:
            actor.halts_at = _FOR_EVER if next_step is None else next_step
            if next_step is None:
                self._say(actor, ms.Stop(reason="so it did on the tape"))
            self._say(actor, ms.TrainUntil(steps=actor.halts_at))
            if not actor.steps:
                begins_at = actor.life.begins_at  # None: it came when the run was over
                self._say(actor, ms.Released() if begins_at is None else ms.Start(outer_step=begins_at))

    def _order(self, actor: _Actor, index: int, deed: Cut | Arrival) -> None:
        if isinstance(deed, Cut):
            actor.ordered.add(index)
            self._say(actor, ms.Ask(round=deed.round, fragment_index=index))
        elif (index, deed.version) in self._values:
            actor.ordered.add(index)
            value, digest = self._values[index, deed.version]
            merged = [update_id for version, update_id in actor.merged.get(index, ()) if version <= deed.version]
            publication = ms.Publication(
                fragment_index=index, version=deed.version, base=None, closed_round=None, wire_format="fp32",
                digest=digest, merged_updates=tuple((actor.life.learner_id, update_id) for update_id in merged[-1:]),
            )  # fmt: skip
            self._say(actor, publication, value.view(torch.uint8))

    def _say(self, actor: _Actor, message: ms.Message, payload: Tensor = _EMPTY) -> None:
        self._links.send([actor.life.learner_id], message, payload)

    def _end(self, actor: _Actor) -> None:
        """This process did no more that is in the model; the next one of this learner takes its place."""
        learner_id = actor.life.learner_id
        self._processes.kill(learner_id)
        if self._lives[learner_id]:
            self._actors[learner_id] = _Actor(self._lives[learner_id].popleft())
            self._processes.start(learner_id)
        else:
            actor.is_over = True

    def _check_progress(self) -> None:
        """Nothing was heard for a while: somebody may have ended; or all wait for a merge that waits for them."""
        actors = [actor for actor in self._actors.values() if not actor.is_over]
        for actor in actors:
            if epitaph := self._processes.epitaph(actor.life.learner_id):
                raise DiLoCoError(
                    f"Learner {actor.life.learner_id} exited after {actor.steps} steps, earlier than on the tape. "
                    f"{epitaph}"
                )
        stands_still = all(actor.is_here and not actor.ordered and actor.steps >= actor.halts_at for actor in actors)
        if actors and stands_still and self.supply.complete:
            left = sorted((merges[0] for merges in self._merges if merges), key=lambda merge: merge.line)
            what = left[0] if left else "its end"
            raise DiLoCoError(f"The tape is inconsistent: {what} depends on a later event.")
