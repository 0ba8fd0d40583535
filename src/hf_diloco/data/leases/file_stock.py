"""Tracks the windows of files that each reader of a learner holds, and asks for more before they run out."""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import cycle

from hf_diloco.core.spans import Span, Spans, SpanSet, size_of
from hf_diloco.data.leases.stock import Outlook, Stock, Wanted
from hf_diloco.protocol.data_records import (
    COMPONENT_SIZE,
    FILE_SIZE,
    DataPlan,
    DataSpec,
    FileEnd,
    FileWant,
    Lease,
    Need,
    Spare,
    rest_of_file,
    split_keys,
)
from hf_diloco.protocol.messages import DataLease

_MIN_LEAD_STEPS = 8  # more than for ranges, because a window can turn out to lie beyond the end of its file
_REQUESTS_PER_LEAD = 4
_STEPS_PER_OPENING = 2  # opening files one by one keeps a restart short
_MAX_EXTRA_FILES = 64  # per reader and source, if files are shorter than the lead


@dataclass
class _Holding:
    """What one reader has of one source."""

    held: SpanSet = field(default_factory=SpanSet)  # leased and not yet trained on
    ended_at: deque[int] = field(default_factory=lambda: deque(maxlen=_MAX_EXTRA_FILES))  # steps at which files ended
    num_wanted: int = 1


