"""Reads a remote file without fetching any of it twice."""

import io
import time
from typing import Any

from hf_diloco.core.spans import Span
from hf_diloco.data.readers.read_errors import RETRY_SECONDS, is_environment_error

_NUM_RETRIES = 7  # about a minute, after which the reader starts the file again


class RemoteFile(io.RawIOBase):
    """A file of an fsspec store that fetches only what is read or passed to :meth:`prefetch`.

    fsspec reads ahead by one block (50 MiB on S3) and discards it at every jump, which a reader of columns makes often.

    Args:
        original: An open fsspec file, whose store and path are used.
    """

    def __init__(self, original: Any) -> None:
        self._file = original.fs.open(original.path, "rb", cache_type="none")
        self._block = b""
        self._block_start = 0

    def holds(self, span: Span) -> bool:
        """Return whether a range of bytes has been prefetched."""
        start, stop = span
        return self._block_start <= start and stop <= self._block_start + len(self._block)

    def prefetch(self, span: Span) -> None:
        """Fetch a range of bytes in one request, and forget the previous one."""
        position = self.tell()
        self._block = b""
        self._block_start, stop = span
        self.seek(self._block_start)
        self._block = self._fetch(stop - self._block_start)
        self.seek(position)

    def read(self, size: int = -1) -> bytes:
        """Read from the prefetched range if it holds all the bytes, and otherwise from the store."""
        start = self.tell()
        if size < 0 or not self.holds((start, start + size)):
            return self._fetch(size)
        self.seek(start + size)
        offset = start - self._block_start
        return self._block[offset : offset + size]

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move to a position, without a request."""
        return int(self._file.seek(offset, whence))

    def readable(self) -> bool:
        """Return True, which Arrow requires."""
        return True

    def _fetch(self, size: int) -> bytes:
        for seconds in RETRY_SECONDS[:_NUM_RETRIES]:
            try:
                return bytes(self._file.read(size))
            except Exception as error:
                if not is_environment_error(error):
                    raise
            time.sleep(seconds)
        return bytes(self._file.read(size))
