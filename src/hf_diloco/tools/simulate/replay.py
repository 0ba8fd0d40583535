"""Replays an event tape, reproducing the same learner updates at the same steps and merging them in the same order.

Learners run their training scripts and use real connections. Each learner is paused at every step that has a recorded
event, and is resumed once that event has been reproduced. Unless the tape was simulated, the result of each merge is
verified against its recorded digest.
"""

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Protocol

import torch
from safetensors.torch import load
from torch import Tensor

from hf_diloco.algorithm.codec import digest
from hf_diloco.algorithm.grid import round_to_grid_
from hf_diloco.algorithm.kernels import recorded_arithmetic
from hf_diloco.algorithm.weighting import token_weight, update_weight
from hf_diloco.core.encodings import encoding_of
from hf_diloco.core.fragments import first_difference
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import DiLoCoError
from hf_diloco.links.base import LinkDown, Received, SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.protocol.messages import Version
from hf_diloco.protocol.syncer.auxiliary.acceptance import Upload
from hf_diloco.storage.global_model.initialization import InitialModel
from hf_diloco.storage.global_model.starting_points import as_loaded
from hf_diloco.storage.global_model.state import GlobalState, SavedFragment
from hf_diloco.storage.run_spec import RunSpec, layout_of
from hf_diloco.syncer.learners.admission import replay_mismatch
from hf_diloco.syncer.learners.auxiliary import auxiliary_message
from hf_diloco.syncer.merge.merging import CheckedUpdate, MergeExecutor
from hf_diloco.syncer.shards.transfer import IN_ORDER
from hf_diloco.tools.simulate.recording import Arrival, Cut, LearnerProcess, Merge, Recording, Restart

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.5
_CLOSE_DRAIN_SECONDS = 5.0
_ROUNDING_DEVIATION = 1e-4  # of an update's norm; another batch or learning rate changes it by far more
_UNLIMITED = 1 << 40  # steps
_RESET = -1  # stands for all fragments in `_Learner.requested`
_SCHEDULE = -2  # stands for a schedule there


class Processes(Protocol):
    """Interface for starting and killing learner processes."""

    def start(self, learner_id: int) -> None:
        """Start a learner's script."""

    def kill(self, learner_id: int) -> None:
        """Kill a learner and wait until it has exited."""

    def exit_message(self, learner_id: int) -> str | None:
        """Return a message describing how a learner exited, or ``None`` if it is still running."""


@dataclass(eq=False)
class _Learner:
    """The state of a learner during a replay, together with its recorded history."""

    learner_id: int
    recorded: LearnerProcess
    is_connected: bool = False
    is_done: bool = False
    is_amending: bool = False  # Its last callbacks may still change the model.
    incarnation: str = ""  # of its current process
    steps: int = 0
    tokens: int = 0
    halts_at: int = 0
    requested: set[int] = field(default_factory=set)  # fragments whose next operation was requested
    merged: dict[int, list[tuple[Version, str]]] = field(default_factory=dict)  # its latest updates, by fragment
    held: dict[int, Version] = field(default_factory=dict)  # by fragment
    anchors: dict[int, Tensor] = field(default_factory=dict)  # by fragment, if it ever lags
    welcome: ms.Welcome | None = None  # with the settings that it uses now


