"""Stores the parameters that a new learner process may have loaded, so that it only downloads its difference.

The *reference* is the run's initial value of a fragment. If that is gone, as after an extension or a restore, the
value from which the run continues takes its place. The final parameters are also rounded relative to it.

While a run is being stopped, each value that is sent over a slow link is stored too. A learner saves the last one that
it has applied in its checkpoint, and reports its digest when it returns.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from hf_diloco.algorithm.codec import digest
from hf_diloco.storage.files import exists, free_bytes
from hf_diloco.storage.global_model.copy_files import DIRECTORY, read_copy, write_copy

_REFERENCE = "-1"
_STOP_PREFIX = "stop-"
# This leaves room for the last merges, the checkpoint and the export of the run that is being stopped.
_RESERVED_BYTES_PER_PARAMETER = 32


class StartingPoint(NamedTuple):
    """The value of a fragment that a learner has loaded, and the step at which the run had it."""

    value: Tensor
    outer_step: int


def as_loaded(value: Tensor) -> Iterator[Tensor]:
    """Yield what a learner holds after it has saved and loaded ``value`` in fp32, and in bf16."""
    yield value
    yield value.to(torch.bfloat16).to(torch.float32)


class StartingPoints:
    """A cache of files. Losing one only makes a download larger.

    Args:
        directory: The directory of the run or the shard. Without one, nothing is stored.
        num_parameters: The size of the whole model.
    """

    def __init__(self, directory: Path | None, num_parameters: int) -> None:
        self._directory = directory
        self._reserved_bytes = _RESERVED_BYTES_PER_PARAMETER * num_parameters
        self._checked_fragments: set[int] = set()
        self._stopping_fragments: set[int] = set()

    def ensure_reference(self, fragment_index: int, value: Tensor, outer_step: int, *, is_initial: bool) -> None:
        """Store the value of a fragment before a merge as its reference, unless it has one from this run.

        Only the first merge of a process does so, because a replay looks for references only at restarts.
        """
        if self._directory is None or fragment_index in self._checked_fragments:
            return
        self._checked_fragments.add(fragment_index)
        reference = None if is_initial else self.reference(fragment_index)
        if reference is None or len(reference) != len(value):  # The layout may have changed.
            write_copy(self._folder(fragment_index) / _REFERENCE, value, outer_step=str(outer_step))

    def reference(self, fragment_index: int) -> Tensor | None:
        """Return the reference of a fragment, or ``None`` if it is missing or damaged."""
        if self._directory is None:
            return None
        stored = read_copy(self._folder(fragment_index) / _REFERENCE)
        return None if stored is None else stored.value

    def save_at_stop(self, fragment_index: int, value: Tensor, value_digest: str, outer_step: int) -> None:
        """Store a value that is sent while the run is being stopped. Those of an earlier stop are deleted."""
        if self._directory is None:
            return
        if fragment_index not in self._stopping_fragments:
            self._stopping_fragments.add(fragment_index)
            self.forget_stop(fragment_index)
        path = self._folder(fragment_index) / f"{_STOP_PREFIX}{value_digest}"
        if not exists(path) and free_bytes(self._directory) >= self._reserved_bytes + value.nbytes:
            write_copy(path, value, outer_step=str(outer_step))

    def forget_stop(self, fragment_index: int) -> None:
        """Delete the values of :meth:`save_at_stop`."""
        if self._directory is None:
            return
        for path in self._stop_paths(fragment_index):
            with contextlib.suppress(OSError):
                path.unlink()

    def find(self, fragment_index: int, loaded_digest: str) -> StartingPoint | None:
        """Return the value that a learner has loaded, given its digest, or ``None`` if it is unknown."""
        if self._directory is None or not loaded_digest:
            return None
        paths = [*self._stop_paths(fragment_index), self._folder(fragment_index) / _REFERENCE]
        paths.sort(key=lambda path: not path.name.endswith(loaded_digest))
        for stored in filter(None, map(read_copy, paths)):
            for value in as_loaded(stored.value):
                if digest(value) == loaded_digest:
                    return StartingPoint(value, int(stored.metadata.get("outer_step", 0)))
        return None

    def _folder(self, fragment_index: int) -> Path:
        assert self._directory is not None
        return self._directory / DIRECTORY / str(fragment_index)

    def _stop_paths(self, fragment_index: int) -> list[Path]:
        try:
            return sorted(self._folder(fragment_index).glob(f"{_STOP_PREFIX}*"))
        except OSError:
            return []
