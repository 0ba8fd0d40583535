"""Reads the leased examples of one shard, and retries after errors."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from hf_diloco.core.data_records import ShardLease
from hf_diloco.data.readers.files.split_stream import SplitStream
from hf_diloco.data.readers.files.stream_stages import Tally
from hf_diloco.data.readers.read_errors import describe_error, is_environment_error, wait_to_retry
from hf_diloco.data.sources.fingerprint import PrivateRandomness, content_of, digest_of

_CHUNK_SIZE = 16  # examples that are read together, because switching the random state is slow


class ReadError(NamedTuple):
    """Data that could not be read or preprocessed."""

    lease: ShardLease
    offset: int
    file: str
    error: str


@dataclass
class Findings:
    """What a reader has learned about its shards, apart from their examples."""

    ended: list[tuple[ShardLease, int]] = field(default_factory=list)  # with the length of the shard
    failed: list[ReadError] = field(default_factory=list)  # nothing from this offset on can be read
    skipped: list[ReadError] = field(default_factory=list)  # one row was left out, close to this offset
    checks: list[tuple[int, int]] = field(default_factory=list)

    def take(self) -> Findings:
        """Return the findings so far, and forget them."""
        taken = Findings(self.ended, self.failed, self.skipped, self.checks)
        self.ended, self.failed, self.skipped, self.checks = [], [], [], []
        return taken


class Example(NamedTuple):
    """A preprocessed example and its offset in its shard."""

    offset: int
    value: Any
    num_rows: float  # of the mixture that went into it, on average


class OpenShard:
    """Reads the examples of a lease. The shard is preprocessed from its start, and unleased examples are discarded.

    Attributes:
        error: The exception that ended the shard early, if any.
    """

    def __init__(self, stream: SplitStream, lease: ShardLease, seed: int, findings: Findings) -> None:
        self.lease = lease
        self.error: Exception | None = None
        self._stream = stream
        self._shard = stream.components[lease.component].shards[lease.key]
        self._seed = digest_of(seed, lease.component, lease.key, lease.epoch)
        self._findings = findings
        self._ready: deque[Example] = deque()
        self._unread = deque(lease.offsets)
        self._has_ended = False
        self._num_errors_seen = self._num_attempts = 0
        self._open()

    def next_example(self) -> Example | None:
        """Return the next leased example, or None after the last one or an error in the data.

        Raises:
            ConnectionError: The shard could not be reached for several minutes.
        """
        while not self._ready and self._unread and not self._has_ended and self.error is None:
            try:
                with self._randomness:
                    self._read_chunk()
            except Exception as error:
                self._retry(error)
        if self._ready:
            return self._ready.popleft()
        if self.error is not None:
            failure = ReadError(self.lease, self._unread[0][0], self._shard.label, describe_error(self.error))
            self._findings.failed.append(failure)
        elif self._has_ended:
            self._findings.ended.append((self.lease, self._offset))
            self._findings.checks.append((digest_of(self._seed, "length"), self._offset))
        return None

    def _open(self) -> None:
        self._tally = Tally()
        self._randomness = PrivateRandomness(self._seed)
        self._examples = self._stream.examples(self._shard, self._seed, self._tally)
        self._offset = 0  # of the next example
        self._num_rows_counted = 0

    def _read_chunk(self) -> None:
        """Read a few examples. In a mixture, read until more rows are consumed, to learn how many an example takes."""
        first_offset = self._offset
        chunk: list[tuple[int, Any]] = []
        try:
            while self._unread and not self._has_ended:
                num_rows = self._tally.num_rows
                self._read_one(chunk)
                if len(chunk) >= _CHUNK_SIZE and (self._tally.num_rows > num_rows or not num_rows):
                    break
        finally:
            # The rows that the last call consumed belong to the next chunk, unless there is none.
            num_rows = self._tally.num_rows if self._has_ended else num_rows
            share = (num_rows - self._num_rows_counted) / max(self._offset - first_offset, 1)
            self._num_rows_counted = num_rows
            self._ready.extend(Example(offset, value, share) for offset, value in chunk)

    def _read_one(self, chunk: list[tuple[int, Any]]) -> None:
        offset, (start, stop) = self._offset, self._unread[0]
        value = next(self._examples, self)
        if offset >= start:  # errors before that were reported by an earlier reader
            errors = self._tally.errors[self._num_errors_seen :]
            self._findings.skipped += [ReadError(self.lease, offset, self._shard.label, text) for text in errors]
        self._num_errors_seen = max(self._num_errors_seen, len(self._tally.errors))
        if value is self:
            self._has_ended = True
            return
        self._offset += 1
        if offset == 0:
            self._findings.checks.append((self._seed, digest_of(content_of(value))))
        if offset >= start:
            chunk.append((offset, value))
            self._num_attempts = 0
            self._unread.popleft()
            if offset + 1 < stop:
                self._unread.appendleft((offset + 1, stop))

    def _retry(self, error: Exception) -> None:
        """Start the shard again. An error that is not known to be transient gets one more attempt."""
        if is_environment_error(error):
            wait_to_retry(error, self._shard.label, self._num_attempts)
        elif self._num_attempts:
            self.error = error
            return
        self._num_attempts += 1
        self._open()
