"""Writes and copies files and directories so that a crash never leaves a partial result."""

import contextlib
import errno
import hashlib
import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

from hf_diloco.errors import DiLoCoError

RETRY_SECONDS = 1.0  # between two attempts at a write that the syncer cannot do without
# A full disk, a used-up quota, and a limit on the size of a process's files.
_LACK_OF_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
# `SafetensorError` and `shutil.Error` have the number of the underlying error only in their text.
_QUOTED_ERRNO = re.compile(r"(?:\(os error|\[Errno) (\d+)")


class NotWrittenError(DiLoCoError):
    """A journal entry, a checkpoint or a model could not be written. :func:`lacks_room` tells if waiting may help."""


class NoRoomOnShardError(NotWrittenError):
    """Another syncer shard has reported that its disk lacks room."""


def error_number(error: BaseException | None) -> int | None:
    """Return the ``errno`` of the system call that has caused an error, if any."""
    if error is None:
        return None
    if isinstance(error, OSError) and error.errno is not None:
        return error.errno
    if not isinstance(error, DiLoCoError) and (quoted := _QUOTED_ERRNO.search(str(error))):
        return int(quoted[1])
    return error_number(error.__cause__)


def exists(path: Path) -> bool:
    """Return whether a path exists. Unlike ``Path.exists``, this does not take a failing disk for a missing file."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def lacks_room(error: BaseException) -> bool:
    """Return whether a write has failed only because its disk has no room."""
    return isinstance(error, NoRoomOnShardError) or error_number(error) in _LACK_OF_ROOM


def flush(path: Path) -> None:
    """Flush a file or directory to disk with ``fsync``."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def link_tree(source: Path, target: Path) -> None:
    """Copy a directory atomically, with hard links where the file system supports them."""
    with building(target) as temporary:
        shutil.copytree(source, temporary, copy_function=link_or_copy, dirs_exist_ok=True)


def link_or_copy(source: str | Path, target: str | Path) -> None:
    """Hard-link a file, or copy it if the file system has no hard links."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


@contextlib.contextmanager
def building(target: Path) -> Iterator[Path]:
    """Yield a temporary directory and rename it to ``target`` if the block succeeds."""
    temporary = target.with_name(f".{target.name}.tmp")
    shutil.rmtree(temporary, ignore_errors=True)  # left by a crash
    try:
        temporary.mkdir(parents=True)
        yield temporary
        temporary.rename(target)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def undo_interrupted_replacements(directory: Path) -> None:
    """Put back each checkpoint that was moved aside for a new one of its step, if a crash left neither in place."""
    for old in directory.glob(".step-*.old.*"):
        target = directory / old.name.split(".")[1]
        if not exists(target):
            old.rename(target)


def write_whole(path: Path, text: str, *, opener: Callable[[str, int], int] | None = None) -> None:
    """Write a file atomically: a crash or power failure leaves either the old or the new content."""
    temporary = path.with_name(f".{path.name}-{os.getpid()}")
    temporary.unlink(missing_ok=True)  # a leftover would keep its mode
    with open(temporary, "w", encoding="utf-8", opener=opener) as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


def checksum_of(path: Path) -> str:
    """Return the SHA-256 of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def free_bytes(directory: Path) -> int:
    """Return the free space on the disk of a directory, or 0 if it cannot be measured."""
    try:
        return shutil.disk_usage(directory).free
    except OSError:
        return 0
