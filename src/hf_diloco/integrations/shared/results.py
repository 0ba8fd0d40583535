"""Resolves conflicts when several learners save to the same directory.

Each directory records its files' priorities. A file is replaced atomically, and never by a lower-priority result from
the same run.
"""

from __future__ import annotations

import contextlib
import fcntl
import filecmp
import logging
import os
import re
import shutil
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

logger = logging.getLogger(__name__)

RECORD = ".hf-diloco-results.json"
WEIGHTS = re.compile(r"model(-\d+-of-\d+)?\.safetensors(\.index\.json)?")  # the files of one model

Priority = tuple[int, float]


class Result(NamedTuple):
    """Describes a learner's parameters at the time of a save."""

    is_global: bool
    joined_at: float  # time.monotonic(); files that were published earlier belong to an earlier training
    step: int = 0  # of the run
    score: float | None = None  # of a global model that was chosen by evaluation; lower is better

    @property
    def priority(self) -> Priority:
        """The save priority. The best evaluated global model ranks first, then the final one, then local models."""
        if not self.is_global:
            return 1, self.step
        return (2, 0) if self.score is None else (3, -self.score)


class _Entry(msgspec.Struct):
    priority: Priority
    published_ns: int


def priority(path: Path) -> Priority:
    """Return the priority recorded for a published file, or the lowest priority if it was written directly."""
    entry = _read_record(path.parent).get(_key(path.name))
    return entry.priority if entry and path.stat().st_mtime_ns <= entry.published_ns else (0, 0)


def publish(
    source: Path,
    target: Path,
    names: Iterable[Path],
    result: Result,
    *,
    copy: Callable[[Path, Path], object] = shutil.copy,
) -> list[Path]:
    """Copy files to a directory that other learners may write to.

    Args:
        source: The learner's directory.
        target: The shared directory.
        names: Paths relative to both. If they include weights, they must include all files of that model.
        result: Describes the saved parameters.
        copy: The function that copies a file.

    Returns:
        The names that were skipped, because ``target`` has them from a result of higher priority.
    """
    by_directory: dict[Path, list[str]] = {}
    for name in names:
        by_directory.setdefault(name.parent, []).append(name.name)
    return [
        directory / name
        for directory, files in by_directory.items()
        for name in _publish_files(source / directory, target / directory, files, result, copy)
    ]


@contextlib.contextmanager
def staged(directory: Path, learner_id: int | str | None, result: Result) -> Iterator[Path]:
    """Provide an empty directory to save to, and publish its files to ``directory`` afterwards.

    If another learner's result has priority, the save is kept in ``directory/learner-N`` instead.
    """
    staging = directory / f".learner-{learner_id}"
    shutil.rmtree(staging, ignore_errors=True)  # left by a process that was killed
    staging.mkdir(parents=True)
    try:
        yield staging
        names = [path.relative_to(staging) for path in staging.rglob("*") if path.is_file()]
        if publish(staging, directory, names, result, copy=_link):
            own = directory / f"learner-{learner_id}"
            logger.warning("%s already holds the run's result. This learner's model is saved in %s.", directory, own)
            for name in names:
                (own / name).parent.mkdir(parents=True, exist_ok=True)
                (staging / name).replace(own / name)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _publish_files(
    source: Path, target: Path, names: list[str], result: Result, copy: Callable[[Path, Path], object]
) -> list[str]:
    target.mkdir(parents=True, exist_ok=True)
    with _locked(target):
        record = _read_record(target)
        joined_ns = _now_ns(target) - (time.monotonic() - result.joined_at) * 1e9
        held = {key for key, one in record.items() if one.published_ns >= joined_ns and one.priority > result.priority}
        accepted = [name for name in names if _key(name) not in held]
        for name in accepted:
            if not (target / name).exists() or not filecmp.cmp(source / name, target / name, shallow=False):
                with _replacing(target / name) as temporary:
                    copy(source / name, temporary)
        if any(map(WEIGHTS.fullmatch, accepted)):  # an earlier model's single file would take precedence over shards
            for path in target.iterdir():
                if WEIGHTS.fullmatch(path.name) and path.name not in names:
                    path.unlink(missing_ok=True)
        record.update(dict.fromkeys(map(_key, accepted), _Entry(result.priority, _now_ns(target))))
        with _replacing(target / RECORD) as temporary:
            temporary.write_bytes(msgspec.json.encode(record))
    return [name for name in names if _key(name) in held]


def _key(name: str) -> str:
    return "model.safetensors" if WEIGHTS.fullmatch(name) else name


def _read_record(directory: Path) -> dict[str, _Entry]:
    try:
        return msgspec.json.decode((directory / RECORD).read_bytes(), type=dict[str, _Entry])
    except (FileNotFoundError, msgspec.DecodeError):
        return {}


def _now_ns(directory: Path) -> int:
    """Return the current time according to the file system, whose clock may differ from the local one."""
    probe = directory / f".{uuid.uuid4().hex}"
    probe.touch()
    try:
        return probe.stat().st_mtime_ns
    finally:
        probe.unlink()


def _link(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # the file system has no hard links
        shutil.copy(source, target)


@contextlib.contextmanager
def _replacing(path: Path) -> Iterator[Path]:
    temporary = path.with_name(f".{uuid.uuid4().hex}")
    try:
        yield temporary
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Lock a directory against other learners, if the file system supports locks."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
