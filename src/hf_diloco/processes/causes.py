"""Describes why a process failed, without relying on its log.

In the log, the tracebacks of eight ranks are interleaved, and seven of them only say that the eighth is gone. If the
disk is full, the log has none of them.
"""

import contextlib
import enum
import os
import signal
import stat
import traceback
from pathlib import Path
from typing import NamedTuple

from hf_diloco.errors import JoinError, LearnerRefusedError, OtherRankError
from hf_diloco.processes.output import LOST_PEER

_MAX_LINE_LENGTH = 1000
_FIRST_FRAME_LINES = 6
_LAST_FRAME_LINES = 24
_MAX_MESSAGE_LINES = 12
_FULL_BYTES = 2**20  # a file system may refuse writes before its last block is used


class Relevance(enum.IntEnum):
    """How likely it is that a failure caused the other failures of a learner."""

    UNKNOWN = 0
    HELPER = 1  # an exception in a subprocess that does not train, which the script may have tolerated
    CONSEQUENCE = 2  # a rank stopped because another one had failed
    CONNECTION = 3  # a rank lost a connection, possibly to a failed rank
    ORIGIN = 4


class Cause(NamedTuple):
    """An explanation of a failure for the user. Of several, the greatest is the most relevant."""

    relevance: int = Relevance.UNKNOWN
    summary: str = ""  # one line
    traceback: str = ""
    is_of_run: bool = False  # a refusal or a lost syncer, which no line of the script has caused
    is_final: bool = False  # the syncer would reject the same command again


def exception_cause(error: BaseException) -> Cause:
    """Describe the exception that is ending this process."""
    message = _message_lines(error)
    summary = _headline(error)
    if isinstance(error, OtherRankError):
        relevance = Relevance.CONSEQUENCE
    else:
        relevance = Relevance.CONNECTION if LOST_PEER.search(summary) else Relevance.ORIGIN
    if error.__cause__ is not None and _headline(error.__cause__).partition(": ")[2] not in summary:
        summary += f" (caused by {_headline(error.__cause__)})"
    if os.environ.get("WORLD_SIZE", "1") != "1" and "RANK" in os.environ:
        summary = f"Rank {os.environ['RANK']} raised {summary}"
    if path := _file_on_full_disk():
        summary += f" (no space is left on the disk of {path})"
    if isinstance(error, JoinError):
        is_final = isinstance(error, LearnerRefusedError) and error.is_final
        return Cause(relevance, summary, "\n".join(message), is_of_run=True, is_final=is_final)
    frames = "".join(traceback.format_tb(error.__traceback__)).splitlines()
    lines = ["Traceback (most recent call last):", *_shortened(frames, _FIRST_FRAME_LINES, _LAST_FRAME_LINES)]
    lines += _shortened(message, _MAX_MESSAGE_LINES // 2, _MAX_MESSAGE_LINES // 2)
    return Cause(relevance, summary, "\n".join(lines))


def signal_cause(who: str, number: int) -> Cause:
    """Describe a process that was ended by a signal."""
    name = next((one.name for one in signal.Signals if one == number), f"signal {number}")
    hint = ", possibly because the machine or the job ran out of memory" if number == signal.SIGKILL else ""
    return Cause(Relevance.ORIGIN, f"{who} was killed by {name}{hint}.")


def is_on_full_disk(path: Path) -> bool:
    """Return whether the file system of `path` has no space left."""
    try:
        disk = os.statvfs(path)
    except OSError:
        return False
    # File systems without a fixed size, or without a fixed number of inodes, report totals of zero.
    lacks_space = disk.f_blocks > 0 and disk.f_bavail * disk.f_frsize < _FULL_BYTES
    lacks_inodes = disk.f_files > 0 and disk.f_favail == 0
    return lacks_space or lacks_inodes


def _file_on_full_disk() -> Path | None:
    """Return a file that this process is writing to a full disk. ``torch.save`` only reports an "unexpected pos"."""
    with contextlib.suppress(OSError):  # the process may be out of descriptors
        for link in Path("/proc/self/fd").iterdir():
            if link.is_file() and link.lstat().st_mode & stat.S_IWUSR and is_on_full_disk(link):
                return link.readlink()
    return None


def _message_lines(error: BaseException) -> list[str]:
    lines = "".join(traceback.format_exception_only(error)).splitlines()
    return [line[:_MAX_LINE_LENGTH] for line in lines if line.strip()]


def _headline(error: BaseException) -> str:
    """Return the first and last line of an exception's message. A DataLoader puts its worker's error in the last."""
    first, *others = (line for line in _message_lines(error) if not line.startswith(" "))
    return " ... ".join([first, *others[-1:]])


def _shortened(lines: list[str], num_first: int, num_last: int) -> list[str]:
    return lines if len(lines) <= num_first + num_last else [*lines[:num_first], "  ...", *lines[-num_last:]]
