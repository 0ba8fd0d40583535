"""The tensor work of a syncer shard: checking and summing updates, the outer step and the journal."""

from __future__ import annotations

import itertools
import math
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace
from torch import Tensor

from hf_diloco.core import messages as ms
from hf_diloco.core import shard_messages as sm
from hf_diloco.core.codec import Slabs, decoded_slabs
from hf_diloco.core.memory import MERGE_CACHE_BYTES, new_buffer
from hf_diloco.core.merge import MergeAccumulator, row_norms
from hf_diloco.errors import MessageError
from hf_diloco.syncer.disk.journal import Journal, Place
from hf_diloco.syncer.state import GlobalState

POLL_SECONDS = 0.004  # how often to call `FragmentOwner.poll` while it is busy
_LARGEST_NORM = 1e18  # squares and outer steps of this size are still far from the fp32 limit of 3e38


class _Payload(NamedTuple):
    slabs: Slabs  # decodes the update each time it is called
    norms: Tensor  # per row


class _Held(NamedTuple):
    update: ms.Update
    payload: _Payload | None
    release: Callable[[], None]


@dataclass
class _Sum:
    accumulator: MergeAccumulator
    norms: list[float] = field(default_factory=list)


class _Syncing(NamedTuple):
    report: sm.Merged
    merged_at: float
    synced: Future[None]


class FragmentOwner:
    """Executes the coordinator's merge commands for the fragments in ``state``. Use it from one thread."""

    def __init__(self, state: GlobalState, journal: Journal) -> None:
        self.state = state
        self.journal = journal
        self._tickets = itertools.count()
        self._held: dict[int, _Held] = {}
        self._sums: dict[ms.RoundId, _Sum] = {}
        self._waiting: list[sm.Merge] = []  # for a checkpoint to finish writing their fragment
        self._syncing: deque[_Syncing] = deque()
        self._largest = max(state.layout.fragments[index].num_parameters for index in state.owned)
        self._spare: list[Tensor] = []  # accumulator memory; reusing it is cheaper than page faults
        self._cached: dict[int, tuple[Place, int]] = {}  # journal location of differences in memory, oldest first

    @property
    def is_busy(self) -> bool:
        """Whether :meth:`poll` has merges left to report."""
        return bool(self._waiting or self._syncing)

    def receive(
        self,
        learner_id: int,
        update: ms.Update,
        payload: Tensor | None,
        session: str = "",
        release: Callable[[], None] = lambda: None,
    ) -> sm.UpdateArrived:
        """Check an update and hold it until the coordinator decides. ``release`` is called after that."""
        checked = None
        norm = 0.0
        problem = None
        if update.steps > 0:
            try:
                checked, norm = self._check(update, payload)
            except (MessageError, ValueError) as error:
                problem = str(error)
        ticket = next(self._tickets)
        self._held[ticket] = _Held(update, checked, release)
        num_bytes = 0 if payload is None else payload.numel()
        return sm.UpdateArrived(ticket, learner_id, session, update, num_bytes, norm, problem)

    def _check(self, update: ms.Update, payload: Tensor | None) -> tuple[_Payload, float]:
        if update.fragment_index not in self.state.owned:
            raise MessageError(f"this syncer has no fragment {update.fragment_index}")
        if payload is None:
            raise MessageError("it has no payload")
        fragment = self.state.layout.fragments[update.fragment_index]
        shipped = partial(decoded_slabs, payload, update.wire_format, fragment.num_parameters)
        norms = row_norms(fragment, shipped)
        norm = float(norms.norm())
        if not math.isfinite(norm):
            raise MessageError("it contains NaN or infinite values")
        if norm > _LARGEST_NORM:
            raise MessageError(f"its norm of {norm:.3g} could make the global parameters infinite")
        return _Payload(shipped, norms), norm

    def handle(self, command: sm.MergeCommand) -> None:
        """Execute a command. :meth:`poll` reports the result of a merge."""
        match command:
            case sm.AddUpdate():
                self._add(command)
            case sm.DropUpdate():
                self._held.pop(command.ticket).release()
            case sm.Discard():
                if discarded := self._sums.pop(command.round, None):
                    self._recycle(discarded)
            case sm.Merge():
                self._merge(command)
            case sm.Commit():
                self.state.gate.commit(command.fragment_index)

    def poll(self) -> list[sm.Merged]:
        """Return the merges that have reached the disk since the last call."""
        waiting = self._waiting
        self._waiting = []
        for command in waiting:
            self._merge(command)
        reports = []
        while self._syncing and self._syncing[0].synced.done():
            report, merged_at, synced = self._syncing.popleft()
            if error := synced.exception():
                self.journal.warn(error)
            reports.append(replace(report, journal_seconds=time.monotonic() - merged_at))
        return reports

    def close(self) -> None:
        """Release held payloads and abandon uncommitted merges."""
        for held in self._held.values():
            held.release()
        self._held.clear()
        self._sums.clear()
        self._spare.clear()
        self.state.gate.close()
        self.journal.close()

    def _add(self, command: sm.AddUpdate) -> None:
        update, payload, release = self._held.pop(command.ticket)
        assert payload is not None
        index = update.fragment_index
        if update.round not in self._sums:
            room = self._spare.pop() if self._spare else new_buffer(self._largest)
            self._sums[update.round] = _Sum(self.state.new_accumulator(index, room))
        total = self._sums[update.round]
        pseudogradient = self.state.pseudogradient(index, payload.slabs, stale_anchor=command.stale_anchor)
        norms = payload.norms if pseudogradient is payload.slabs else None
        total.norms.append(total.accumulator.add(pseudogradient, command.weight, norms, in_place=True))
        release()

    def _merge(self, command: sm.Merge) -> None:
        index = command.fragment_index
        started_at = time.monotonic()
        if not self.state.gate.begin_merge(index):
            self._waiting.append(command)
            return
        self._cached.pop(index, None)
        self._evict_differences()
        total = self._sums.pop(command.round)
        self.state.merge(index, total.accumulator.result(), command.version, command.updates)
        self._recycle(total)
        merged_at = time.monotonic()
        difference, _ = self.state.payload(index, full=False)
        place, synced = self.journal.submit(difference)
        if place is not None:
            self._cached[index] = place, difference.numel()
        digest = self.state.digests[index]
        report = sm.Merged(command.round, digest, total.norms, difference.numel(), place, merged_at - started_at)
        self._syncing.append(_Syncing(report, merged_at, synced))

    def _evict_differences(self) -> None:
        while sum(num_bytes for _, num_bytes in self._cached.values()) > MERGE_CACHE_BYTES:
            oldest = next(iter(self._cached))
            self.state.offload_difference(oldest, partial(self.journal.read, *self._cached.pop(oldest)))

    def _recycle(self, total: _Sum) -> None:
        if sum(room.nbytes for room in self._spare) < MERGE_CACHE_BYTES:
            self._spare.append(total.accumulator.room)
