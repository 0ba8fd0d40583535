"""Separates the ``save_state`` checkpoints of learners that save to the same path.

Each learner saves its state to ``PATH/learner-N-state``. Because scripts find and delete checkpoints themselves,
``os.listdir`` and ``os.scandir`` are patched to hide checkpoints that this learner has not saved, and ``shutil.rmtree``
is patched to keep the subdirectories of other learners.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

STATE_FILE = "hf_diloco.json"  # written last, so it marks a complete state
_MARKER = ".hf-diloco-checkpoints"  # marks a directory of numbered checkpoints; only those listings are filtered
_STATE = re.compile(r"learner-\d+-state")

_listdir, _scandir, _rmtree = os.listdir, os.scandir, shutil.rmtree
_learner_id: int | None = None


def own_state(checkpoint: Path, learner_id: int | None) -> Path:
    """Return the path of a learner's subdirectory in a checkpoint."""
    return checkpoint / f"learner-{learner_id}-state"


def create_state(checkpoint: Path, learner_id: int | None) -> Path:
    """Create a learner's subdirectory in a checkpoint, and return its path."""
    checkpoint.parent.mkdir(parents=True, exist_ok=True)
    if any(map(str.isdigit, checkpoint.name)):
        (checkpoint.parent / _MARKER).touch()
    with _locked(checkpoint.parent):
        own_state(checkpoint, learner_id).mkdir(parents=True, exist_ok=True)
    return own_state(checkpoint, learner_id)


def find_state(checkpoint: Path, learner_id: int | None) -> Path | None:
    """Return the subdirectory of ``checkpoint`` to load, preferring the one that this learner saved.

    Returns ``checkpoint`` itself if it has no learner subdirectories, and None if all of them are incomplete.
    """
    states = [checkpoint / name for name in sorted(_state_names(checkpoint))]
    complete = [state for state in (own_state(checkpoint, learner_id), *states) if (state / STATE_FILE).is_file()]
    return next(iter(complete), None) if states else checkpoint


def holds_only_states(checkpoint: Path) -> bool:
    """Return whether a checkpoint directory contains only ``learner-N-state`` directories."""
    return checkpoint.is_dir() and all(map(_STATE.fullmatch, _listdir(checkpoint)))


def remove_state(checkpoint: Path, learner_id: int | None) -> None:
    """Delete a learner's subdirectory from a checkpoint, and the checkpoint itself if no other learner uses it."""
    own = own_state(checkpoint, learner_id)
    (own / STATE_FILE).unlink(missing_ok=True)
    for path in own.iterdir() if own.exists() else ():
        if path.is_dir() and not path.is_symlink():
            _rmtree(path)
        else:
            path.unlink()
    # Lock, because a checkpoint without states looks like a DDP checkpoint, which other learners treat as their own.
    with _locked(checkpoint.parent):
        if own.exists():
            own.rmdir()
        if checkpoint.exists() and not _state_names(checkpoint):
            _rmtree(checkpoint)


def own_checkpoints(directory: Path, learner_id: int | None) -> list[Path]:
    """Return the checkpoints in a directory that this learner can resume from, in no particular order."""
    names = _listdir(directory) if directory.is_dir() else []
    return [directory / name for name in names if not _is_hidden(directory, name, learner_id)]


def show_only(learner_id: int | None) -> None:
    """Patch ``os`` and ``shutil`` to list and delete only one learner's checkpoints. Pass None to undo this."""
    global _learner_id
    _learner_id = learner_id
    if learner_id is None:
        os.listdir, os.scandir, shutil.rmtree = _listdir, _scandir, _rmtree
    else:
        os.listdir, os.scandir, shutil.rmtree = _own_listdir, _own_scandir, _own_rmtree  # type: ignore[assignment]


def _state_names(checkpoint: Path) -> list[str]:
    try:
        return list(filter(_STATE.fullmatch, _listdir(checkpoint)))
    except OSError:
        return []


def _is_hidden(directory: Path, name: str, learner_id: int | None) -> bool:
    if name == _MARKER:
        return True
    checkpoint = directory / name
    if not any(map(str.isdigit, name)) or (own_state(checkpoint, learner_id) / STATE_FILE).exists():
        return False
    with _locked(directory):  # another learner may be creating or deleting it
        return bool(_state_names(checkpoint)) or not os.path.lexists(checkpoint)


def _filter_for(path: Any) -> Callable[[str], bool] | None:
    """Return a predicate that selects the visible entries of a directory, or None if it needs no filtering."""
    name = os.fspath(path) if isinstance(path, os.PathLike) else path
    if not isinstance(name, str) or not os.path.exists(os.path.join(name, _MARKER)):
        return None
    return lambda entry: not _is_hidden(Path(name), entry, _learner_id)


@functools.wraps(_listdir)
def _own_listdir(path: Any = ".") -> list[Any]:
    names = _listdir(path)
    is_visible = _filter_for(path)
    return list(filter(is_visible, names)) if is_visible else names


class _Entries:
    """Wraps a list of directory entries to behave like the iterator returned by ``os.scandir``."""

    def __init__(self, entries: list[os.DirEntry[str]]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> _Entries:
        return self

    def __next__(self) -> os.DirEntry[str]:
        return next(self._entries)

    def __enter__(self) -> _Entries:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())


@functools.wraps(_scandir)
def _own_scandir(path: Any = ".") -> Any:
    is_visible = _filter_for(path)
    if is_visible is None:
        return _scandir(path)
    with _scandir(path) as entries:
        return _Entries([entry for entry in entries if is_visible(entry.name)])


@functools.wraps(_rmtree)
def _own_rmtree(path: Any, *args: Any, **kwargs: Any) -> None:
    checkpoint = Path(os.fsdecode(path)).absolute()
    if kwargs.get("dir_fd") is None and _state_names(checkpoint):
        remove_state(checkpoint, _learner_id)
    else:
        _rmtree(path, *args, **kwargs)


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    # Lock the marker file rather than the directory, because publish() lists the directory while holding its lock.
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            descriptor = os.open(directory / _MARKER, os.O_RDWR)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
