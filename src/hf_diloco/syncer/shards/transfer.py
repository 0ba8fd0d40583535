"""Copies fragment files between the coordinator and a shard, one bounded chunk at a time."""

from collections import deque
from collections.abc import Iterable
from pathlib import Path

import torch
from torch import Tensor

from hf_diloco.core.memory import SHARD_CHUNK_BYTES, new_buffer
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.storage.fragment_files import fragment_path

IN_ORDER = torch.empty(0, dtype=torch.uint8)  # messages with a payload keep their order


def read_chunk(checkpoint: Path, request: sm.FetchChunk) -> tuple[sm.Chunk, Tensor]:
    """Read the requested chunk of a fragment file. Return the reply message and its payload."""
    payload = new_buffer(SHARD_CHUNK_BYTES, torch.uint8)
    with fragment_path(checkpoint, request.fragment_index).open("rb") as file:
        file.seek(request.offset)
        num_bytes = file.readinto(payload.numpy().data)
    return sm.Chunk(is_last=num_bytes < SHARD_CHUNK_BYTES), payload[:num_bytes]


class Download:
    """Downloads fragment files into a directory."""

    def __init__(self, directory: Path, fragment_indices: Iterable[int]) -> None:
        self.paths = {index: fragment_path(directory, index) for index in fragment_indices}
        self._left = deque(self.paths)
        self._offset = 0

    def next_request(self) -> sm.FetchChunk | None:
        """Return the next request, or ``None`` when all files are complete."""
        return sm.FetchChunk(self._left[0], self._offset) if self._left else None

    def take(self, chunk: sm.Chunk, payload: Tensor) -> None:
        """Append a received chunk to its fragment file."""
        path = self.paths[self._left[0]]
        if not self._offset:
            path.parent.mkdir(exist_ok=True)
            path.unlink(missing_ok=True)  # a leftover may be hard-linked into a checkpoint
        with path.open("ab") as file:
            self._offset += file.write(payload.numpy().data)
        if chunk.is_last:
            self._left.popleft()
            self._offset = 0
