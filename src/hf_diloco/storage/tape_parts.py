"""Stores the event tape as a series of files, so that old events can be compressed, mirrored and deleted.

Events are appended to ``tape.jsonl``. When it is full, it moves to ``tape/<first byte>-<end>.jsonl``, where it is
compressed and never changes again. Offsets count the uncompressed bytes since the tape began, so those in checkpoints
stay valid when parts are deleted. Every file but the first starts with a header line that holds its offset.
"""

import contextlib
import gzip
import io
import json
import logging
import os
import re
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from hf_diloco.errors import DiLoCoError

logger = logging.getLogger(__name__)

PART_BYTES = 4 << 20
_HEADER = b'{"kind": "part"'
_PART_NAME = re.compile(r"([0-9]{15})-([0-9]{15})\.jsonl(\.gz)?")
_CHUNK_BYTES = 1 << 20


class Header(NamedTuple):
    """The first line of a tape file."""

    first_byte: int = 0
    opening: tuple[dict[str, Any], ...] = ()  # copies of the events that describe the run, in case they are deleted

    def encode(self) -> bytes:
        """Return the line to write."""
        return json.dumps({"kind": "part", **self._asdict()}).encode() + b"\n"


def read_header(file: io.BufferedIOBase) -> Header:
    """Read the header of a newly opened file, and leave its position at the first event."""
    if file.read(len(_HEADER)) != _HEADER:
        file.seek(0)
        return Header()
    try:
        values = json.loads(_HEADER + file.readline())
        return Header(int(values["first_byte"]), tuple(values["opening"]))
    except (ValueError, KeyError, TypeError) as error:
        raise DiLoCoError(f"A file of the event tape has a damaged first line ({error!r}). Restore it.") from None


class Part(NamedTuple):
    """A completed part of the tape."""

    first_byte: int
    end: int

    @property
    def name(self) -> str:
        """The file name before compression."""
        return f"{self.first_byte:015d}-{self.end:015d}.jsonl"

    def open(self, tape: Path) -> io.BufferedIOBase:
        """Open the part for reading, whether or not it has been compressed."""
        try:
            return (parts_directory(tape) / self.name).open("rb")
        except FileNotFoundError:
            return gzip.open(parts_directory(tape) / f"{self.name}.gz")


def parts_directory(tape: Path) -> Path:
    """Return the directory with the completed parts of a tape."""
    return tape.with_suffix("")


def list_parts(tape: Path) -> list[Part]:
    """Return the completed parts of a tape, oldest first."""
    names = (_PART_NAME.fullmatch(path.name) for path in parts_directory(tape).glob("*.jsonl*"))
    return sorted({Part(int(name[1]), int(name[2])) for name in names if name})


def tape_exists(tape: Path) -> bool:
    """Return whether any file of the tape has content."""
    with contextlib.suppress(OSError):
        if tape.stat().st_size:
            return True
    return bool(list_parts(tape))


def open_files(tape: Path, first_byte: int = 0) -> Iterator[tuple[Header, io.BufferedIOBase]]:
    """Yield the files that may have events from ``first_byte`` on. Raise ``FileNotFoundError`` if there is no tape."""
    with contextlib.ExitStack() as stack:
        # Opened before the parts are listed: if the writer completes it in between, it is read as a part instead.
        try:
            current = stack.enter_context(tape.open("rb"))
        except FileNotFoundError:
            if not list_parts(tape):
                raise
            current = None
        parts = list_parts(tape)
        for part in parts:
            if part.end > first_byte:
                with contextlib.suppress(FileNotFoundError), part.open(tape) as file:  # it may have been deleted
                    yield read_header(file), file
        if current is not None and (header := read_header(current)).first_byte >= (parts[-1].end if parts else 0):
            yield header, current


def is_intact(tape: Path, first_byte: int = 0) -> bool:
    """Return whether no part of the tape from ``first_byte`` on has been deleted."""
    for part in list_parts(tape):
        if part.first_byte <= first_byte < part.end:
            first_byte = part.end
    return tape_exists(tape) and all(header.first_byte <= first_byte for header, _ in open_files(tape, first_byte))


def whole_bytes(path: Path) -> int:
    """Return the offset of the tape's end, excluding any incomplete last line."""
    end = max((part.end for part in list_parts(path)), default=0)
    for header, file in open_files(path, end):
        end = header.first_byte + _complete_bytes(file)
    return end


def _complete_bytes(file: io.BufferedIOBase) -> int:
    size = file.seek(0, os.SEEK_END)
    while size:
        begin = max(0, size - (1 << 16))
        file.seek(begin)
        newline = file.read(size - begin).rfind(b"\n")
        if newline >= 0:
            return begin + newline + 1
        size = begin
    return 0


def compress_parts(tape: Path, closing: threading.Event) -> None:
    """Compress the completed parts. Once ``closing`` is set, an oversized part is left to the next syncer."""
    directory = parts_directory(tape)
    temporary = directory / ".compressing"
    try:
        for path in sorted(directory.glob("*.jsonl")):
            with path.open("rb") as source, temporary.open("wb") as file:
                with gzip.GzipFile("", "wb", 6, file, mtime=0) as target:
                    while chunk := source.read(_CHUNK_BYTES):
                        if closing.is_set() and source.tell() > 2 * PART_BYTES:
                            return
                        target.write(chunk)
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(directory / f"{path.name}.gz")
            path.unlink()
    except OSError as error:  # the part is still readable, and the next attempt follows the next part
        logger.warning("[syncer] The event tape in %s cannot be compressed: %s", directory, error)
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()
