"""Reads and writes the event tape, a JSON Lines log of the events that are defined in :mod:`.events`."""

import contextlib
import gzip
import json
import logging
import os
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from pathlib import Path
from typing import Any

from msgspec import UNSET, UnsetType

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage import tape_parts
from hf_diloco.storage.events import TAPE_FORMAT, Event, Line, Warned, from_line, to_line
from hf_diloco.storage.files import RETRY_SECONDS, exists, flush
from hf_diloco.storage.tape_parts import whole_bytes

logger = logging.getLogger(__name__)

_LOG_EVERY_SECONDS = 30.0
_OPENING_KINDS = ("start", "layout", "values")


class Tape:
    """Appends events to ``tape.jsonl``, the log that is used for recovery, replay and reports.

    Args:
        path: The file to create or append to. An incomplete last line is removed.
        stopping: An event that is set once the syncer stops.
        least_bytes: The offset recorded in the checkpoint being resumed. A tape that ends earlier (for example, one
            copied during a run) continues at this offset, because recovery reads events from there.

    Raises:
        DiLoCoError: If the file cannot be opened.
    """

    # This takes the error of a write, and deletes files that the run can do without. It must not write to the tape.
    on_full_disk: Callable[[Exception], None] | None = None

    def __init__(self, path: Path, stopping: threading.Event | None = None, *, least_bytes: int = 0) -> None:
        self._path = path
        self.stopping = stopping or threading.Event()
        # Every wait for a disk asks this whether it must end.
        self.gives_up: Callable[[], bool] = self.stopping.is_set
        self._closing = threading.Event()
        self._compressor = ThreadPoolExecutor(1, "hf-diloco tape")
        self._opening: dict[str, dict[str, Any]] = {}  # the latest event of each kind in _OPENING_KINDS
        try:
            self._open(least_bytes)
        except OSError as error:
            raise DiLoCoError(f"The event tape {path} cannot be written: {error}") from error
        self._start = time.monotonic() - _age_seconds(self._opening.get("start", {}))

    def _open(self, least_bytes: int) -> None:
        parts_end = max((part.end for part in tape_parts.list_parts(self._path)), default=0)
        self._first_byte = self.size_bytes = parts_end  # of the current file, and of the tape's end
        if tape_parts.tape_exists(self._path):
            self._opening = _read_opening(self._path, parts_end)
            self.size_bytes = whole_bytes(self._path)
        self._file = self._path.open("ab", buffering=0)
        for header, _ in tape_parts.open_files(self._path, parts_end):
            self._first_byte = header.first_byte
        self._file.truncate(self.size_bytes - self._first_byte)
        if self.size_bytes < least_bytes or self.size_bytes == parts_end > 0 or self._is_full:
            self._begin_file(max(self.size_bytes, least_bytes))
        elif parts_end:
            self._compressor.submit(tape_parts.compress_parts, self._path, self._closing)

    @property
    def run_date(self) -> str | None:
        """The day on which the run began, which each ``start`` event takes from the one before it."""
        if "start" not in self._opening:
            return date.fromtimestamp(time.time()).isoformat()
        return self._opening["start"].get("run_date")

    @property
    def _is_full(self) -> bool:
        return self.size_bytes - self._first_byte >= tape_parts.PART_BYTES

    def _begin_file(self, first_byte: int) -> None:
        """Turn the current file into a part, and continue in a new file. May be repeated after an ``OSError``."""
        header = tape_parts.Header(first_byte, tuple(self._opening.values())).encode()
        temporary = self._path.with_name(f".{self._path.name}.next")
        temporary.write_bytes(header)
        flush(temporary)
        if self.size_bytes > self._first_byte and exists(self._path):
            os.fdatasync(self._file.fileno())
            directory = tape_parts.parts_directory(self._path)
            directory.mkdir(exist_ok=True)
            self._path.rename(directory / tape_parts.Part(self._first_byte, self.size_bytes).name)
            flush(directory)
        temporary.replace(self._path)
        self._file.close()
        self._file = self._path.open("ab", buffering=0)
        self._first_byte, self.size_bytes = first_byte, first_byte + len(header)
        flush(self._path.parent)
        self._compressor.submit(tape_parts.compress_parts, self._path, self._closing)

    def record(self, event: Event, *, durable: bool = False) -> None:
        """Append an event to the tape. If ``durable`` is set, sync it to disk before returning.

        Blocks until the disk takes it or ``gives_up`` returns True, because merges must be logged before being sent.
        """
        self.write(**to_line(event), durable=durable)

    def write(self, kind: str, *, durable: bool = False, **fields: Any) -> None:
        """Like :meth:`record`, but take the event's type and fields as arguments."""
        values = {"kind": kind, "seconds": round(time.monotonic() - self._start, 4), **fields}
        line = json.dumps(values) + "\n"
        logged_at = -_LOG_EVERY_SECONDS
        while True:
            try:
                self._append(line.encode(), durable=durable)
                if kind in _OPENING_KINDS:
                    self._opening[kind] = values
                return
            except OSError as error:
                if self.gives_up():
                    raise DiLoCoError(f"The event tape {self._path} cannot be written: {error}") from error
                if time.monotonic() - logged_at >= _LOG_EVERY_SECONDS:
                    logged_at = time.monotonic()
                    logger.error(
                        "[syncer] The event tape %s cannot be written: %s. Training continues, but merges are paused "
                        "until you free disk space or repair the disk.",
                        self._path,
                        error,
                    )
                self.make_room(error)
                time.sleep(RETRY_SECONDS)

    def make_room(self, error: Exception) -> None:
        """Try to free disk space after a failed write."""
        if self.on_full_disk is not None:
            self.on_full_disk(error)

    def flush(self) -> None:
        """Sync the recorded events to disk, if possible. Unlike :meth:`record`, this does not wait for free space."""
        with contextlib.suppress(OSError):
            os.fdatasync(self._file.fileno())

    def warn(self, text: str, learner_ids: Sequence[int] = (), *, lost_shard: int | UnsetType = UNSET) -> None:
        """Log a warning and record it on the tape, so that `hf-diloco launch` shows it."""
        logger.warning("[syncer] %s", text)
        self.record(Warned(learner_ids=list(learner_ids), text=text, lost_shard=lost_shard))

    def _append(self, line: bytes, *, durable: bool) -> None:
        if self._is_full:
            self._begin_file(self.size_bytes)
        try:
            if self._file.write(line) != len(line):
                raise OSError("only a part of a line could be written")
            if durable:
                os.fdatasync(self._file.fileno())
        except OSError:
            self._file.truncate(self.size_bytes - self._first_byte)  # half a line would spoil the next one
            raise
        self.size_bytes += len(line)

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._file.close()
        self._closing.set()
        self._compressor.shutdown()


