"""Chooses the windows of files that the syncer leases to the readers of one learner.

A file can only be read forwards, so a reader is given the next window of the files that it already *follows*. When it
needs another file, it gets one without followers. Only if the epoch has none left does it share a file, which costs
each of its readers the preprocessing of the whole file. The next epoch starts when this one has no free position.

There is one exception. A reader that joins a file first preprocesses and discards all that precedes its window, while
all ranks of its learner wait. If that takes long and little of the epoch is left, it starts the next epoch instead, and
the remaining files are finished by their present readers. No reader gets more than one epoch ahead in this way.

Once another reader has started the next epoch, a reader returns what it would not reach before the run ends. The first
windows of a slow machine would otherwise stay unread while the others repeat examples.
"""

import math
import statistics
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import islice

from hf_diloco.core.spans import Span, SpanQueue, Spans, SpanSet, size_of
from hf_diloco.data.leases.catalog import Catalog, split_by_file
from hf_diloco.protocol.data_records import FILE_SIZE, FileWant, Lease, base_of

_MAX_FILES_PER_WANT = 256  # ends the search in a source whose files are all empty
_NEGLIGIBLE_WAIT_SECONDS = 10.0
_MAX_WAIT_SHARE = 0.25  # of the time that training on the reader's part of the rest of the epoch takes

Followed = dict[int, int]  # by the base of each file that a reader follows, the position after its latest window