class Replay:
    """Replays a recording with the given learner processes. ``on_merge`` is called after each verified merge."""

    def __init__(
        self,
        recording: Recording,
        links: SyncerLinks,
        processes: Processes,
        on_merge: Callable[[], object] = lambda: None,
    ) -> None:
        self.initial_model = InitialModel()
        self._recording = recording
        self._links = links
        self._processes = processes
        self._on_merge = on_merge
        self._learners = {learner_id: _Learner(learner_id, own[0]) for learner_id, own in recording.processes.items()}
        self._next_processes = {learner_id: deque(own[1:]) for learner_id, own in recording.processes.items()}
        self._received: dict[tuple[ms.RoundId, int], CheckedUpdate] = {}  # by round and learner, until merged
        # Copies of the fragments that a restarted syncer loaded from its checkpoint.
        self._saved: dict[tuple[int, Version], SavedFragment | None] = {
            (restart.fragment_index, restart.checkpoint): None for restart in recording.restarts
        }
        self._num_pending: dict[tuple[int, Version], int] = {}  # learners that have yet to apply each of `_values`
        self._has_new_values = False
        self._initial: dict[int, Tensor] = {}  # by fragment
        self._restarted_from: dict[int, list[Tensor]] = {}  # by fragment
        self._loaded: dict[str, Tensor] = {}  # by digest, the values that learners load from their checkpoints
        self._values: dict[tuple[int, Version], tuple[Tensor, str]] = {}

    @cached_property
    def state(self) -> GlobalState:
        """The global model state. When replaying a simulated run, it is unavailable until the first learner joins."""
        assert self._recording.layout is not None
        return GlobalState(self._recording.layout, self._recording.config, self._recording.incarnation)

    @cached_property
    def _executor(self) -> MergeExecutor:
        return MergeExecutor(self.state)

    def run(self) -> None:
        """Replay the whole recording. Raise ``DiLoCoError`` on the first mismatch or if a learner exits early."""
        self._links.open()
        try:
            for learner_id in self._learners:
                self._processes.start(learner_id)
            while not all(learner.is_done and not learner.is_amending for learner in self._learners.values()):
                event = self._links.receive(_POLL_SECONDS)
                if isinstance(event, Received):
                    try:
                        self._on_message(self._learners[event.learner_id], event.message, event.payload)
                    finally:
                        event.release()
                elif isinstance(event, LinkDown):
                    self._learners[event.learner_id].is_connected = False
                    self._learners[event.learner_id].is_amending = False
                elif event is None:
                    self._check_progress()
            self.state.reset_to_published()
            self.initial_model.auxiliary.finish(self._tokens_by_learner())
        finally:
            self._links.close(drain_seconds=_CLOSE_DRAIN_SECONDS)

    def _tokens_by_learner(self) -> dict[int, int]:
        return {learner_id: learner.tokens for learner_id, learner in self._learners.items()}

    def _on_message(self, learner: _Learner, message: ms.Message, payload: Tensor | None) -> None:
        if isinstance(message, ms.Alive | ms.AuxiliaryChanged):
            return
        if isinstance(message, ms.Hello):
            self._welcome(learner, message)
        elif not learner.is_connected:
            return  # a late message from a killed process
        elif isinstance(message, ms.Progress):
            learner.steps = max(learner.steps, message.steps)
            learner.tokens = message.tokens
            if message.finished:
                self._send(learner, ms.Released())
        elif isinstance(message, ms.Update):
            self._on_update(learner, message, payload)
        elif isinstance(message, ms.Applied):
            self._on_applied(learner, message)
        elif isinstance(message, ms.WasReset) and _RESET in learner.requested:
            learner.requested.remove(_RESET)
            learner.recorded.resets.popleft()
        elif isinstance(message, ms.ScheduleApplied) and _SCHEDULE in learner.requested:
            learner.requested.remove(_SCHEDULE)
            learner.recorded.schedules.popleft()
        elif isinstance(message, ms.AuxiliaryUpdate):
            self._take_auxiliary(learner, message, payload)
        elif isinstance(message, ms.NeedAuxiliary):
            self._send_auxiliary(learner, message)
        elif isinstance(message, ms.Goodbye):
            learner.is_done = True
            learner.is_amending = message.will_amend
        elif isinstance(message, ms.Amended):
            learner.is_amending = False
            self._send(learner, ms.AuxiliaryReceived())
        elif self.initial_model.take(message, payload, self.state):
            self._check_initial()
        has_new_values, self._has_new_values = self._has_new_values, False
        for one in self._learners.values() if has_new_values else [learner]:
            if one.is_connected and not one.is_done and one.steps >= one.halts_at and self.initial_model.complete:
                self._serve(one)

    def _welcome(self, learner: _Learner, hello: ms.Hello) -> None:
        if self._recording.layout is None:
            self._recording.layout = layout_of(self._recording.config, dict(hello.shapes), hello.adapters)
        layout = self._recording.layout
        learner_id = learner.learner_id
        difference = first_difference(layout.shapes, dict(hello.shapes))
        if difference:
            raise DiLoCoError(f"The script differs from the recorded run: {difference}.")
        if hello.incarnation != learner.incarnation:
            learner.incarnation = hello.incarnation
            learner.steps = 0
        run_spec = RunSpec.from_first(self._recording.config, learner_id, hello)
        if reason := replay_mismatch(run_spec, hello):
            raise DiLoCoError(f"The script differs from the recorded run: {reason}")
        plan = learner.recorded.scripted_plan()
        if plan is not None and (hello.data is None or plan.spec.dataset not in (hello.data.dataset, hello.data.alias)):
            raise DiLoCoError(
                f"The training set of learner {learner_id} differs from the recorded one. Use the same data, and seed "
                "every split and shuffle."
            )
        learner.is_connected = True
        learner.halts_at = 0
        learner.requested.clear()  # requests in flight were lost with the previous connection
        welcome = run_spec.welcome(self._recording.incarnation, learner.recorded.begins_at or 0, plan)
        welcome = replace(welcome, syncer_shards=1, probe_bytes=0)  # the replay owns all fragments itself
        welcome = replace(welcome, shares_auxiliary=True, own_step=learner.recorded.own_step)
        if self._recording.counts_global_steps:
            welcome = replace(welcome, total_steps=run_spec.last_step, recipe_steps=None)
        self._send(learner, welcome)
        learner.welcome = replace(welcome, data=learner.recorded.data_plan)
        if learner.recorded is self._recording.initializer and not self.initial_model.complete:
            self._send(learner, ms.SendValues())

    def _take_auxiliary(self, learner: _Learner, message: ms.AuxiliaryUpdate, payload: Tensor | None) -> None:
        """Accept a learner's values at once, because it repeats only the updates that were merged."""
        state = self.initial_model.auxiliary
        upload = Upload(learner.learner_id, message, state.unpack(payload, self.state.layout.shapes), learner.tokens)
        state.add(upload, self._tokens_by_learner(), message.global_step, self._recording.config.sync_every)
        if message.occasion != "training":
            self._send(learner, ms.AuxiliaryReceived())

    def _send_auxiliary(self, learner: _Learner, request: ms.NeedAuxiliary) -> None:
        """Send the auxiliary state that the recorded process loaded when it joined, or at the same reset."""
        requested = dict(request.digests)
        for state in learner.recorded.states:
            if state.reset_number != request.reset_number:
                continue
            if state.num_omitted:
                logger.warning(
                    "Learner %d started from %d changed buffers or frozen parameters that were too large for the tape. "
                    "It keeps its own, so the replay diverges if they affect training.",
                    learner.learner_id,
                    state.num_omitted,
                )
            for name, value in load(state.content).items():
                if name in requested:
                    self._send(learner, *auxiliary_message(name, value, has_changed=True))
        self._send(learner, ms.Supplied())

    def _check_initial(self) -> None:
        line, digests = self._recording.initial
        for index, (found, expected) in enumerate(zip(self.state.digests, digests, strict=True)):
            if found != expected and not self._recording.is_simulated:
                names = ", ".join(self.state.layout.fragments[index].names[:3])
                raise DiLoCoError(
                    f"The initial parameters of fragment {index} ({names}, ...) differ from the tape (line {line}). "
                    "Use the same model and seed."
                )
            self._initial[index] = self.state.published[index].clone()
            self._retain(index)
            self._merge(index)

    def _on_update(self, learner: _Learner, message: ms.Update, payload: Tensor | None) -> None:
        index = message.fragment_index
        cut = learner.recorded.operations[index].first
        if not isinstance(cut, Cut) or cut.round != message.round:
            return  # a duplicate from a reconnect
        if message.steps != cut.steps or (message.tokens != cut.tokens and not self._recording.is_simulated):
            merge = next(one for one in self._recording.timelines[index] if isinstance(one, Merge) and cut in one.cuts)
            raise DiLoCoError(
                f"The replay diverged at {merge}: learner {cut.learner_id} trained {message.tokens:,} tokens in "
                f"{message.steps} steps, but the tape has {cut.tokens:,} in {cut.steps}. Use the same script, "
                "data, batch size and number of processes."
            )
        assert payload is not None
        self.state.arithmetic = recorded_arithmetic(cut.arithmetic)
        message = replace(message, diverged_at=cut.diverged_at)
        self._received[cut.round, cut.learner_id] = self._executor.check(message, payload.clone())
        self._complete(learner, index)
        self._merge(index)

    def _on_applied(self, learner: _Learner, message: ms.Applied) -> None:
        index = message.fragment_index
        arrival = learner.recorded.operations[index].first
        if isinstance(arrival, Arrival) and arrival.version == message.version:
            self._complete(learner, index)
            if learner.learner_id in self._recording.lagging:
                learner.anchors[index], _ = self._received_value(learner, index, arrival)
                self._retain_if_loaded(learner.anchors[index])
            learner.held[index] = arrival.version
            merged = learner.merged.get(index, [])
            while len(merged) > 1 and merged[1][0] <= arrival.version:
                del merged[0]
            self._num_pending[index, arrival.version] -= 1
            if not self._num_pending[index, arrival.version]:
                del self._values[index, arrival.version], self._num_pending[index, arrival.version]

    def _complete(self, learner: _Learner, fragment_index: int) -> None:
        learner.recorded.operations[fragment_index].popleft()
        learner.requested.discard(fragment_index)

    def _merge(self, fragment_index: int) -> None:
        """Execute the fragment's pending merges in order, stopping at the first one that is still missing an update."""
        events = self._recording.timelines[fragment_index]
        while (event := events.first) is not None:
            if isinstance(event, Restart):
                self._restart(event)
            elif not event.cuts:
                self._round_final(event)
            elif all((cut.round, cut.learner_id) in self._received for cut in event.cuts):
                self._execute(event)
            else:
                return
            events.popleft()
            self._retain(fragment_index)

    def _execute(self, merge: Merge) -> None:
        index = merge.fragment_index
        self.state.arithmetic = recorded_arithmetic(merge.cuts[0].arithmetic)
        updates = {}
        deviations = {}  # of each update's norm, relative to the tape
        for cut in merge.cuts:
            received = self._received.pop((cut.round, cut.learner_id))
            is_stale = cut.anchor != self.state.versions[index]
            if merge.shares is None:
                weight = token_weight(cut.tokens, cut.steps)
            else:
                weight = update_weight(cut.tokens, cut.steps, is_diverged=cut.diverged_at is not None)
            norm = self._executor.add(received, weight, stale_anchor=is_stale)
            deviations[cut.learner_id] = abs(norm - cut.norm) / (max(norm, cut.norm) or 1.0)
            updates[cut.learner_id] = update_id = received.update.update_id
            self._learners[cut.learner_id].merged.setdefault(index, []).append((merge.version, update_id))
        command = sm.Merge(
            merge.cuts[0].round,
            index,
            merge.version,
            updates,
            merge.shares,
            merge.formats,
            rebase=merge.rebase,
            damping=merge.damping,
        )
        self._executor.merge(command)
        if self.state.digests[index] != merge.digest and not self._recording.is_simulated:
            raise DiLoCoError(f"The replay diverged at {merge}: the parameters differ. {_cause(deviations)}")
        self._on_merge()

    def _round_final(self, merge: Merge) -> None:
        index = merge.fragment_index
        is_unchanged = merge.digest == self.state.digests[index]  # the syncer had lost the initial parameters
        self.state.round_final(index, merge.version, None if is_unchanged else self._reference_of(merge))
        if self.state.digests[index] != merge.digest and not self._recording.is_simulated:
            raise DiLoCoError(f"The replay diverged at {merge}: the final parameters are rounded differently.")
        self._on_merge()

    def _reference_of(self, merge: Merge) -> Tensor:
        """Return the reference of a final rounding. A restarted syncer that lacks the initial parameters stores one."""
        index = merge.fragment_index
        for reference in self._restarted_from.get(index, ()):
            published = self.state.published[index]
            rounded = published.clone()
            round_to_grid_(rounded, reference)
            if digest(published + (rounded - published)) == merge.digest:
                return reference
        return self._initial[index]

    def _restart(self, restart: Restart) -> None:
        """Reproduce a syncer restart: drop the quantization residual and restore the checkpointed momentum."""
        index = restart.fragment_index
        state = self.state
        saved = self._saved[index, restart.checkpoint]
        now = state.save_fragment(index)
        self._restarted_from.setdefault(index, []).append(now.tensors["published"])
        assert saved is not None
        tensors = saved.tensors
        if saved.version.outer_step != now.version.outer_step:
            tensors = {**tensors, "value": now.tensors["published"], "published": now.tensors["published"]}
        if restart.incarnation is not None:
            state.configure(index, self._config_of(restart.incarnation))
        state.load_fragment(index, replace(now, tensors=tensors))
        if restart.incarnation is not None:
            state.stamp(index, restart.incarnation)

    def _config_of(self, incarnation: int) -> SyncerConfig:
        return self._recording.configs.get(incarnation, self._recording.config)

    def _retain(self, fragment_index: int) -> None:
        """Keep a copy of the fragment's current version if a learner or a syncer restart will need it later."""
        key = fragment_index, self.state.versions[fragment_index]
        if key in self._saved:
            self._saved[key] = self.state.save_fragment(fragment_index)
        self._has_new_values = True
        self._retain_if_loaded(self.state.published[fragment_index])
        if key not in self._values and (num_recipients := self._recording.num_recipients(*key)):
            self._num_pending[key] = num_recipients
            self._values[key] = self.state.published[fragment_index].clone(), self.state.digests[fragment_index]

    def _retain_if_loaded(self, value: Tensor) -> None:
        """Keep a copy of a value if a later learner process loads it from a checkpoint."""
        awaited = self._recording.loaded_digests - self._loaded.keys()
        for loaded in as_loaded(value) if awaited else ():
            if (found := digest(loaded)) in awaited:
                self._loaded[found] = loaded.clone()
                self._has_new_values = True

    def _held_value(self, learner: _Learner, index: int) -> Tensor | None:
        """Return the value that a lagging learner adds a difference to, or ``None`` if it has not been replayed yet."""
        if index in learner.anchors:
            return learner.anchors[index]
        loaded_digest = learner.recorded.loaded_digests.get(index)
        return self._initial[index] if loaded_digest is None else self._loaded.get(loaded_digest)

    def _serve(self, learner: _Learner) -> None:
        """Ask a paused learner to replay its operations for this step, or to train until the next recorded one."""
        firsts = (operations.first for operations in learner.recorded.operations)
        waiting = [(index, operation) for index, operation in enumerate(firsts) if operation is not None]
        next_step = min((operation.at_step for _, operation in waiting), default=None)
        resets = learner.recorded.resets
        is_reset_next = next_step is not None and bool(resets) and resets[0] < next_step  # it is the last of its step
        next_step = resets[0] if is_reset_next else next_step
        if next_step is not None and learner.recorded.schedules.first is not None:
            schedule, at_step = learner.recorded.schedules.first
            if at_step == learner.steps:
                if _SCHEDULE not in learner.requested:
                    learner.requested.add(_SCHEDULE)
                    # `TrainUntil` repeats the pauses of a learner that stood by.
                    self._send(learner, ms.SetSchedule(schedule=schedule._replace(stands_by=0.0), at_step=at_step))
                return
            next_step = min(next_step, at_step)
        if next_step is not None and next_step < learner.steps:
            raise DiLoCoError(f"The tape is inconsistent at step {next_step} of learner {learner.learner_id}.")
        if next_step == learner.steps and is_reset_next:
            if not learner.requested:
                learner.requested.add(_RESET)
                reason = "the recorded learner was reset here"
                self._send(
                    learner, ms.UpdateRefused(round=ms.NO_ROUND, fragment_index=0, reason=reason, start_over=True)
                )
        elif next_step == learner.steps:
            for index, operation in waiting:
                if operation.at_step == learner.steps and index not in learner.requested:
                    self._request(learner, index, operation)
        elif next_step is None and not learner.recorded.has_final_parameters:
            self._replace_process(learner)
        else:
            learner.halts_at = _UNLIMITED if next_step is None else next_step
            if next_step is None:
                self._send(learner, ms.Stop(reason="the recorded learner stopped here"))
            self._send(learner, ms.TrainUntil(steps=learner.halts_at))
            if not learner.steps:
                begins_at = learner.recorded.begins_at  # None if it joined after the end
                self._send(learner, ms.Released() if begins_at is None else ms.Start(outer_step=begins_at))

    def _request(self, learner: _Learner, index: int, operation: Cut | Arrival) -> None:
        if not self._adopt_settings(learner, operation):
            return
        if isinstance(operation, Cut):
            if learner.held.get(index) != operation.anchor:
                raise DiLoCoError(
                    f"The tape does not record when learner {learner.learner_id} received the base of one of its "
                    "updates. Its connection failed at that moment, or the tape was modified."
                )
            learner.requested.add(index)
            encoding = encoding_of(operation.wire_format, self._config_of(operation.round.incarnation))
            self._send(learner, ms.Ask(round=operation.round, fragment_index=index, wire_format=encoding))
        elif (index, operation.version) in self._values:
            if operation.rounding and operation.rounding.is_difference and self._held_value(learner, index) is None:
                return
            learner.requested.add(index)
            value, value_digest = self._received_value(learner, index, operation)
            merged = [update_id for version, update_id in learner.merged.get(index, ()) if version <= operation.version]
            publication = ms.Publication(
                fragment_index=index, version=operation.version, base=None, closed_round=None, wire_format="fp32",
                merged_updates=tuple((learner.learner_id, update_id) for update_id in merged[-1:]),
                digest=value_digest, keeps_local=operation.keeps_local,
            )  # fmt: skip
            self._send(learner, publication, value.view(torch.uint8))

    def _received_value(self, learner: _Learner, index: int, arrival: Arrival) -> tuple[Tensor, str]:
        """Return the parameters that the recorded learner decoded from a download, and their digest."""
        value, value_digest = self._values[index, arrival.version]
        if arrival.rounding is None:
            return value, value_digest
        held = self._held_value(learner, index) if arrival.rounding.is_difference else None
        _, copy = self.state.approximate(value, held, arrival.rounding.wire_format)
        return copy, digest(copy)

    def _adopt_settings(self, learner: _Learner, operation: Cut | Arrival) -> bool:
        """Give a learner the settings of the syncer that caused an operation. Return ``False`` if it is too early."""
        config = self._config_of((operation.round if isinstance(operation, Cut) else operation.version).incarnation)
        assert learner.welcome is not None
        if (learner.welcome.wire_format, learner.welcome.sync_every) == (config.wire_format, config.sync_every):
            return True
        if learner.requested:  # they need the present settings
            return False
        learner.welcome = replace(learner.welcome, wire_format=config.wire_format, sync_every=config.sync_every)
        self._send(learner, learner.welcome)
        return True

    def _send(self, learner: _Learner, message: ms.Message, payload: Tensor = IN_ORDER) -> None:
        self._links.send([learner.learner_id], message, payload)

    def _replace_process(self, learner: _Learner) -> None:
        """Kill a learner process that has no recorded operations left, and start its replacement."""
        learner_id = learner.learner_id
        self._processes.kill(learner_id)
        if self._next_processes[learner_id]:
            self._learners[learner_id] = _Learner(learner_id, self._next_processes[learner_id].popleft())
            self._processes.start(learner_id)
        else:
            learner.is_done = True

    def _check_progress(self) -> None:
        """Raise ``DiLoCoError`` if a learner has exited or the replay is deadlocked."""
        learners = [learner for learner in self._learners.values() if not learner.is_done]
        for learner in learners:
            if exit_message := self._processes.exit_message(learner.learner_id):
                raise DiLoCoError(
                    f"Learner {learner.learner_id} exited after {learner.steps} steps, earlier than on the tape. "
                    f"{exit_message}"
                )
        is_stuck = all(
            learner.is_connected and not learner.requested and learner.steps >= learner.halts_at for learner in learners
        )
        if learners and is_stuck and self.initial_model.complete:
            firsts = (timeline.first for timeline in self._recording.timelines)
            left = sorted((event for event in firsts if event is not None), key=lambda event: event.line)
            what = left[0] if left else "its end"
            raise DiLoCoError(f"The tape is inconsistent: {what} depends on a later event.")


def _cause(deviations: dict[int, float]) -> str:
    """Explain a diverged merge, given by what fraction the norm of each learner's update differs from the tape."""
    learner_id, deviation = max(deviations.items(), key=lambda item: item[1])
    if deviation > _ROUNDING_DEVIATION:
        return (
            f"The size of learner {learner_id}'s update differs from the tape by {deviation:.2%}, so it trained "
            "differently. Use the same script, data and seed."
        )
    where = "in the learners" if deviation else "probably in the syncer's merge, whose matrix routines come from LAPACK"
    return (
        f"The sizes of the updates agree with the tape, so only the rounding differs, {where}. Use the same processor "
        "type, number of threads and library versions. The wire format can hide such differences in earlier merges."
    )
