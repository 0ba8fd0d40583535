"""Stores the exact copy that each lagging learner holds, so as to send differences."""

import contextlib
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from hf_diloco.core.memory import new_buffer
from hf_diloco.protocol.messages import Version
from hf_diloco.storage.global_model.copy_files import DIRECTORY, read_copy, write_copy
from hf_diloco.storage.global_model.spare_memory import spare_memory_bytes


class _Copy(NamedTuple):
    value: Tensor
    version: Version


class HeldCopies:
    """A cache with one copy for each fragment and learner. Losing a copy only makes the next download larger.

    Args:
        directory: The directory of the run or the shard. Without one, nothing is stored.
        prefers_memory: Whether copies stay in memory while they fit. This spares the disk, but a crash loses them.
    """

    def __init__(self, directory: Path | None, *, prefers_memory: bool = False) -> None:
        self._directory = directory and directory / DIRECTORY
        self._prefers_memory = prefers_memory
        self._in_memory: dict[tuple[int, int], _Copy] = {}

    def save(self, fragment_index: int, learner_id: int, value: Tensor, version: Version) -> None:
        """Replace a learner's copy of a fragment."""
        if self._directory is None:
            return
        path = self._path(fragment_index, learner_id)
        self._in_memory.pop((fragment_index, learner_id), None)
        if self._prefers_memory and value.nbytes <= spare_memory_bytes():
            self._in_memory[fragment_index, learner_id] = _Copy(new_buffer(len(value)).copy_(value), version)
            with contextlib.suppress(OSError):
                path.unlink()
        else:
            write_copy(path, value, version=str(version))

    def flush(self) -> None:
        """Move all copies to the disk, where the next process finds them."""
        while self._in_memory:
            (fragment_index, learner_id), copy = self._in_memory.popitem()
            write_copy(self._path(fragment_index, learner_id), copy.value, version=str(copy.version))

    def load(self, fragment_index: int, learner_id: int, version: Version) -> Tensor | None:
        """Return a learner's copy of a fragment, or ``None`` if it is missing, damaged or of another version."""
        if self._directory is None:
            return None
        if (copy := self._in_memory.get((fragment_index, learner_id))) is not None:
            return copy.value if copy.version == version else None
        stored = read_copy(self._path(fragment_index, learner_id))
        return stored.value if stored is not None and stored.metadata.get("version") == str(version) else None

    def keep_only(self, fragment_index: int, learner_ids: Collection[int]) -> None:
        """Delete the copies of a fragment that belong to other learners."""
        if self._directory is None:
            return
        for index, learner_id in list(self._in_memory):
            if index == fragment_index and learner_id not in learner_ids:
                del self._in_memory[index, learner_id]
        with contextlib.suppress(OSError):
            for path in (self._directory / str(fragment_index)).iterdir():
                if path.name.isdecimal() and int(path.name) not in learner_ids:
                    path.unlink()

    def clear(self) -> None:
        """Delete all copies, and the starting points that are stored beside them."""
        self._in_memory.clear()
        if self._directory is not None:
            shutil.rmtree(self._directory, ignore_errors=True)

    def _path(self, fragment_index: int, learner_id: int) -> Path:
        assert self._directory is not None
        return self._directory / str(fragment_index) / str(learner_id)