class FileSupply:
    """The free positions of one source, while one request is being served.

    Args:
        catalog: The files of the stream.
        free: The positions of the source that may be leased to this learner.
        num_followers: The number of readers that follow each file, by base. It is updated in place.
        lengths: The number of examples of each file in an earlier epoch, by key, where it is known.
        unreadable: Returns the positions of the file at a base that this learner cannot read.
        num_readers: The number of readers of the source, over all learners.

    Attributes:
        starts_pass_early: Whether a reader was sent to the next epoch to avoid a wait.
        revoked: The positions that readers should return.
    """

    def __init__(
        self,
        catalog: Catalog,
        free: SpanSet,
        num_followers: Counter[int],
        lengths: Mapping[str, int],
        unreadable: Callable[[int], Spans],
        num_readers: int,
    ) -> None:
        self.starts_pass_early = False
        self.revoked: list[Span] = []
        self._catalog = catalog
        self._free = free
        self._num_followers = num_followers
        self._lengths = lengths
        self._unreadable = unreadable
        self._num_readers = num_readers
        self._searched_until = 0  # every file with free positions before this one has a follower

    @property
    def first_free(self) -> int | None:
        """The earliest position that may be leased, if there is one."""
        return self._free.first_from(0)

    def serve(self, want: FileWant, followed: Followed) -> list[Lease]:
        """Lease windows until a reader holds what it wants, and update the files that it follows."""
        self._num_followers.subtract(followed.keys())
        num_held: Counter[int] = Counter()  # expected examples, by file
        for start, stop in split_by_file(want.held):
            num_held[base_of(start)] += self._num_expected(((start, stop),))
            followed.setdefault(base_of(start), stop)
        for base in followed:
            self._free.remove(self._unreadable(base))
        leases: list[Lease] = []
        while len(leases) < _MAX_FILES_PER_WANT:
            self._choose_files(want, followed, num_held)
            new = self._top_up(want, followed, num_held)
            leases += new
            if not new or num_held.total() >= want.num_examples:
                break
        self._num_followers.update(followed.keys())
        return leases

    def serve_last(self, want: FileWant, followed: Followed) -> list[Lease]:
        """Leave a reader only the examples that it can still train, and let others continue its files."""
        held = list(split_by_file(want.held))
        if sum(self._num_expected((span,)) for span in held) > want.max_examples:
            num_kept = math.ceil(want.max_examples / len(held))
            self.revoked += [(start + num_kept, stop) for start, stop in held if start + num_kept < stop]
        num_examples = min(want.num_examples, math.ceil(want.max_examples / 2))  # It may be given twice as many.
        leases = self.serve(want._replace(num_examples=num_examples), followed)
        self._num_followers.subtract(followed.keys())
        followed.clear()
        return leases

    def ahead(self, base: int, position: int) -> Spans:
        """Return the free positions of a file from ``position`` on."""
        return tuple(self._free.common([(position, base + FILE_SIZE)]))

    def unopened(self, limit: int) -> Iterator[int]:
        """Yield the bases of up to ``limit`` files that are entirely free, in reading order."""
        spans = split_by_file(span for span in self._free if span[1] - span[0] >= FILE_SIZE)
        return islice((start for start, stop in spans if stop - start == FILE_SIZE), limit)

    def _choose_files(self, want: FileWant, followed: Followed, num_held: Counter[int]) -> None:
        unfinished = {base: position for base, position in followed.items() if self.ahead(base, position)}
        followed.clear()
        followed.update({base: at for base, at in unfinished.items() if not self._num_followers[base]})
        is_short = num_held.total() < want.num_examples
        epoch_stop = self._epoch_stop()
        while True:
            has_room = len(followed.keys() | num_held.keys()) < want.num_files
            # A failure can free positions of an epoch that this reader has already left.
            is_ahead = all(base >= epoch_stop for base in (*followed, *num_held))
            if not (has_room or is_ahead or (is_short and not followed)):
                break
            if (base := self._unfollowed(epoch_stop, followed)) is None:
                break
            followed[base] = base
        if followed:
            return
        if unfinished:
            base = min(unfinished, key=self._cost_of_sharing)
            followed[base] = unfinished[base]
        elif is_short and (base := self._file_to_join(want, epoch_stop)) is not None:
            followed[base] = base

    def _file_to_join(self, want: FileWant, epoch_stop: int) -> int | None:
        """Choose a file for a reader that has none, when every file of the earliest epoch has a follower."""
        current = list(filter(self._is_readable, self._files(0, epoch_stop)))
        if not current:
            return None
        limit = self._max_discarded(want, current)
        if near := [base for base in current if self._num_discarded(base) <= limit]:
            return min(near, key=self._cost_of_sharing)
        later = []
        for base in filter(self._is_readable, self._files(epoch_stop, self._catalog.epoch_stop(epoch_stop))):
            later.append(base)
            if not self._num_followers[base]:
                break
        base = min([*current, *later], key=self._num_discarded)
        self.starts_pass_early |= base >= epoch_stop
        return base

    def _max_discarded(self, want: FileWant, unfinished: list[int]) -> float:
        """Return how many examples it is worth discarding to help with the unfinished files of an epoch."""
        if not (self._lengths and want.preprocess_seconds > 0):
            return math.inf
        mean_length = statistics.fmean(self._lengths.values())
        num_left = 0.0
        for base in unfinished:
            length = self._lengths.get(self._catalog.lease_of(self.ahead(base, base)).key, mean_length)
            num_left += abs(length - self._num_discarded(base))  # the further beyond the mean, the longer it may last
        own_part = num_left / max(self._num_readers, 1)
        seconds = max(_NEGLIGIBLE_WAIT_SECONDS, _MAX_WAIT_SHARE * own_part * want.train_seconds)
        return seconds / want.preprocess_seconds

    def _cost_of_sharing(self, base: int) -> tuple[int, int]:
        return self._num_followers[base], self._num_discarded(base)

    def _num_discarded(self, base: int) -> int:
        """Count the examples that a new reader of a file has to preprocess before its first window."""
        return self.ahead(base, base)[0][0] - base

    def _top_up(self, want: FileWant, followed: Followed, num_held: Counter[int]) -> list[Lease]:
        """Fill the window of each followed file. The files that wait for their turn at most double the total."""
        num_shares = max(min(len(followed), want.num_open), len(followed) / 2, 1)
        size = math.ceil(want.num_examples / num_shares)
        leases = []
        for base, position in followed.items():
            count = min(size - num_held[base], 2 * want.num_examples - num_held.total())
            if count > 0:
                window = self._window(base, position, count)
                self._free.remove(window)
                followed[base] = window[-1][1]
                num_held[base] += self._num_expected(window)
                leases.append(self._catalog.lease_of(window))
        return leases

    def _window(self, base: int, position: int, count: int) -> Spans:
        """Return the next ``count`` free positions of a file, or all of them if the file should end there."""
        ahead = self.ahead(base, position)
        return ahead if self._num_expected(ahead) <= count else SpanQueue(ahead).take(count)

    def _num_expected(self, spans: Spans) -> int:
        """Count the positions of one file that should hold an example."""
        lease = self._catalog.lease_of(spans)
        return size_of(SpanSet.of([(0, self._lengths.get(lease.key, FILE_SIZE))]).common(lease.offsets))

    def _epoch_stop(self) -> int:
        """Return the position after the earliest epoch in which this learner can read something, or 0."""
        if not self._free:
            return 0
        # The last range is endless. If a whole epoch of it is unreadable, so are all later ones.
        limit = self._catalog.epoch_stop(self._catalog.epoch_stop(self._free.edges[-2]))
        first = next(filter(self._is_readable, self._files(0, limit)), None)
        return 0 if first is None else self._catalog.epoch_stop(first)

    def _unfollowed(self, stop: int, own: Followed) -> int | None:
        for base in self._files(self._searched_until, stop):
            self._searched_until = base
            if not self._num_followers[base] and base not in own and self._is_readable(base):
                return base
        return None

    def _files(self, start: int, stop: int) -> Iterator[int]:
        """Yield the base of each file in a range that has free positions."""
        while (position := self._free.first_from(start)) is not None and position < stop:
            yield (base := base_of(position))
            start = base + FILE_SIZE

    def _is_readable(self, base: int) -> bool:
        """Return whether a file has free positions that this learner can read, and forget those that it cannot."""
        self._free.remove(self._unreadable(base))
        return bool(self.ahead(base, base))
