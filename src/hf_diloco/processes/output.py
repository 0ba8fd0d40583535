"""Extracts the cause of a failure from the log of a process."""

import os
import re
from dataclasses import dataclass
from pathlib import Path

NOTICE_PREFIX = "hf-diloco: "  # marks the lines of a learner's log that `launch` shows
WARNING_PREFIX = f"{NOTICE_PREFIX}warning: "

_TAIL_BYTES = 2**16
_TAIL_LINES = 15
_TRACEBACK_LINES = 40
_TRACEBACK = "Traceback (most recent call last):"
_RANK = re.compile(r"^\[rank\d+\]: ?")
_PROGRESS_BAR = re.compile(r"\d+%\|.*\| *\S+/\S+ \[.*\]\s*$")
_LAUNCHER_FRAME = re.compile(r"accelerate/commands/launch\.py.*, in \w+_launcher$")
_LAUNCHER_LOG = re.compile(r"^[EW]\d{4} .*torch/distributed/elastic/")
_LAUNCHER_SUMMARY = re.compile(r"^=+\n[^\n]* FAILED\n.*?^=+$", re.MULTILINE | re.DOTALL)
LOST_PEER = re.compile(r"connect|time[d ]*out|NCCL", re.IGNORECASE)  # only selects the traceback to show


@dataclass(frozen=True)
class LogTail:
    """The last lines of a log, for use in error messages.

    Attributes:
        log: The path of the full log.
        lines: The last traceback of the script, or the last lines of output if there is none, without progress bars.
        error: The line that contains the error message, or None if the log cannot be read.
    """

    log: Path
    lines: list[str]
    error: str | None

    @classmethod
    def read(cls, log: Path, offset: int = 0) -> LogTail:
        """Read the end of `log`, ignoring everything before byte `offset`."""
        try:
            with log.open("rb") as file:
                file.seek(max(offset, os.fstat(file.fileno()).st_size - _TAIL_BYTES))
                text = file.read().decode("utf-8", errors="replace")
        except OSError as error:
            return cls(log, [f"(cannot read the log: {error})"], None)
        text = _LAUNCHER_SUMMARY.sub("", text)
        before, *tracebacks = (_visible_lines(part) for part in text.split(_TRACEBACK))
        # `accelerate launch` adds its own traceback, which only says that the script failed.
        tracebacks = [lines for lines in tracebacks if lines and not any(map(_LAUNCHER_FRAME.search, lines))]
        # A traceback that is followed by a lot of output was handled by the script.
        if tracebacks and len(_unindented(tracebacks[-1])) <= _TRACEBACK_LINES:
            lines = _root_cause(tracebacks, has_ranks=f"]: {_TRACEBACK}" in text)
            cause = _exception(lines)
            if len(lines) > _TRACEBACK_LINES:
                lines = [*lines[:6], "  ...", *lines[-_TAIL_LINES:]]
            lines = [_TRACEBACK, *lines]
        else:
            lines = [before, *tracebacks][-1][-_TAIL_LINES:] or ["(no output)"]
            cause = lines[-1]
        return cls(log, lines, cause)

    def __str__(self) -> str:
        return "\n".join([f"The last lines of {self.log}:", *(f"  | {line}" for line in self.lines)])


class LogFollower:
    """Reads the bytes that are appended to a log after this object is created."""

    def __init__(self, log: Path) -> None:
        self._log = log
        self._offset = size_of(log)

    def read(self) -> bytes:
        """Return the bytes appended since the last call."""
        try:
            with self._log.open("rb") as file:
                file.seek(self._offset)
                data = file.read()
        except FileNotFoundError:
            return b""
        self._offset += len(data)
        return data


def size_of(log: Path) -> int:
    """Return the size of a log in bytes, or 0 if it does not exist."""
    return log.stat().st_size if log.exists() else 0


def _visible_lines(text: str) -> list[str]:
    """Return the non-empty lines that a terminal would show, without progress bars and rank prefixes."""
    text = re.sub(r"\[rank\d+\]: $", "", text)
    lines = (_RANK.sub("", line.rstrip().rpartition("\r")[2]) for line in text.split("\n"))
    return [line for line in lines if line and not _PROGRESS_BAR.search(line[-500:]) and not _LAUNCHER_LOG.match(line)]


def _unindented(lines: list[str]) -> list[str]:
    return [line for line in lines if not line.startswith(" ")]


def _exception(traceback: list[str]) -> str:
    return next(iter(_unindented(traceback)), traceback[-1])


def _root_cause(tracebacks: list[list[str]], *, has_ranks: bool) -> list[str]:
    """Return the last traceback, ignoring the connection errors that a failed rank causes in other ranks."""
    own = [lines for lines in tracebacks if not LOST_PEER.search(_exception(lines))]
    return own[-1] if own and has_ranks else tracebacks[-1]
