"""The reading order of release 0.4.0, which leased whole files. Only the replay of its tapes uses this module."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import zip_longest

from hf_diloco.core.spans import Spans
from hf_diloco.data.readers.files.open_file import OpenFile
from hf_diloco.data.readers.files.windows import Taken
from hf_diloco.protocol.data_records import Lease, Need

NUM_FIRST_LEASES = 2  # one file to open, and one that waits


class WholeFiles:
    """A :class:`~hf_diloco.data.readers.files.windows.LeaseQueue` that opens the file of each lease again."""

    def __init__(self, open_file: Callable[[Lease], OpenFile]) -> None:
        self._open_file = open_file
        self._waiting: list[Lease] = []
        self._files: deque[OpenFile] = deque()  # in the order of their turns
        self._num_finished = 0

    def add(self, lease: Lease) -> None:
        """Queue a lease."""
        self._waiting.append(lease)

    def revoke(self, spans: Spans) -> None:
        """Check that nothing is revoked, which that release never did."""
        assert not spans

    def num_wanted(self, num_open: int) -> int:
        """Ask for one more file than are open."""
        return self._num_finished + num_open + 1

    def take(self, num_open: int) -> Taken | None:
        """Read from the next file. None of a later epoch is opened while one of an earlier epoch is unfinished."""
        while self._waiting and len(self._files) < num_open:
            lease = min(self._waiting, key=lambda one: one.epoch)
            if any(file.lease.epoch < lease.epoch for file in self._files):
                break
            self._waiting.remove(lease)
            self._files.append(self._open_file(lease))
        if not self._files:
            return None
        file = self._files.popleft()
        example = file.next_example()
        if example is None:
            self._num_finished += 1
        else:
            self._files.append(file)
        return Taken(file, example)


def addressed(leases: Sequence[Lease], needs: Sequence[Sequence[Need]]) -> Iterator[Lease]:
    """Deal leases to the ranks in turn, and within a rank to the worker that lacks the most.

    Args:
        leases: Those of one allotment.
        needs: For each rank, an entry for each lease that one of its workers lacks.
    """
    for source in sorted({lease.component for lease in leases}):
        readers = [[need.reader for need in own if need.source == source] for own in needs]
        turns = zip_longest(*([rank] * len(own) for rank, own in enumerate(readers)))
        ranks = (rank for turn in turns for rank in turn if rank is not None)
        for rank, lease in zip(ranks, (one for one in leases if one.component == source), strict=False):
            reader = max(readers[rank], key=readers[rank].count)
            readers[rank].remove(reader)
            yield lease._replace(reader=reader)
