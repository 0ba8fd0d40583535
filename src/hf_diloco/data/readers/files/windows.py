"""Reads the windows that one reader holds of one source, and keeps their files open from one window to the next."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from hf_diloco.core.spans import Spans, SpanSet
from hf_diloco.data.readers.files.open_file import Example, Findings, OpenFile
from hf_diloco.protocol.data_records import FILE_SIZE, FileEnd, Lease, rest_of_file

_NUM_IDLE_FILES = 3  # that stay open without a window, because reopening one means preprocessing its start again
_MAX_KNOWN_ENDS = 1024


class Taken(NamedTuple):
    """The result of reading from one file: an example, or the news that the file is finished."""

    file: OpenFile
    example: Example | None


@dataclass
class _File:
    lease: Lease
    unread: SpanSet = field(default_factory=SpanSet)  # leased positions
    opened: OpenFile | None = None
    position: int = 0  # of the next example of the opened file


class Windows:
    """Takes examples in turn from the files of the earliest epoch that were leased first.

    Args:
        open_file: Starts reading a lease.
        findings: Where the opened files record their ends.
        ends: Receives the position of each end.
    """

    def __init__(self, open_file: Callable[[Lease], OpenFile], findings: Findings, ends: list[FileEnd]) -> None:
        self._open_file = open_file
        self._findings = findings
        self._ends = ends
        # The key of a file is `Lease.base`, the position of its first example in one epoch.
        self._files: dict[int, _File] = {}  # the leased files, in the order of their first leases
        self._lengths: dict[int, int] = {}  # the number of examples in each file that has recently ended
        self._num_received = self._turn = 0
        self._is_starved = False

    def add(self, lease: Lease) -> None:
        """Queue a window. One that was on its way when the file ended does not open the file again."""
        self._num_received += 1
        self._is_starved = False
        file = self._files.setdefault(lease.base, _File(lease))
        file.unread.add(lease.spans)
        length = self._lengths.get(lease.base, FILE_SIZE)
        if file.unread.stop > lease.base + length:
            file.unread.remove([rest_of_file(lease.base + length)])
            self._findings.ended.append((lease, length))
            self._ends.append(FileEnd(lease.base + length))

    def revoke(self, spans: Spans) -> None:
        """Give up positions."""
        for file in self._files.values():
            file.unread.remove(spans)

    @property
    def num_wanted(self) -> int:
        """The leases so far, and one more after running out. Normally, windows arrive without being asked for."""
        return self._num_received + self._is_starved

    def take(self, num_open: int) -> Taken | None:
        """Read from the next of ``num_open`` files. Return None if another lease is needed."""
        files = [file for file in self._files.values() if file.unread]
        self._is_starved = not files
        if not files:
            return None
        epoch = min(file.lease.epoch for file in files)
        files = [file for file in files if file.lease.epoch == epoch][:num_open]
        self._turn = (self._turn + 1) % len(files)
        return self._read(files[self._turn], num_open)

    def _read(self, file: _File, num_open: int) -> Taken:
        position, base = file.unread.edges[0], file.lease.base
        if file.opened is None or position < file.position:
            self._close_idle(num_open + _NUM_IDLE_FILES - 1)
            file.opened = self._open_file(file.lease.within([rest_of_file(position)]))
        example = file.opened.next_example()
        while example is not None and base + example.offset < position:  # leased to another reader
            example = file.opened.next_example()
        if example is None:
            self._finish(base, file.opened)
        else:
            file.position = position + 1
            file.unread.remove([(position, position + 1)])
        return Taken(file.opened, example)

    def _finish(self, base: int, opened: OpenFile) -> None:
        del self._files[base]
        if opened.error is not None:
            self._ends.append(FileEnd(base + self._findings.failed[-1].offset, is_error=True))
            return
        _, self._lengths[base] = self._findings.ended[-1]
        self._ends.append(FileEnd(base + self._lengths[base], seconds=opened.seconds))
        if len(self._lengths) > _MAX_KNOWN_ENDS:
            del self._lengths[next(iter(self._lengths))]

    def _close_idle(self, num_kept: int) -> None:
        """Forget files that have no window, oldest first, until at most ``num_kept`` files are open."""
        num_opened = sum(file.opened is not None for file in self._files.values())
        for base, file in list(self._files.items()):
            if not file.unread and (file.opened is None or num_opened > num_kept):
                num_opened -= file.opened is not None
                del self._files[base]
