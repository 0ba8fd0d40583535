"""Resolves conflicts when several learners save to the same directory.

Every saved file has a priority (for example, global models rank above local ones), which is recorded in a JSON file in
its directory. Files are replaced atomically, and are never overwritten by a lower-priority save from the same run.

A restarted script has forgotten its best score and its count of epochs. If its first save replaces a file that the run
had saved before, that file is therefore kept in ``_earlier/``, unless the new one holds the final model.
"""

import contextlib
import filecmp
import logging
import os
import shutil
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from hf_diloco.learner.result_record import RECORD, WEIGHT_KEYS, WEIGHTS, Entry, Priority, key_of, read_record
from hf_diloco.storage.files import link_or_copy
from hf_diloco.systems import fcntl

logger = logging.getLogger(__name__)

EARLIER = "_earlier"  # Trainer does not upload names that start with an underscore.


class Result(NamedTuple):
    """Metadata about a saved model, used to decide which learner's files to keep in a shared directory."""

    is_global: bool
    joined_at: float  # time.monotonic(); earlier files belong to an earlier training, unless `run_key` matches
    step: int = 0  # of the run
    score: float | None = None  # of a global model that was chosen by evaluation; lower is better
    run_key: str = ""  # see `Welcome.run_key`
    num_steps: int = 0  # that this process has trained

    @property
    def priority(self) -> Priority:
        """The overwrite priority. The best evaluated global model ranks highest, and local models rank lowest.

        After the run, the process that has trained longest wins. A script may save what it has computed from its own
        steps, such as a moving average of the weights, which is barely trained in a learner that has just restarted.
        """
        if not self.is_global:
            return 1, self.step
        return (2, self.num_steps) if self.score is None else (3, -self.score)


def _joined_ns(directory: Path, result: Result) -> float:
    return _now_ns(directory) - (time.monotonic() - result.joined_at) * 1e9


def outranking(directory: Path, result: Result) -> set[str]:
    """Return the names of the files in a shared directory that ``result`` may not overwrite."""
    record = read_record(directory)
    joined_ns = _joined_ns(directory, result)
    existing = {key_of(path.name) for path in directory.iterdir()}
    return {
        key
        for key, one in record.items()
        if (one.published_ns >= joined_ns or one.run_key == result.run_key != "") and key in existing
        if one.priority > result.priority
    }


def publish(
    source: Path,
    target: Path,
    names: Iterable[Path],
    result: Result,
    *,
    copy: Callable[[Path, Path], object] = shutil.copy,
) -> list[Path]:
    """Copy files to a directory that is shared with other learners, without overwriting higher-priority files.

    Args:
        source: The learner's directory.
        target: The shared directory.
        names: The relative paths of the files to copy. All weight files of a model must be passed together.
        result: Metadata about the saved model, which determines the priority of the files.
        copy: The function used to copy each file.

    Returns:
        The paths that were skipped because ``target`` already has a different version with a higher priority.
    """
    by_directory: dict[Path, list[str]] = {}
    for name in names:
        by_directory.setdefault(name.parent, []).append(name.name)
    return [
        directory / name
        for directory, files in by_directory.items()
        for name in _publish_files(source / directory, target / directory, files, result, copy)
    ]


def adopt_weights(own: Path, shared: Path, result: Result) -> None:
    """Replace the weight files in a learner's directory with those in the shared one, if they outrank ``result``."""
    with locked(shared):
        keys = outranking(shared, result) & WEIGHT_KEYS
        names = {path.name for path in shared.iterdir() if key_of(path.name) in keys}
        for name in names:
            with replacing(own / name) as temporary:
                shutil.copy(shared / name, temporary)  # not a link, because Trainer may overwrite its files in place
    for path in own.iterdir():
        if key_of(path.name) in keys and path.name not in names:
            path.unlink()


