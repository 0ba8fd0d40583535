"""Writes and copies files and directories so that a crash never leaves a partial result."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from hf_diloco.errors import DiLoCoError


class NotWrittenError(DiLoCoError):
    """A checkpoint or a model could not be written, usually for lack of room. A later attempt may succeed."""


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
        if not target.exists():
            old.rename(target)


def write_whole(path: Path, text: str, *, mode: int = 0o666) -> None:
    """Write a file atomically: a crash or power failure leaves either the old or the new content."""
    temporary = path.with_name(f".{path.name}-{os.getpid()}")
    temporary.unlink(missing_ok=True)  # a leftover would keep its mode
    with open(temporary, "w", encoding="utf-8", opener=partial(os.open, mode=mode)) as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


def checksum_of(path: Path) -> str:
    """Return the SHA-256 of a file."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while piece := file.read(1 << 20):
            digest.update(piece)
    return digest.hexdigest()


def free_bytes(directory: Path) -> int:
    """Return the free space on the disk of a directory, or 0 if it cannot be measured."""
    try:
        return shutil.disk_usage(directory).free
    except OSError:
        return 0
