"""Executes the coordinator's merge commands on one syncer shard and writes the results to the journal."""

import itertools
import math
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace
from torch import Tensor

from hf_diloco import timebase as time
from hf_diloco.core.memory import MERGE_CACHE_BYTES
from hf_diloco.errors import MessageError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.storage.files import RETRY_SECONDS, NotWrittenError
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.journal import Journal, Written
from hf_diloco.syncer.merge.merging import CheckedUpdate, MergeExecutor

POLL_SECONDS = 0.004  # how often to call `FragmentOwner.poll` while it is busy


class _Held(NamedTuple):
    checked: CheckedUpdate | None
    release: Callable[[], None]
    check_seconds: float


@dataclass
class _Round:
    norms: list[float] = field(default_factory=list)  # of the added updates
    update_seconds: float = 0.0
    requested_at: float | None = None  # of the first attempt to merge


class _Syncing(NamedTuple):
    report: sm.Merged
    merged_at: float
    fragment_index: int
    difference: Tensor
    written: Future[Written]


class FragmentOwner:
    """Executes the coordinator's merge commands for the fragments of one shard. Not thread-safe.

    A merge is reported only once it is in the journal. Until then, :meth:`poll` repeats the write, and
    ``journal_error`` says why the last attempt has failed.
    """

    def __init__(self, state: GlobalState, journal: Journal) -> None:
        self.state = state
        self.journal = journal
        self.journal_error: NotWrittenError | None = None
        self._retry_at = math.inf
        self._tickets = itertools.count()
        self._held: dict[int, _Held] = {}
        self._executor = MergeExecutor(state)
        self._rounds: dict[ms.RoundId, _Round] = {}
        self._waiting: list[sm.Merge] = []  # for a checkpoint to finish writing their fragment
        self._syncing: deque[_Syncing] = deque()
        self._cached: dict[int, int] = {}  # by fragment, the sizes of journaled differences in memory, oldest first
        # The interpreter joins this thread at exit. Its errors are ignored, because the first merge raises them again.
        compiler = ThreadPoolExecutor(1, "hf-diloco compiler")
        self._compiled = compiler.submit(state.compile_kernels)
        compiler.shutdown(wait=False)

    @property
    def is_busy(self) -> bool:
        """Whether a merge may complete at any moment, in which case :meth:`poll` must be called again soon."""
        return bool(self._waiting or self._syncing) and self.journal_error is None

    def receive(
        self,
        learner_id: int,
        update: ms.Update,
        payload: Tensor | None,
        session: str = "",
        release: Callable[[], None] = lambda: None,
    ) -> sm.UpdateArrived:
        """Validate and buffer an update. ``release`` is called once the coordinator has accepted or dropped it."""
        checked = problem = None
        wait([self._compiled])  # merges must not overlap it, because both change PyTorch's thread count
        started_at = time.monotonic()
        if update.steps > 0:
            try:
                checked = self._executor.check(update, payload)
            except (MessageError, ValueError) as error:
                problem = str(error)
        ticket = next(self._tickets)
        self._held[ticket] = _Held(checked, release, time.monotonic() - started_at)
        num_bytes = 0 if payload is None else payload.numel()
        norm = 0.0 if checked is None else checked.norm
        return sm.UpdateArrived(ticket, learner_id, session, update, num_bytes, norm, problem)

    def handle(self, command: sm.MergeCommand) -> None:
        """Execute a command from the coordinator. Merge results are returned later by :meth:`poll`."""
        match command:
            case sm.AddUpdate():
                self._add(command)
            case sm.DropUpdate():
                self._held.pop(command.ticket).release()
            case sm.Discard():
                self._executor.discard(command.round)
                self._rounds.pop(command.round, None)
            case sm.Merge():
                self._merge(command)
            case sm.Commit():
                self.state.gate.commit(command.fragment_index)

    def poll(self) -> list[sm.Merged]:
        """Return the merges that were written to disk since the last call."""
        waiting = self._waiting
        self._waiting = []
        for command in waiting:
            self._merge(command)
        reports = []
        while self._syncing and self._is_oldest_written():
            report, merged_at, index, difference, written = self._syncing.popleft()
            place, seconds = written.result()
            self.state.differences[index].stored(partial(self.journal.read, place, difference.numel()))
            self._cached[index] = difference.numel()
            waited = time.monotonic() - merged_at
            reports.append(
                replace(report, place=place, journal_seconds=waited, disk_seconds=report.disk_seconds + seconds)
            )
        return reports

    def _is_oldest_written(self) -> bool:
        """Return whether the oldest unreported merge is in the journal, and write it again if that is due."""
        if time.monotonic() >= self._retry_at:
            self._retry_at = math.inf
            self._syncing[0] = self._syncing[0]._replace(written=self.journal.submit(self._syncing[0].difference))
        written = self._syncing[0].written
        if not written.done():
            return False
        failure = written.exception()
        error = failure if isinstance(failure, NotWrittenError) else None
        if error is not self.journal_error:
            self.journal_error = error
            self.state.gate.stall(error)
            self._retry_at = math.inf if error is None else time.monotonic() + RETRY_SECONDS
        return error is None

    def close(self) -> None:
        """Release pending update payloads and abandon uncommitted merges."""
        wait([self._compiled])
        for held in self._held.values():
            held.release()
        self._held.clear()
        self._executor.clear()
        self.state.gate.close()
        self.journal.close()

    def _add(self, command: sm.AddUpdate) -> None:
        checked, release, check_seconds = self._held.pop(command.ticket)
        started_at = time.monotonic()
        assert checked is not None
        checked = checked.in_round(command.round, command.diverged_at)
        norm = self._executor.add(checked, command.weight, stale_anchor=command.stale_anchor)
        collected = self._rounds.setdefault(checked.update.round, _Round())
        collected.norms.append(norm)
        collected.update_seconds += check_seconds + time.monotonic() - started_at
        release()

    def _merge(self, command: sm.Merge) -> None:
        index = command.fragment_index
        started_at = time.monotonic()
        collected = self._rounds.setdefault(command.round, _Round())
        collected.requested_at = collected.requested_at or started_at
        if not self.state.gate.begin_merge(index):
            self._waiting.append(command)
            return
        self._cached.pop(index, None)
        self._evict_differences()
        if command.copies is not None:
            self.state.keep_copies(index, command.copies)
        if command.updates:
            self._executor.merge(command)
        else:
            self.state.round_final(index, command.version, self.state.starting_points.reference(index))
        del self._rounds[command.round]
        merged_at = time.monotonic()
        difference = self.state.differences[index].newest()
        assert difference is not None
        written = self.journal.submit(difference)
        report = sm.Merged(
            round=command.round,
            digest=self.state.digests[index],
            norms=collected.norms,
            num_bytes=difference.numel(),
            place=None,
            merge_seconds=merged_at - started_at,
            update_seconds=collected.update_seconds,
            disk_seconds=started_at - collected.requested_at + time.monotonic() - merged_at,
            arithmetic=self.state.arithmetic.name,
            update_size=self.state.update_sizes[index] if command.updates else None,
        )
        self._syncing.append(_Syncing(report, merged_at, index, difference, written))

    def _evict_differences(self) -> None:
        while sum(self._cached.values()) > MERGE_CACHE_BYTES:
            oldest = next(iter(self._cached))
            del self._cached[oldest]
            self.state.differences[oldest].evict()
