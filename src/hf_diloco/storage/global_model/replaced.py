"""Keeps the parameters that an average has replaced. See :mod:`hf_diloco.protocol.syncer.merging.anchors`."""

import contextlib
from collections import defaultdict
from collections.abc import Collection
from pathlib import Path

from torch import Tensor

from hf_diloco.core.memory import new_buffer
from hf_diloco.protocol.messages import Version
from hf_diloco.storage.global_model.copy_files import DIRECTORY, read_copy, write_copy
from hf_diloco.storage.global_model.spare_memory import spare_memory_bytes


class ReplacedVersions:
    """Holds earlier versions of fragments in memory, or in the ``directory`` of a run or shard if they do not fit."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory and directory / DIRECTORY
        self._copies: dict[int, dict[Version, Tensor | Path]] = defaultdict(dict)

    def save(self, fragment_index: int, version: Version, value: Tensor) -> None:
        """Store a copy of a fragment. A merge needs it, so it takes reserved memory if the disk has no room either."""
        copies = self._copies[fragment_index]
        if self._directory is not None and value.nbytes > spare_memory_bytes():
            path = self._directory / str(fragment_index) / f"replaced-{version.outer_step}"
            write_copy(path, value)
            if path.exists():
                copies[version] = path
                return
        copies[version] = new_buffer(len(value)).copy_(value)

    def load(self, fragment_index: int, version: Version) -> Tensor | None:
        """Return a version of a fragment, or ``None`` if it is missing or damaged."""
        copy = self._copies[fragment_index].get(version)
        if not isinstance(copy, Path):
            return copy
        stored = read_copy(copy)
        return None if stored is None else stored.value

    def keep_only(self, fragment_index: int, versions: Collection[Version]) -> None:
        """Delete the other versions of a fragment, including the files that an earlier process has left."""
        is_first_call = fragment_index not in self._copies
        before = self._copies[fragment_index]
        kept = self._copies[fragment_index] = {version: before[version] for version in versions if version in before}
        if self._directory is None or not (is_first_call or before):
            return
        paths = {copy for copy in kept.values() if isinstance(copy, Path)}
        with contextlib.suppress(OSError):
            for path in set((self._directory / str(fragment_index)).glob("replaced-*")) - paths:
                path.unlink()
