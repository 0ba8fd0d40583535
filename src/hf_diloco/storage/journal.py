"""A write-ahead log of parameter differences, each of which is synced to disk before it is sent to any learner.

Journal files contain only the encoded differences. Their offsets, lengths and resulting digests are stored on the event
tape, so partial writes can be detected. Replaying the journal on the latest checkpoint restores the exact parameters.

A new journal file is started at each checkpoint and named after it. The files of the last two checkpoints are kept, so
that the run can still be recovered if the latest checkpoint is damaged. Learners that are several versions behind also
catch up from the journal, so older files are kept for as long as that is cheaper than downloading the parameters.

The journal restores neither the outer momentum nor the rounding error of the last download.
"""

import contextlib
import os
import threading
import time
from collections.abc import Collection, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from hf_diloco.algorithm.codec import encoded_size
from hf_diloco.algorithm.kernels import arithmetic_for
from hf_diloco.core.memory import new_buffer
from hf_diloco.protocol.shard_messages import FragmentInfo, JournalEntry
from hf_diloco.storage import events
from hf_diloco.storage.checkpoint import checkpoints_by_step, step_name
from hf_diloco.storage.files import NotWrittenError, flush
from hf_diloco.storage.global_model.state import GlobalState, apply_journaled

Place = tuple[str, int]  # file name and offset
_OVERLAP_FROM_BYTES = 1 << 20  # smaller writes finish before the event loop's next poll


class Written(NamedTuple):
    """The result of :meth:`Journal.submit`."""

    place: Place
    background_seconds: float = 0.0


class Journal:
    """Appends the parameter difference of each merge to a write-ahead log. Not thread-safe.

    Entries follow the checkpoint at ``outer_step`` until :meth:`begin` is called. If ``overlap`` is set, :meth:`submit`
    writes large differences in the background so that the next merge can start.
    """

    def __init__(self, directory: Path, outer_step: int = 0, *, overlap: bool = False) -> None:
        self._directory = directory
        self._background = ThreadPoolExecutor(1, "hf-diloco journal") if overlap else None
        self._writing = threading.Lock()
        self._path = directory / step_name(outer_step)
        self._created: Path | None = None  # the last file whose name was synced to disk
        self.size_bytes = 0  # written since `begin`
        self.lacks_buffers = False  # An entry of auxiliary state has failed, so only the next checkpoint stores it.

    def begin(self, outer_step: int) -> None:
        """Start a new journal file for merges that follow the checkpoint at ``outer_step``."""
        self._path = self._directory / step_name(outer_step)
        self.size_bytes = 0
        self.lacks_buffers = False
        with contextlib.suppress(OSError):  # The first write tries again.
            self._create(self._path)

    def submit(self, difference: Tensor) -> Future[Written]:
        """Write a parameter difference, asynchronously if it is large. The future may fail like :meth:`append`."""
        if self._background is not None and difference.numel() >= _OVERLAP_FROM_BYTES:
            return self._background.submit(self._write_timed, self._path, difference)
        written: Future[Written] = Future()
        try:
            written.set_result(Written(self.append(difference)))
        except NotWrittenError as error:
            written.set_exception(error)
        return written

    def read(self, place: Place, num_bytes: int) -> Tensor | None:
        """Read a parameter difference from the journal. Return ``None`` if its file was deleted."""
        return read_entry(self._directory, place, num_bytes)

    def close(self) -> None:
        """Wait for background writes."""
        if self._background is not None:
            self._background.shutdown()

    def append(self, difference: Tensor) -> Place:
        """Write and sync a parameter difference, and return its location. Raise ``NotWrittenError`` if that fails."""
        return self._write(self._path, difference)

    def _create(self, path: Path) -> None:
        self._directory.mkdir(exist_ok=True)
        path.touch()  # keeps what an earlier syncer wrote
        flush(self._directory)
        self._created = path

    def _write_timed(self, path: Path, difference: Tensor) -> Written:
        started_at = time.monotonic()
        return Written(self._write(path, difference), time.monotonic() - started_at)

    def _write(self, path: Path, difference: Tensor) -> Place:
        try:
            with self._writing:
                if path != self._created:
                    self._create(path)
                first_byte = _append_synced(path, difference)
                self.size_bytes += difference.numel()
        except OSError as error:
            self._created = None
            remedy = ""
            if isinstance(error, FileNotFoundError):
                remedy = " The run directory was moved or deleted. Put it back or, to start over, restart the syncer."
            raise NotWrittenError(f"The journal in {self._directory} could not be written: {error}.{remedy}") from error
        return path.name, first_byte


