"""Store tensors temporarily without keeping a second copy of a large model in memory."""

import logging
import tempfile
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import ExitStack
from io import FileIO
from typing import NamedTuple

import torch
from torch import Tensor

from hf_diloco.errors import DiLoCoError
from hf_diloco.learner.model.stored import Rows, Stored, checksum, is_plain, local_shard
from hf_diloco.learner.model.zero import is_zero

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
            loaded = torch.empty(shape, dtype=dtype, device="cpu")
            file.seek(offset)
            _transfer(file.readinto, loaded)
            return loaded

        return load


class _Key(NamedTuple):
    name: str
    shape: torch.Size
    checksum: int


class Backup:
    """Undoes writes into this rank's part of some tensors. They are looked up each time, in case one is replaced."""

    def __init__(self, tensors: Callable[[], Mapping[str, Stored]]) -> None:
        self._tensors = tensors
        self._stash = Stash()
        self._copies: dict[_Key, Callable[[], Tensor]] = {}
        self._taken: dict[str, _Key] = {}

    def take(self) -> None:
        """Copy the tensors, except those whose checksum is that of an earlier copy."""
        self._taken = {}
        for name, _, shard in self._shards():
            key = self._taken[name] = _Key(name, shard.shape, checksum(shard))
            if key not in self._copies:
                self._copies[key] = self._stash.put(shard)

    def changes(self, names: Container[str]) -> Iterator[tuple[str, Tensor, Tensor]]:
        """Yield the name, the old and the new values, on the CPU, of each named tensor whose checksum has changed."""
        for key, _, shard in self._taken_shards():
            if key.name in names and key.checksum != checksum(shard):
                yield key.name, self._copies[key](), shard.detach().cpu()

    def restore(self, *, trusts_checksums: bool = False, kept: Mapping[str, Sequence[Rows]] | None = None) -> None:
        """Write the copies back, except into the ``kept`` rows of the whole tensors."""
        for key, stored, shard in self._taken_shards():
            if trusts_checksums and key.checksum == checksum(shard):
                continue
            views = _local_views(stored, (kept or {}).get(key.name, ()))
            kept_values = [view.clone() for view in views]
            shard.data.copy_(self._copies[key]())
            for view, values in zip(views, kept_values, strict=True):
                view.copy_(values)

    def close(self) -> None:
        """Release the copies."""
        self._stash.close()
        self._stash = Stash()
        self._copies.clear()
        self._taken.clear()

    def _shards(self) -> Iterator[tuple[str, Stored, Tensor]]:
        for name, stored in self._tensors().items():
            if is_plain(shard := local_shard(stored.tensor)):
                yield name, stored, shard

    def _taken_shards(self) -> Iterator[tuple[_Key, Stored, Tensor]]:
        for name, stored, shard in self._shards():
            key = self._taken.get(name)
            if key is not None and key.shape == shard.shape:
                yield key, stored, shard


def _local_views(stored: Stored, ranges: Sequence[Rows]) -> list[Tensor]:
    """Return this rank's part of some rows. ZeRO has no such views, because its rows are gathered from all ranks."""
    if is_zero(stored.tensor):
        return []
    return [stored.rows(held) for rows in ranges for held in stored.held_rows(*rows)]


def _transfer(move: Callable[[memoryview], int | None], tensor: Tensor) -> None:
    """Read or write all bytes of a tensor, looping because one system call transfers at most 2 GiB."""
    remaining = tensor.view(-1).view(torch.uint8).numpy().data
    while remaining:
        num_bytes = move(remaining)
        if not num_bytes:
            raise DiLoCoError("The temporary file with the local parameters is truncated. Restart this learner.")
        remaining = remaining[num_bytes:]
