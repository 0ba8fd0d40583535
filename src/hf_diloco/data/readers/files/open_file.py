"""Reads the leased examples of one file, and retries after errors."""

import time
from collections import deque
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from hf_diloco.data.readers.files.split_stream import SplitStream
from hf_diloco.data.readers.files.stream_stages import Tally
from hf_diloco.data.readers.read_errors import describe_error, is_environment_error, wait_to_retry
from hf_diloco.data.sources.fingerprint import PrivateRandomness, columns_of, digest_of, example_digest
from hf_diloco.protocol.data_records import COMPONENT_SIZE, CONCLUSIVE, Check, Lease, RowCount

_CHUNK_SIZE = 16  # examples that are read together, because switching the random state is slow
_ROWS_PER_COUNT = 1024  # while none of them is bad
_CHECKED_OFFSETS = frozenset({0, *(1 << power for power in range(7, 30))})


class ReadError(NamedTuple):
    """Data that could not be read or preprocessed."""

    lease: Lease
    offset: int
    file: str
    error: str


@dataclass
class Findings:
    """What a reader has learned about its files, apart from their examples."""

    ended: list[tuple[Lease, int]] = field(default_factory=list)  # with the length of the file
    failed: list[ReadError] = field(default_factory=list)  # nothing from this offset on can be read
    rows: list[RowCount] = field(default_factory=list)
    checks: list[Check] = field(default_factory=list)

    def take(self) -> Findings:
        """Return the findings so far, and forget them."""
        taken = Findings(self.ended, self.failed, self.rows, self.checks)
        self.ended, self.failed, self.rows, self.checks = [], [], [], []
        return taken


class Example(NamedTuple):
    """A preprocessed example and its offset in its file."""

    offset: int
    value: Any
    # The average number of source rows per example, which packing or filtering changes. Mixing weights count rows.
    num_rows: float


class OpenFile:
    """Reads the examples of a lease. The file is preprocessed from its start, and unleased examples are discarded.

    Attributes:
        error: The exception that ended the file early, if any.
        seconds: The time spent on reading and preprocessing, without failed attempts.
    """

    def __init__(self, stream: SplitStream, lease: Lease, seed: int, findings: Findings) -> None:
        self.lease = lease
        self.error: Exception | None = None
        self._stream = stream
        self._shard = stream.components[lease.component].shards[lease.key]
        self._seed = digest_of(seed, lease.base // COMPONENT_SIZE, lease.key, lease.epoch)
        self._findings = findings
        self._ready: deque[Example] = deque()
        self._unread = deque(lease.offsets)
        self._has_ended = False
        self._num_retries = 0  # after errors of the environment, since the last example
        self._has_failed = False  # with any other error, likewise
        self._open()

    def next_example(self) -> Example | None:
        """Return the next leased example, or None after the last one or an error in the data.

        Raises:
            ConnectionError: The file could not be reached for several minutes.
        """
        while not self._ready and self._unread and not self._has_ended and self.error is None:
            started_at = time.monotonic()
            try:
                with self._randomness:
                    self._read_chunk()
                self.seconds += time.monotonic() - started_at
            except Exception as error:
                self._retry(error)
        if self._ready:
            return self._ready.popleft()
        if self.error is not None:
            failure = ReadError(self.lease, self._offset, self._shard.label, describe_error(self.error))
            self._findings.failed.append(failure)
        elif self._has_ended:
            self._findings.ended.append((self.lease, self._offset))
            self._check("length", self._offset, CONCLUSIVE)
        return None

    def _open(self) -> None:
        self.seconds = 0.0
        self._tally = Tally()
        self._randomness = PrivateRandomness(self._seed)
        self._examples = self._stream.examples(self._shard, self._seed, self._tally)
        self._offset = 0  # of the next example
        self._num_rows_counted = 0.0
        self._num_bad_rows = 0

    def _read_chunk(self) -> None:
        """Read a few examples. In a mixture, read until more rows are consumed, to learn how many an example takes."""
        first_offset = self._offset
        chunk: list[tuple[int, Any]] = []
        try:
            while self._unread and not self._has_ended:
                num_consumed, num_rows = self._tally.mixture.num_rows, self._tally.num_mixed_rows
                self._read_one(chunk)
                if len(chunk) >= _CHUNK_SIZE and (self._tally.mixture.num_rows > num_consumed or not num_consumed):
                    break
        finally:
            # The rows that the last call consumed belong to the next chunk, unless there is none.
            num_rows = self._tally.num_mixed_rows if self._has_ended else num_rows
            share = (num_rows - self._num_rows_counted) / max(self._offset - first_offset, 1)
            self._num_rows_counted = num_rows
            self._ready.extend(Example(offset, value, share) for offset, value in chunk)

    def _read_one(self, chunk: list[tuple[int, Any]]) -> None:
        offset, (start, stop) = self._offset, self._unread[0]
        value = next(self._examples, self)
        self._num_bad_rows += self._tally.num_bad
        if self._tally.num_bad or self._tally.num_tried >= _ROWS_PER_COUNT or value is self:
            count = self._tally.take_count(self.lease.base + offset, self._shard.label)
            if count is not None and (offset >= start or value is self):  # the others belong to another lease
                self._findings.rows.append(count)
        if value is self:
            self._has_ended = True
            return
        self._offset += 1
        if offset in _CHECKED_OFFSETS:
            self._check_example(offset, value)
        if offset >= start:
            chunk.append((offset, value))
            self._num_retries, self._has_failed = 0, False
            self._unread.popleft()
            if offset + 1 < stop:
                self._unread.appendleft((offset + 1, stop))

    def _check_example(self, offset: int, value: Any) -> None:
        """Record two checks that together show whether the example at an offset comes from another row.

        Neither is enough alone. The content also depends on tokenization and augmentation, and the number of removed
        rows on how far a batched function has read ahead.
        """
        place = offset, sorted(columns_of(value))  # Releases of a library may store an example in different columns.
        self._check(("content", place), example_digest(value), 1)
        self._check(("removed", place), self._tally.num_removed, CONCLUSIVE - 1)

    def _check(self, subject: object, digest: int, weight: int) -> None:
        # The user may repair bad rows, which moves the later examples.
        self._findings.checks.append(Check(digest_of(self._seed, subject, self._num_bad_rows), digest, weight))

    def _retry(self, error: Exception) -> None:
        """Start the file again. An error that is not known to be transient gets one more attempt."""
        if is_environment_error(error) or not self._shard.is_reachable():
            wait_to_retry(error, self._shard.label, self._num_retries)
            self._num_retries += 1
        elif self._has_failed:
            self.error = error
            return
        else:
            self._has_failed = True
        self._open()
