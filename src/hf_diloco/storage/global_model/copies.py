"""Stores the initial parameters, and the exact copy that each lagging learner holds, so as to send differences."""

from __future__ import annotations

import contextlib
import logging
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from hf_diloco.algorithm.codec import digest
from hf_diloco.core.memory import new_buffer
from hf_diloco.protocol.messages import Version
from hf_diloco.storage.global_model.spare_memory import spare_memory_bytes

logger = logging.getLogger(__name__)

INITIAL = -1  # takes the place of a learner id for the run's initial parameters


class _Copy(NamedTuple):
    value: Tensor
    version: Version | None


class HeldCopies:
    """A cache with one copy for each fragment and learner. Losing a copy only makes the next download larger.

    Args:
        directory: The directory of the run or the shard. Without one, nothing is stored.
        prefers_memory: Whether copies stay in memory while they fit. This spares the disk, but a crash loses them.
    """

    def __init__(self, directory: Path | None, *, prefers_memory: bool = False) -> None:
        self._prefers_memory = prefers_memory
        self._in_memory: dict[tuple[int, int], _Copy] = {}
        self._directory = directory and directory / "held-fragments"

    def save(self, fragment_index: int, learner_id: int, value: Tensor, version: Version | None = None) -> None:
        """Replace a learner's copy of a fragment."""
        if self._directory is None:
            return
        self._in_memory.pop((fragment_index, learner_id), None)
        if self._prefers_memory and learner_id != INITIAL and value.nbytes <= spare_memory_bytes():
            self._in_memory[fragment_index, learner_id] = _Copy(new_buffer(len(value)).copy_(value), version)
            with contextlib.suppress(OSError):
                (self._directory / str(fragment_index) / str(learner_id)).unlink()
        else:
            self._write(fragment_index, learner_id, value, version)

    def flush(self) -> None:
        """Move all copies to the disk, where the next process finds them."""
        while self._in_memory:
            (fragment_index, learner_id), copy = self._in_memory.popitem()
            self._write(fragment_index, learner_id, copy.value, copy.version)

    def _write(self, fragment_index: int, learner_id: int, value: Tensor, version: Version | None) -> None:
        assert self._directory is not None
        path = self._directory / str(fragment_index) / str(learner_id)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)  # the previous copy may still be mapped into memory
            save_file({"value": value}, path, metadata={"version": str(version), "digest": digest(value)})
        except (OSError, SafetensorError) as error:
            logger.warning("[syncer] %s cannot be written, so slow links have to download more: %s", path, error)
            with contextlib.suppress(OSError):
                path.unlink()

    def load(self, fragment_index: int, learner_id: int, version: Version | None = None) -> Tensor | None:
        """Return a learner's copy of a fragment, or ``None`` if it is missing, damaged or of another version."""
        if self._directory is None:
            return None
        if (copy := self._in_memory.get((fragment_index, learner_id))) is not None:
            return copy.value if copy.version == version else None
        path = self._directory / str(fragment_index) / str(learner_id)
        try:
            with safe_open(path, "pt") as file:
                value: Tensor = file.get_tensor("value")
                return value if file.metadata() == {"version": str(version), "digest": digest(value)} else None
        except (OSError, SafetensorError):
            return None

    def keep_only(self, fragment_index: int, learner_ids: Collection[int]) -> None:
        """Delete the copies of a fragment that belong to other learners."""
        if self._directory is None:
            return
        for index, learner_id in list(self._in_memory):
            if index == fragment_index and learner_id not in learner_ids:
                del self._in_memory[index, learner_id]
        names = {str(learner_id) for learner_id in (INITIAL, *learner_ids)}
        with contextlib.suppress(OSError):
            for path in (self._directory / str(fragment_index)).iterdir():
                if path.name not in names:
                    path.unlink()

    def clear(self) -> None:
        """Delete all copies."""
        self._in_memory.clear()
        if self._directory is not None:
            shutil.rmtree(self._directory, ignore_errors=True)
