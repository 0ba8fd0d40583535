"""Reads and writes the event tape, a JSON Lines log of the events that are defined in :mod:`.events`."""

from __future__ import annotations

import json
import logging
import os
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from msgspec import UNSET, UnsetType

from hf_diloco.errors import DiLoCoError
from hf_diloco.syncer.disk.events import TAPE_FORMAT, Event, Line, Start, Warned, from_line, to_line

logger = logging.getLogger(__name__)

_RETRY_SECONDS = 1.0
_LOG_EVERY_SECONDS = 30.0


class Tape:
    """Appends events to ``tape.jsonl``, the log that is used for recovery, replay and reports.

    Args:
        path: The file to create or append to. An incomplete last line is removed.
        stopping: An event that, when set, makes writes fail instead of waiting for free disk space.
        least_bytes: The tape size recorded in the checkpoint being resumed. A shorter tape (for example, one copied
            during a run) is padded to this size with empty lines, because recovery reads events from that offset.

    Raises:
        DiLoCoError: If the file cannot be opened.
    """

    def __init__(self, path: Path, stopping: threading.Event | None = None, *, least_bytes: int = 0) -> None:
        self._path = path
        self.stopping = stopping or threading.Event()
        try:
            self._file = path.open("ab", buffering=0)
            self.size_bytes = whole_bytes(path)
            self._file.truncate(self.size_bytes)
            self.size_bytes += self._file.write(b"\n" * (least_bytes - self.size_bytes))
        except OSError as error:
            raise DiLoCoError(f"The event tape {path} cannot be written: {error}") from error
        self._start = time.monotonic() - _age_seconds(path)

    def record(self, event: Event, *, durable: bool = False) -> None:
        """Append an event to the tape. If ``durable`` is set, sync it to disk before returning.

        Blocks on a full disk until space is freed or the syncer stops, because merges must be logged before being sent.
        """
        self.write(**to_line(event), durable=durable)

    def write(self, kind: str, *, durable: bool = False, **fields: Any) -> None:
        """Like :meth:`record`, but take the event's type and fields as arguments."""
        line = json.dumps({"kind": kind, "seconds": round(time.monotonic() - self._start, 4), **fields}) + "\n"
        logged_at = -_LOG_EVERY_SECONDS
        while True:
            try:
                self._append(line.encode(), durable=durable)
                return
            except OSError as error:
                if self.stopping.is_set():
                    raise DiLoCoError(f"The event tape {self._path} cannot be written: {error}") from error
                if time.monotonic() - logged_at >= _LOG_EVERY_SECONDS:
                    logged_at = time.monotonic()
                    logger.error(
                        "[syncer] The event tape %s cannot be written: %s. Training continues, but merges are paused "
                        "until you free disk space.",
                        self._path,
                        error,
                    )
                self.stopping.wait(_RETRY_SECONDS)

    def warn(self, text: str, learner_ids: Sequence[int] = (), *, lost_shard: int | UnsetType = UNSET) -> None:
        """Log a warning and record it on the tape, so that `hf-diloco launch` shows it."""
        logger.warning("[syncer] %s", text)
        self.record(Warned(learner_ids=list(learner_ids), text=text, lost_shard=lost_shard))

    def _append(self, line: bytes, *, durable: bool) -> None:
        try:
            if self._file.write(line) != len(line):
                raise OSError("only a part of a line could be written")
            if durable:
                os.fdatasync(self._file.fileno())
        except OSError:
            self._file.truncate(self.size_bytes)  # half a line would make the next one unreadable
            raise
        self.size_bytes += len(line)

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._file.close()


def read_events(path: Path, first_byte: int = 0) -> Iterator[Event]:
    """Yield the validated events of a tape from the offset ``first_byte``. An incomplete last line is skipped.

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
    with path.open("rb") as file:
        file.seek(first_byte)
        for written in file:
            begin = first_byte
            first_byte = first_byte + len(written)
            if not written.endswith(b"\n"):
                return  # the line is being written; reading on would yield its rest as another line
            if written.strip():
                yield first_byte, _parse_line(written, path, begin)


def _parse_line(written: bytes, path: Path, first_byte: int) -> Line:
    try:
        line = dict(json.loads(written))  # not msgspec.json: a setting may be Infinity
    except (TypeError, ValueError):
        raise DiLoCoError(
            f"{path} is damaged or is not an event tape. Restore it from a backup. Found at byte {first_byte:,}: "
            f"{written[:80].decode(errors='replace').strip()}"
        ) from None
    if (found := line.get("format", TAPE_FORMAT)) != TAPE_FORMAT:
        raise DiLoCoError(
            f"{path} has format {found}, but this release of hf-diloco reads format {TAPE_FORMAT}. Upgrade hf-diloco."
        )
    return line


def whole_bytes(path: Path) -> int:
    """Return the tape's size in bytes, excluding any incomplete last line."""
    with path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        while size:
            begin = max(0, size - (1 << 16))
            file.seek(begin)
            newline = file.read(size - begin).rfind(b"\n")
            if newline >= 0:
                return begin + newline + 1
            size = begin
    return 0


def _age_seconds(path: Path) -> float:
    """Return the seconds since the tape was created, using wall-clock time so that it is valid across restarts."""
    first = next(read_events(path), Event())
    elapsed = time.time() - first.time if isinstance(first, Start) and first.time else 0.0
    return max(0.0, first.seconds + elapsed)