@contextlib.contextmanager
def staged(
    directory: Path,
    learner_id: int | str | None,
    result: Result,
    *,
    is_writer: bool = True,
    on_published: Callable[[list[Path], Path | None], None] = lambda *_: None,
) -> Iterator[Path]:
    """Yield a temporary directory to save to, and copy its files to the shared ``directory`` on exit.

    If another learner has saved a higher-priority model there, the files are moved to ``directory/learner-N`` instead.
    Ranks other than the learner's writer pass ``is_writer=False`` to get a temporary directory of their own.
    ``on_published`` gets the relative paths of the files, and the directory that keeps their earlier versions, if any.
    """
    staging = directory / (f".learner-{learner_id}" if is_writer else f".{uuid.uuid4().hex}")
    shutil.rmtree(staging, ignore_errors=True)  # left by a process that was killed
    staging.mkdir(parents=True)
    card, text = staging / "README.md", None
    try:
        with contextlib.suppress(OSError):  # PEFT updates an existing model card
            text = (directory / card.name).read_bytes()
            card.write_bytes(text)
        yield staging
        if card.is_file() and card.read_bytes() == text:
            card.unlink()
        names = [path.relative_to(staging) for path in staging.rglob("*") if path.is_file()]
        kept = _keep_earlier(directory, names, result)
        if publish(staging, directory, names, result, copy=link_or_copy):
            own = directory / f"learner-{learner_id}"
            logger.info("%s holds a newer or better model. This learner's model is saved in %s.", directory, own)
            for name in names:
                (own / name).parent.mkdir(parents=True, exist_ok=True)
                (staging / name).replace(own / name)
        on_published(names, kept)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _keep_earlier(directory: Path, names: list[Path], result: Result) -> Path | None:
    """Link the files that a local model is about to replace, if the run saved them before this process joined it."""
    if result.is_global or not result.run_key:
        return None
    found: dict[Path, Entry] = {}
    for parent in {directory / name.parent for name in names if (directory / name.parent).is_dir()}:
        record, joined_ns = read_record(parent), _joined_ns(parent, result)
        keys = {key_of(name.name) for name in names if directory / name.parent == parent} & record.keys()
        for path in (path for path in parent.iterdir() if key_of(path.name) in keys):
            entry = record[key_of(path.name)]
            if entry.run_key == result.run_key and entry.published_ns < joined_ns and entry.priority <= result.priority:
                found[path] = entry
    if not found:
        return None
    (directory / EARLIER).mkdir(exist_ok=True)
    step = max(entry.priority[1] for entry in found.values())
    kept = directory / EARLIER / f"step-{step:.0f}-{uuid.uuid4().hex[:6]}"
    for path in found:
        target = kept / path.relative_to(directory)
        target.parent.mkdir(parents=True, exist_ok=True)
        link_or_copy(path, target)
    return kept


def _publish_files(
    source: Path, target: Path, names: list[str], result: Result, copy: Callable[[Path, Path], object]
) -> list[str]:
    target.mkdir(parents=True, exist_ok=True)
    with locked(target):
        record = read_record(target)
        held = outranking(target, result)
        accepted = [name for name in names if key_of(name) not in held]
        for name in accepted:
            if not _is_copy(source / name, target / name):
                with replacing(target / name) as temporary:
                    copy(source / name, temporary)
        if _is_whole_model(accepted):  # an earlier model's single file would take precedence over shards
            for path in target.iterdir():
                if WEIGHTS.fullmatch(path.name) and path.name not in names:
                    path.unlink(missing_ok=True)
        record.update(dict.fromkeys(map(key_of, accepted), Entry(result.priority, _now_ns(target), result.run_key)))
        with replacing(target / RECORD) as temporary:
            temporary.write_bytes(msgspec.json.encode(record))
    return [name for name in names if key_of(name) in held and not _is_copy(source / name, target / name)]


def _is_copy(source: Path, target: Path) -> bool:
    return target.exists() and filecmp.cmp(source, target, shallow=False)


def _is_whole_model(names: list[str]) -> bool:
    """Return whether files are a model that replaces the previous one, rather than single files of the script."""
    has_shards = "model.safetensors.index.json" in names and sum(bool(WEIGHTS.fullmatch(one)) for one in names) > 1
    return has_shards or {"model.safetensors", "config.json"} <= set(names)


def _now_ns(directory: Path) -> int:
    """Return the current time according to the file system, whose clock may differ from the local one."""
    probe = directory / f".{uuid.uuid4().hex}"
    probe.touch()
    try:
        return probe.stat().st_mtime_ns
    finally:
        probe.unlink()


@contextlib.contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yield a temporary path to write to, and move it to ``path`` on exit."""
    temporary = path.with_name(f".{uuid.uuid4().hex}")
    try:
        yield temporary
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


@contextlib.contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold an exclusive lock on a file or directory, unless the file system cannot lock."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            descriptor = os.open(path, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
