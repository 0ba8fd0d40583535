"""A virtual-time simulation of a cluster with a syncer, learners, connections and faults.

The simulation runs the real syncer and learner state machines. Tensors are replaced by step counts (see
:mod:`rounds_learner`), so a lost or duplicated step is detected immediately, even across syncer restarts.

Messages are delivered in order, except that control messages may overtake messages with a payload. When a connection is
lost, in-flight messages are dropped, but messages that were already received are still processed.
"""

import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import replace

from rounds_learner import BROKEN, Learner, Speed, Value
from rounds_syncer import Disk, Merge, Syncer

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.messages import RoundId, Version
from hf_diloco.protocol.syncer.ending.stages import SaveFinal
from hf_diloco.protocol.syncer.merging.open_rounds import AcceptUpdate, DiscardRound, MergeRound, RejectUpdate
from hf_diloco.protocol.syncer.rounds import Action, Rounds

DRAIN_SECONDS = 60.0
SAVE_SECONDS = 0.3  # maximum time to save the initial or final values
MERGE_SECONDS = 0.002
RELINK_SECONDS = 0.2
NOTHING = Version(0, 0)  # the version that a Hello reports for a missing fragment


class World:
    """A simulated cluster with one syncer and its learners.

    To inject a fault, call a method such as ``crash`` between calls to ``run_until``, or schedule it with ``at``.
    """

    def __init__(self, config: SyncerConfig, speeds: list[Speed], *, total_steps: int, seed: int = 0) -> None:
        self.config = config
        self.total_steps = total_steps
        self.now = 0.0
        self.disk = Disk()
        self.syncer = Syncer(config, self.disk)
        self.learners: dict[int, Learner] = {}
        self.processes: list[Learner] = []
        self.discarded: list[RoundId] = []
        self.rejected: list[tuple[int, int]] = []  # (learner id, fragment index)
        self.longest_gap = 0.0  # between merges, while a present learner was training
        self._gap_since = 0.0
        self.random = random.Random(seed)
        self._queue: list[tuple[float, int, object]] = []
        self._order = itertools.count()
        self._lanes: dict[tuple[str, int, bool, bool], float] = {}
        self._tick = 0
        for learner_id, speed in enumerate(speeds):
            self.join(learner_id, speed)

    @property
    def rounds(self) -> Rounds:
        return self.syncer.rounds

    @property
    def merges(self) -> list[Merge]:
        return self.disk.merges

    @property
    def merged_until(self) -> dict[tuple[str, int], int]:
        """The last merged inner step for each pair of learner process and fragment."""
        return {(who, f): last for f, kept in enumerate(self.syncer.fragments) for who, last in kept.value.items()}

    # Time

    def at(self, time: float, action) -> None:
        heapq.heappush(self._queue, (max(time, self.now), next(self._order), action))

    def after(self, seconds: float, action) -> None:
        self.at(self.now + seconds, action)

    def run_until(self, time: float) -> None:
        while self._queue and self._queue[0][0] <= time and not self.done:
            self.now, _, action = heapq.heappop(self._queue)
            action()
        if not self.done:
            self.now = time

    def run(self, limit: float) -> None:
        """Run the simulation to completion, and fail if it does not finish before ``limit``."""
        self.run_until(limit)
        assert self.done, f"still {self.rounds.phase} at {self.now}: {self.describe()}"

    @property
    def quorum(self) -> int:
        """The learners that a merge requires. This drops below ``min_quorum`` as they finish or are replaced."""
        trains = [who for who in self.disk.known if self.learners[who].finished_at is None]
        trains = [who for who in trains if not (who in self.rounds.members and self.rounds.members[who].has_successor)]
        num_new = max(self.config.expected_learners - len(self.learners), 0)
        return max(min(self.config.min_quorum, len(trains) + num_new), 1) if self.rounds.phase == "training" else 1

    @property
    def done(self) -> bool:
        return self.syncer.alive and self.rounds.done(self.now)

    def describe(self) -> str:
        if not self.syncer.alive:
            return f"syncer {self.syncer.incarnation} is dead"
        states = {member.learner_id: member.state(self.now) for member in self.rounds.members.values()}
        return f"t={self.rounds.outer_step} {states} open={self.rounds.open_rounds.opened}"

    # Faults

    def join(self, learner_id: int, speed: Speed) -> None:
        """Start a new learner process. Its id must not be in use by a running process."""
        assert learner_id not in self.learners or not self.learners[learner_id].alive
        learner = Learner(self, learner_id, len(self.processes), speed)
        self.learners[learner_id] = learner
        self.processes.append(learner)
        self._connect(learner)

    def cut(self, learner_id: int, seconds: float, *, silent: bool = False) -> None:
        """Drop a connection for ``seconds``. If ``silent``, the syncer detects the disconnect only after a timeout."""
        learner = self.learners[learner_id]
        if not (learner.alive and learner.linked):
            return
        self._drop_link(learner, self.config.link_timeout_seconds if silent else 0.05)
        self._connect_later(learner, seconds)

    def crash(self, learner_id: int, restart_after: float | None = None) -> None:
        """Kill a learner, and optionally restart it later."""
        learner = self.learners[learner_id]
        if not learner.alive:
            return
        learner.alive = False
        self._drop_link(learner, 0.05)
        if restart_after is not None:
            self.after(restart_after, lambda: self.learners[learner_id].alive or self.join(learner_id, learner.speed))

    def hang(self, learner_id: int, seconds: float) -> None:
        """Block the training thread, as an evaluation would. The connection stays up."""
        learner = self.learners[learner_id]
        learner.frozen_until = max(learner.frozen_until, self.now + seconds)
        self.at(learner.frozen_until, learner.poll)

    def stop(self, learner_id: int, seconds: float) -> None:
        """Suspend a learner. Its connection is dropped if the pause exceeds the timeout."""
        learner, timeout = self.learners[learner_id], self.config.link_timeout_seconds
        self.hang(learner_id, seconds)
        if seconds > timeout and learner.linked:
            self._drop_link(learner, timeout)
            self._connect_later(learner, seconds + RELINK_SECONDS)

    def leave(self, learner_id: int) -> None:
        """Make a learner leave permanently, discarding its unmerged steps."""
        learner = self.learners[learner_id]
        if learner.alive and learner.linked:
            learner.alive = False
            learner.send(ms.Goodbye(reason="enough"), {})

    def drain_and_leave(self, learner_id: int) -> None:
        """Stop training, wait up to ``DRAIN_SECONDS`` for all steps to be merged, and leave permanently."""
        learner = self.learners[learner_id]
        if learner.alive and learner.activity == "train":
            learner.activity = "leave"
            learner.poll()
            self.after(DRAIN_SECONDS, lambda: self.leave(learner_id) if self.learners[learner_id] is learner else None)

    def kill_syncer(self, down_seconds: float, late: dict[int, float] | None = None) -> None:
        """Kill the syncer and restart it from disk. Learners reconnect within a second, or after ``late`` seconds."""
        if not self.syncer.alive:
            return
        self.syncer.alive = False
        for learner in self.learners.values():
            if learner.alive and learner.linked:
                self._drop_link(learner, 0.0)
        self.after(down_seconds, lambda: self._start_syncer(late or {}))

    def _start_syncer(self, late: dict[int, float]) -> None:
        self.syncer = Syncer(self.config, self.disk, self.now)
        self._gap_since = self.now
        for learner in self.learners.values():
            self._connect_later(learner, late.get(learner.learner_id, self.random.uniform(0.0, 1.0)))
        self._do(self.rounds.tick)

    # Connections

    def _connect_later(self, learner: Learner, seconds: float) -> None:
        learner.cut_until = max(learner.cut_until, self.now + seconds)
        self.at(learner.cut_until, lambda: self._connect(learner))

    def _connect(self, learner: Learner) -> None:
        is_running = learner.alive and not learner.released
        if is_running and not learner.linked and self.syncer.alive and self.now >= learner.cut_until:
            learner.linked = True
            learner.in_background(learner.link_up)

    def _drop_link(self, learner: Learner, noticed_after: float) -> None:
        learner.linked, learner.link = False, learner.link + 1
        learner.in_background(learner.link_down)
        link, syncer = learner.link, self.syncer

        def notice() -> None:
            is_last = learner.link == link and not learner.linked and self.learners[learner.learner_id] is learner
            if is_last and self.syncer is syncer:
                self._handle(learner, ms.Goodbye(reason="the link is gone", for_good=False))

        self.after(noticed_after, notice)

    def _send(self, learner: Learner, up: bool, payload: bool, deliver) -> None:
        seconds = learner.speed.up_seconds if up else learner.speed.down_seconds
        seconds *= self.random.uniform(1.0, learner.speed.link_jitter)
        small, large = ((learner.incarnation, learner.link, up, is_large) for is_large in (False, True))
        before = [self._lanes.get(small, 0.0), self._lanes.get(large, 0.0) if payload else 0.0]
        self._lanes[large if payload else small] = time = max(*before, self.now + seconds)
        link = learner.link
        self.at(time, lambda: deliver() if learner.link == link and learner.linked else None)

    def up(self, learner: Learner, message: ms.Message, payload: Value | None) -> None:
        if isinstance(message, ms.Hello):
            self._receive(learner, message, payload)  # part of connecting
        elif learner.linked:
            self._send(learner, True, payload is not None, lambda: self._receive(learner, message, payload))

    def _down(self, learner_id: int, message: ms.Message, payload: Value | None = None) -> None:
        learner = self.learners[learner_id]
        if learner.linked:

            def deliver() -> None:
                if learner.alive:
                    learner.in_background(lambda: learner.receive(message, payload))

            self._send(learner, False, payload is not None, deliver)

    # Syncer

    def _receive(self, learner: Learner, message: ms.Message, payload: Value | None) -> None:
        who = learner.learner_id
        match message:
            case ms.Supplied():
                self._handle(learner, message)
                self._save_first()
            case ms.Update() if BROKEN in payload:
                learner.num_refused += 1
                index, start_over = message.fragment_index, learner.num_refused % 3 == 0
                refused = ms.UpdateRefused(round=message.round, fragment_index=index, reason="", start_over=start_over)
                self._down(who, refused)
                self._handle(learner, replace(message, steps=0, tokens=0))
            case ms.Update():
                self._handle(learner, message, payload)
            case ms.Hello():
                self.disk.known.add(who)
                self._down(who, self.syncer.welcome(self.total_steps))
                self._handle(learner, message)
            case _:
                self._handle(learner, message)

    def _handle(self, learner: Learner, message: ms.Message, payload: Value | None = None) -> None:
        if isinstance(message, ms.Goodbye) and message.for_good and self.syncer.alive:
            self.disk.known.discard(learner.learner_id)
            self.disk.gone.add(learner.learner_id)
        self._do(lambda now: self.rounds.handle(learner.learner_id, message, now), (learner, message, payload))

    def _do(self, happens: Callable[[float], list[Action]], received: tuple | None = None) -> None:
        """Apply an event to the syncer, if it is alive, and perform the resulting actions."""
        if not self.syncer.alive:
            return
        self._reset_gap_without_quorum()
        t, versions = self.rounds.outer_step, list(self.rounds.current)
        for action in happens(self.now):
            self._perform(action, received)
        assert self.rounds.outer_step >= t
        assert all(new >= old for new, old in zip(self.rounds.current, versions, strict=True))
        self._reset_gap_without_quorum()
        if self.rounds.wake_at is not None:
            self._tick += 1
            tick = self._tick
            self.at(self.rounds.wake_at, lambda: self._do(self.rounds.tick) if tick == self._tick else None)

    def _perform(self, action: Action, received: tuple[Learner, ms.Update, Value] | None) -> None:
        match action:
            case ms.Send(learner_ids, ms.Publication() as publication):
                payload = self.syncer.payload(publication)
                for learner_id in learner_ids:
                    self._down(learner_id, replace(publication, wire_format="fp32"), payload)
            case ms.Send(learner_ids, message):
                for learner_id in learner_ids:
                    self._down(learner_id, message)
            case AcceptUpdate():
                self.syncer.accepted.setdefault(received[1].round, []).append(received)
            case MergeRound():
                assert len(action.participants) >= self.quorum, self.describe()
                self.syncer.merge(action, self.now)
                self._note_gap()
                self._gap_since = self.now
                self._soon(MERGE_SECONDS, lambda: self._do(lambda now: self.rounds.merged(action.round, now)))
            case DiscardRound():
                self.syncer.accepted.pop(action.round, None)
                self.discarded.append(action.round)
            case RejectUpdate():
                self.rejected.append((action.learner_id, received[1].fragment_index))
            case SaveFinal():
                self._soon(self.random.uniform(0.0, SAVE_SECONDS), self._save_last)

    def _soon(self, seconds: float, action) -> None:
        """Schedule an action that is cancelled if the syncer dies first."""
        syncer = self.syncer
        self.after(seconds, lambda: action() if syncer.alive else None)

    def _save_first(self) -> None:
        """Save the initial values before training starts."""

        def saved() -> None:
            self.syncer.save()
            self._do(self.rounds.saved)

        self._soon(self.random.uniform(0.0, SAVE_SECONDS), saved)

    def _save_last(self) -> None:
        """Simulate saving the final model, which must happen before the learners are allowed to exit."""
        self.disk.final = True
        self._do(self.rounds.saved)

    def _reset_gap_without_quorum(self) -> None:
        """Restart the timer for the interval between merges if there is no quorum, since no merge is expected then."""
        too_few = not self.rounds.present(self.now) or self.rounds.waits_for(self.now)
        if too_few or self.rounds.phase != "training":
            self._gap_since = self.now

    def note_step(self, learner: Learner) -> None:
        """Update the measured interval between merges when a connected learner completes an inner step."""
        member = self.rounds.members.get(learner.learner_id)
        if member and member.present(self.now) and self.syncer.alive:
            self._note_gap()

    def _note_gap(self) -> None:
        self.longest_gap = max(self.longest_gap, self.now - self._gap_since)

    # Results

    def merged_share(self, learner_id: int) -> float:
        """Return the fraction of a learner's steps that were merged, over all fragments and restarts."""
        processes = [learner for learner in self.processes if learner.learner_id == learner_id]
        fragments = self.config.num_fragments
        merged = sum(self.merged_until.get((who.incarnation, f), 0) for who in processes for f in range(fragments))
        return merged / fragments / max(sum(who.steps for who in processes), 1)

    def check_everything_merged(self, *learner_ids: int) -> None:
        for learner_id in learner_ids or self.learners:
            learner = self.learners[learner_id]
            for index in range(self.config.num_fragments):
                assert self.merged_until.get((learner.incarnation, index), 0) == learner.steps, (learner_id, index)