def begin_after(source: Path, first_byte: int, path: Path) -> int:
    """Create a tape that continues ``source`` at ``first_byte`` without its earlier events, and return its end."""
    parts_end = max((part.end for part in tape_parts.list_parts(source)), default=0)
    header = tape_parts.Header(first_byte, tuple(_read_opening(source, parts_end).values())).encode()
    path.write_bytes(header)
    flush(path)
    return first_byte + len(header)


def read_events(path: Path, first_byte: int = 0) -> Iterator[Event]:
    """Yield the validated events of a tape from the offset ``first_byte``. An incomplete last line is skipped.

    ``path`` is the run's ``tape.jsonl``, and its older parts are read first, one line at a time. In place of deleted
    parts, the last ``start``, ``layout`` and ``values`` events before the gap are yielded.

    Raises:
        OSError: The file cannot be read.
        DiLoCoError: The file is damaged or has an unsupported format.
    """
    return (event for _, event in follow_events(path, first_byte))


def follow_events(path: Path, first_byte: int = 0) -> Iterator[tuple[int, Event]]:
    """Like :func:`read_events`, but also yield the byte offset after each event."""
    for end, line in follow_tape(path, first_byte):
        yield end, from_line(line, f"{path} (before byte {end:,})")


def read_tape(path: Path) -> list[Line]:
    """Return all complete lines of a tape as dictionaries. See :func:`read_events` for typed events."""
    return list(iterate_tape(path))


def iterate_tape(path: Path, first_byte: int = 0) -> Iterator[Line]:
    """Like :func:`read_events`, but yield each line as a dictionary."""
    return (line for _, line in follow_tape(path, first_byte))


def follow_tape(path: Path, first_byte: int = 0) -> Iterator[tuple[int, Line]]:
    """Like :func:`follow_events`, but yield each line as a dictionary."""
    try:
        for header, file in tape_parts.open_files(path, first_byte):
            is_after_gap = header.first_byte > first_byte
            first_byte = max(first_byte, header.first_byte + file.tell())
            if is_after_gap:
                yield from ((first_byte, line) for line in header.opening)
            file.seek(first_byte - header.first_byte)
            for written in file:
                begin = first_byte
                first_byte = first_byte + len(written)
                if not written.endswith(b"\n"):
                    break  # the line is being written; reading on would yield its rest as another line
                if written.strip():
                    yield first_byte, _parse_line(written, path, begin)
    except (gzip.BadGzipFile, zlib.error, EOFError) as error:
        raise DiLoCoError(
            f"The part of {tape_parts.parts_directory(path)} that holds byte {first_byte:,} is damaged: {error}. "
            "Restore it from a backup, or delete it."
        ) from None


def _parse_line(written: bytes, path: Path, first_byte: int) -> Line:
    try:
        line = dict(json.loads(written))  # not msgspec.json: a setting may be Infinity
    except TypeError, ValueError:
        raise DiLoCoError(
            f"{path} is damaged or is not an event tape. Restore it from a backup. Found at byte {first_byte:,}: "
            f"{written[:80].decode(errors='replace').strip()}"
        ) from None
    if (found := line.get("format", TAPE_FORMAT)) != TAPE_FORMAT:
        raise DiLoCoError(
            f"{path} has format {found}, but this release of hf-diloco reads format {TAPE_FORMAT}. Upgrade hf-diloco."
        )
    return line


def _read_opening(path: Path, parts_end: int) -> dict[str, dict[str, Any]]:
    """Return the events that describe the run, by kind, from the header or the first lines of the newest file."""
    headers = [header for header, _ in tape_parts.open_files(path, parts_end - 1)]
    if headers and headers[-1].first_byte:
        return {line["kind"]: line for line in headers[-1].opening}
    opening = {}
    for line in iterate_tape(path):
        if line.get("kind") == "round":
            break
        if line.get("kind") in _OPENING_KINDS:
            opening[line["kind"]] = dict(line)
    return opening


def _age_seconds(start: Line) -> float:
    """Return the seconds since the tape was created, using wall-clock time so that it is valid across restarts."""
    elapsed = time.time() - start["time"] if start.get("time") else 0.0
    return max(0.0, float(start.get("seconds", 0.0) + elapsed))