def _append_synced(path: Path, difference: Tensor) -> int:
    """Append to a file and return the offset. After a failure, the file is as it was."""
    with path.open("ab", buffering=0) as file:
        first_byte = file.seek(0, os.SEEK_END)
        try:
            content = difference.numpy().data
            while content:
                content = content[file.write(content) :]
            os.fdatasync(file.fileno())
        except OSError:
            file.truncate(first_byte)  # This frees the space for the tape, and drops pages that may never be synced.
            raise
    return first_byte


def journal_entry(merge: events.Round) -> JournalEntry:
    """Convert a ``round`` event to a journal entry for replay on the shard that owns the fragment."""
    updates = {one.learner_id: one.update_id for one in merge.participants}
    result = FragmentInfo(merge.version, merge.digest, updates)
    return JournalEntry(merge.fragment_index, result, merge.journal, merge.bytes_published)


def replay_journal(directory: Path, state: GlobalState, entries: Iterable[JournalEntry]) -> None:
    """Apply the journaled merges that are newer than ``state``.

    Replay of a fragment stops at its first missing or corrupted entry. For fragments that belong to other shards, only
    the metadata is updated.
    """
    torn: set[int] = set()
    for entry in entries:
        index = entry.fragment_index
        result = entry.result
        if index in torn or result.version <= state.versions[index]:
            continue
        if index in state.remote:
            state.note_merge(index, result)
            continue
        read = partial(read_entry, directory, entry.place, entry.num_bytes)
        difference = read()
        if difference is None or not state.replay(index, difference, result.version, result.digest, result.merged):
            torn.add(index)
        else:
            state.differences[index].stored(read)
            state.differences[index].evict()


def after_merges(directory: Path, published: Tensor, merges: Iterable[events.Round]) -> tuple[Tensor, int]:
    """Return a copy of a fragment with its ``merges`` up to the first unreadable one, and how many those are."""
    size = len(published)
    arithmetic = arithmetic_for("syncer", size)
    value, result = new_buffer(size).copy_(published), new_buffer(size)
    num_applied = 0
    for merge in merges:
        difference = read_entry(directory, merge.journal, merge.bytes_published)
        if difference is None or not apply_journaled(arithmetic, value, difference, merge.digest, result):
            break
        value, result = result, value
        num_applied += 1
    return value, num_applied


def read_entry(directory: Path, place: Place | None, num_bytes: int) -> Tensor | None:
    """Read a parameter difference from the journal. Return ``None`` if it is missing or truncated."""
    if place is None or num_bytes <= 0:
        return None
    name, first_byte = place
    difference = new_buffer(num_bytes, torch.uint8)
    try:
        with (directory / name).open("rb") as file:
            file.seek(first_byte)
            return difference if file.readinto(difference.numpy().data) == num_bytes else None
    except OSError:
        return None


def prune_journal(directory: Path, checkpoints: Path, num_parameters: int = 0, spared: Collection[range] = ()) -> None:
    """Delete the journal files that neither the last two checkpoints nor learners that are behind need.

    The files of the ``spared`` steps stay in any case.
    """
    oldest = min([*checkpoints_by_step(checkpoints)][-2:], default=0)
    num_newer_bytes = 0
    for step, path in reversed(checkpoints_by_step(directory).items()):
        num_bytes = path.stat().st_size
        is_needed = step >= oldest or any(step in steps for steps in spared)
        if not is_needed and (num_bytes == 0 or num_newer_bytes >= encoded_size(num_parameters, "fp32")):
            path.unlink(missing_ok=True)
        num_newer_bytes += num_bytes
