"""Store tensors temporarily without keeping a second copy of a large model in memory."""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from io import FileIO

import torch
from torch import Tensor

from hf_diloco.errors import DiLoCoError
from hf_diloco.model.stored import Stored, checksum, is_plain, local_shard

logger = logging.getLogger(__name__)

_MAX_MEMORY_BYTES = 32 << 20


class Stash(ExitStack):
    """Temporary storage for tensors that spills to a file under ``TMPDIR`` once it exceeds 32 MiB.

    If the file cannot be written, the tensors stay in memory and a warning is logged.
    """

    def __init__(self) -> None:
        super().__init__()
        self._num_bytes = 0
        self._file: FileIO | None = None
        self._has_failed = False

    def put(self, tensor: Tensor) -> Callable[[], Tensor]:
        """Store a copy of a tensor and return a function that loads it. Only valid while the stash is open."""
        self._num_bytes += tensor.nbytes
        if self._num_bytes > _MAX_MEMORY_BYTES and tensor.numel() and not self._has_failed:
            try:
                return self._write(tensor.detach().cpu().contiguous())
            except OSError as error:
                self._has_failed = True
                logger.warning(
                    "Could not write the local parameters to a temporary file (%s), so they stay in memory. "
                    "Set TMPDIR to a disk with room for the model in fp32.",
                    error,
                )
        copy = tensor.detach().to("cpu", copy=True)
        return lambda: copy

    def _write(self, tensor: Tensor) -> Callable[[], Tensor]:
        if self._file is None:
            self._file = self.enter_context(tempfile.TemporaryFile(buffering=0))  # noqa: SIM115
        file = self._file
        shape = tensor.shape
        dtype = tensor.dtype
        offset = file.seek(0, 2)
        _transfer(file.write, tensor)

        def load() -> Tensor:
            loaded = torch.empty(shape, dtype=dtype)
            file.seek(offset)
            _transfer(file.readinto, loaded)
            return loaded

        return load


class Backup:
    """Undoes writes into this rank's part of some tensors. They are looked up each time, in case one is replaced."""

    def __init__(self, tensors: Callable[[], Mapping[str, Stored]]) -> None:
        self._tensors = tensors
        self._stash = Stash()
        self._copies: dict[tuple[str, torch.Size, int], Callable[[], Tensor]] = {}

    @contextmanager
    def undoing_writes(self, *, is_frequent: bool) -> Iterator[None]:
        """Restore the tensors after a block. Frequent blocks copy only those whose checksum has changed."""
        if not is_frequent:  # A checksum misses a permutation.
            self.close()
        before = {}
        for name, shard in self._shards().items():
            key = before[name, shard.shape] = name, shard.shape, checksum(shard)
            if key not in self._copies:
                self._copies[key] = self._stash.put(shard)
        yield
        for name, shard in self._shards().items():
            old_key = before.get((name, shard.shape))
            if old_key and not (is_frequent and old_key == (name, shard.shape, checksum(shard))):
                shard.data.copy_(self._copies[old_key]())

    def close(self) -> None:
        """Release the copies. The next block makes new ones."""
        self._stash.close()
        self._stash = Stash()
        self._copies.clear()

    def _shards(self) -> dict[str, Tensor]:
        shards = {name: local_shard(stored.tensor) for name, stored in self._tensors().items()}
        return {name: shard for name, shard in shards.items() if is_plain(shard)}


def _transfer(move: Callable[[memoryview], int | None], tensor: Tensor) -> None:
    """Read or write all bytes of a tensor, looping because one system call transfers at most 2 GiB."""
    remaining = tensor.view(-1).view(torch.uint8).numpy().data
    while remaining:
        num_bytes = move(remaining)
        if not num_bytes:
            raise DiLoCoError("The temporary file with the local parameters is truncated. Restart this learner.")
        remaining = remaining[num_bytes:]