class FileStock(Stock):
    """The windows of a learner's readers. A reader is a DataLoader worker, or a rank that has no workers.

    Args:
        spec: This learner's description of the stream.
        plan: The syncer's plan for it.
    """

    def __init__(self, spec: DataSpec, plan: DataPlan) -> None:
        super().__init__(spec.step_size)
        assert spec.shards is not None
        self._files = files = spec.shards
        sources = range(len(files.keys))
        self._block_size = plan.spec.step_size  # in which learners divide a shared file during an outage
        self._max_open = max(plan.num_open_shards // len(sources), 1)
        self._holdings = {Need(reader, source): _Holding() for source in sources for reader in range(files.num_readers)}
        # Weights apply to rows, and packing changes the share of the examples, so they only give the first estimate.
        weights = files.weights or (1.0,) * len(sources)
        self._num_read = [_MIN_LEAD_STEPS * spec.step_size * weight / sum(weights) for weight in weights]
        self._num_steps = 0
        self._num_preprocessed = [0] * len(sources)  # examples of the files that have ended
        self._preprocess_seconds = [0.0] * len(sources)  # that those files took
        self._leases: list[Lease] = []
        self._revoked: list[Span] = []
        self._spare: list[Spare] = []
        self._is_scarce = self._was_empty = False  # the latest answer
        self._starved: set[Need] = set()
        self._ends: list[FileEnd] = []  # since the last request
        self._any_keys = [cycle(enumerate(split_keys(keys))) for keys in files.keys if plan.script is not None]

    @property
    def spans(self) -> list[Span]:
        return [span for lease in self._leases for span in lease.spans]

    def add(self, lease: DataLease) -> None:
        self._spare, self._is_scarce, self._was_empty = list(lease.spare), lease.is_scarce, not lease.leases
        if lease.revoked:
            revoked = SpanSet.of(lease.revoked)
            kept = (one.within(revoked.missing(one.spans)) for one in self._leases)
            self._leases = [one for one in kept if one.offsets]
            self._revoked += lease.revoked
            self._release(revoked)
        for one in lease.leases:
            self._hold(one.within(self._unleased.missing(one.spans)))

    def has_data(self, count: int, *, is_linked: bool, is_late: bool) -> bool:
        if not is_linked or (is_late and not self._is_scarce):
            for need in sorted(self._starved):
                self._use_spare(need, may_open=not is_linked)
        return bool(self._leases)

    def starve(self, needs: Sequence[Need]) -> None:
        """Record the readers that have run out of a source. What they still hold is already in their batches."""
        self._starved = set(needs) - {(lease.reader, lease.component) for lease in self._leases}
        for need in self._starved:
            self._holdings[need].held = SpanSet()

    def take(self) -> tuple[tuple[Lease, ...], Spans]:
        """Remove and return the new leases, and the positions that the readers must give up."""
        taken = tuple(self._leases), tuple(self._revoked)
        self._leases, self._revoked = [], []
        return taken

    def any_file(self, need: Need) -> Lease:
        """Return a file without leasing it, for the steps of a replay that were never merged."""
        index, key = next(self._any_keys[need.source])
        base = (need.source + 1) * COMPONENT_SIZE - (index + 1) * FILE_SIZE
        return Lease(need.source, key, 0, ((0, FILE_SIZE),), base, need.reader)

    def end(self, end: FileEnd) -> None:
        """Record that a file cannot be read beyond a position."""
        rest = [rest_of_file(end.position)]
        self._ends.append(end)
        self._unleased.add(rest)
        for need, holding in self._holdings.items():
            if holding.held.common(rest):
                holding.held.remove(rest)
                holding.ended_at.append(self._num_steps)
                if end.seconds:
                    self._num_preprocessed[need.source] += end.position % FILE_SIZE
                    self._preprocess_seconds[need.source] += end.seconds

    def read(self, spans: Spans, dropped: Spans) -> int:
        self._num_steps += 1
        read = SpanSet.of(spans)
        for need, holding in self._holdings.items():
            self._num_read[need.source] += size_of(read.common(holding.held))
        self._release(read)
        return size_of(spans)

    def is_due(self, outlook: Outlook) -> bool:
        is_low = _REQUESTS_PER_LEAD * outlook.num_new >= self._lead_steps(outlook) * self.step_size
        is_half_used = any(2 * size_of(one.held) < one.num_wanted for one in self._holdings.values())
        return is_low or bool(self._starved or self._ends) or (is_half_used and outlook.num_new > 0)

    def is_denied(self, outlook: Outlook) -> bool:
        return bool(self._starved) and self._was_empty and not self._ends

    def request(self, outlook: Outlook) -> Wanted:
        lead_steps = self._lead_steps(outlook)
        num_examples = lead_steps * self.step_size / self._files.num_readers + self._files.num_prefetched
        num_open = min(1 + self._num_steps // _STEPS_PER_OPENING, self._max_open)
        max_examples = outlook.steps_left * self.step_size / self._files.num_readers + self._files.num_prefetched
        wants = []
        for need, holding in self._holdings.items():
            share = self._num_read[need.source] / sum(self._num_read)
            holding.num_wanted = math.ceil(num_examples * share)
            # One file waits for the next that ends, and as many more as have ended recently.
            num_files = num_open + max(sum(step > self._num_steps - lead_steps for step in holding.ended_at), 1)
            want = FileWant(
                need.reader,
                need.source,
                num_examples=holding.num_wanted,
                num_open=num_open,
                num_files=num_files,
                held=tuple(holding.held),
                preprocess_seconds=self._preprocess_seconds[need.source] / max(self._num_preprocessed[need.source], 1),
                train_seconds=outlook.step_seconds / self.step_size,
                max_examples=math.ceil(max_examples * share),
            )
            wants.append(want)
        ends = tuple(end.position for end in self._ends if not end.is_error)
        # The syncer may never answer, and the spare positions must then not be used twice.
        self._spare = [one._replace(lease=one.lease.within(self._unused(one))) for one in self._spare]
        self._ends, self._unleased = [], SpanSet()
        return Wanted(file_wants=tuple(wants), file_ends=ends)

    def _lead_steps(self, outlook: Outlook) -> int:
        """Return the lead. It grows with the steps taken, so that one reader cannot hold most of a small corpus."""
        return max(min(outlook.lead_steps, outlook.steps_left // 2, self._num_steps // 8), _MIN_LEAD_STEPS)

    def _hold(self, lease: Lease) -> None:
        assert lease.reader is not None
        if lease.offsets:
            need = Need(lease.reader, lease.component)
            self._leases.append(lease)
            self._holdings[need].held.add(lease.spans)
            self._starved.discard(need)

    def _release(self, spans: SpanSet) -> None:
        for holding in self._holdings.values():
            holding.held.remove(spans.common(holding.held))

    def _unused(self, spare: Spare) -> list[Span]:
        return self._unleased.missing(spare.lease.spans)

    def _use_spare(self, need: Need, *, may_open: bool) -> None:
        """Continue the files of a reader without a lease. If they have all ended, open a spare file."""
        own = [one for one in self._spare if (one.lease.reader, one.lease.component) == need and self._unused(one)]
        for spare in own:
            self._take_blocks(spare, math.ceil(self._holdings[need].num_wanted / len(own)))
        for index, spare in enumerate(self._spare):
            if (
                may_open
                and need in self._starved
                and (spare.lease.reader, spare.lease.component) == (None, need.source)
            ):
                self._spare[index] = Spare(spare.lease._replace(reader=need.reader))
                self._take_blocks(self._spare[index], self._holdings[need].num_wanted)

    def _take_blocks(self, spare: Spare, count: int) -> None:
        """Take about ``count`` spare positions. Learners that share a file take its blocks in turn."""
        window, size = SpanSet(), self._block_size
        for start, stop in self._unused(spare):
            for block in range(start - start % size, stop, size):
                if count <= 0:
                    break
                if block // size % spare.num_turns == spare.turn:
                    span = max(block, start), min(block + size, stop)
                    window.add([span])
                    count -= size_of([span])
        self._unleased.add(window)
        self._hold(spare.lease.within(window))
