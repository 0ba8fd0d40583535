"""The journal: what each merge published, on disk before anybody is told of the merge.

With the newest checkpoint and the tape it gives back exactly the values that learners hold. A file holds nothing but
the encoded differences, one behind the other; the tape's line of each merge says where its own lies, how long it is,
and which digest the value has that comes of it. So what a power cut or a careless copy has torn is noticed.

A new file begins with each checkpoint and has its name. Those of the last two checkpoints are kept: should the newest
prove broken, nothing is lost either.
"""

from __future__ import annotations

import os
from pathlib import Path

import torch
from torch import Tensor

from hf_diloco.syncer.disk import events
from hf_diloco.syncer.disk.checkpoint import checkpoints_by_step, flush, step_name
from hf_diloco.syncer.disk.tape import Tape

Place = tuple[str, int]  # name of the file, first byte


class Journal:
    """The end that is written to. All methods are for the syncer's one thread."""

    def __init__(self, directory: Path, tape: Tape) -> None:
        self._directory, self._tape = directory, tape
        self._path: Path | None = None  # None: what is merged now is lost with the syncer, until the next `begin`
        self.size_bytes = 0  # written since then

    def begin(self, outer_step: int) -> None:
        """Go on in a new file, as a checkpoint of this step is begun."""
        self._path, self.size_bytes = self._directory / step_name(outer_step), 0
        try:
            self._directory.mkdir(exist_ok=True)
            self._path.touch()  # it may be there, with what an earlier syncer has written
            flush(self._directory)
        except OSError as error:
            self._path = None
            self._warn(error)

    def append(self, difference: Tensor) -> Place | None:
        """Have it on disk when this returns; where it lies, or None if there is no room."""
        if self._path is None:
            return None
        try:
            return self._write(self._path, difference)
        except OSError as error:
            self._warn(error)  # which waits for room if the tape has none either
        try:
            return self._write(self._path, difference)
        except OSError:
            self._path = None
            return None

    def _write(self, path: Path, difference: Tensor) -> Place:
        with path.open("ab", buffering=0) as file:
            first_byte = file.seek(0, os.SEEK_END)
            try:
                content = difference.numpy().data
                while content:
                    content = content[file.write(content) :]
                os.fdatasync(file.fileno())
            except OSError:
                file.truncate(first_byte)  # others may need the room
                raise
        self.size_bytes += difference.numel()
        return path.name, first_byte

    def _warn(self, error: OSError) -> None:
        self._tape.warn(
            f"the journal in {self._directory} cannot be written: {error}. Merges go on; but should the syncer die "
            "before its next checkpoint is written, those from now on may be lost and trained again. Make room."
        )


def read_difference(directory: Path, line: events.Round) -> Tensor | None:
    """What the merge in this line of the tape published; None if it is not there, or not whole."""
    if line.journal is None:
        return None
    name, first_byte = line.journal
    try:
        with (directory / name).open("rb") as file:
            file.seek(first_byte)
            content = bytearray(file.read(line.bytes_published))
    except OSError:
        return None
    return torch.frombuffer(content, dtype=torch.uint8) if len(content) == line.bytes_published > 0 else None


def prune_journal(directory: Path, checkpoints: Path) -> None:
    """Delete the files that are older than the last two checkpoints."""
    oldest = [*checkpoints_by_step(checkpoints)][-2:][0]
    for step, path in checkpoints_by_step(directory).items():
        if step < oldest:
            path.unlink(missing_ok=True)
