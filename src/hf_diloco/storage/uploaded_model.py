"""Stores the best model that a learner has uploaded, with its score and a checksum of each file.

The index is replaced last, so a crash or a broken upload leaves the earlier model intact.
"""

import contextlib
import shutil
from collections.abc import Mapping
from pathlib import Path

import msgspec
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.catalog.scores import ScriptScore
from hf_diloco.storage.checkpoint import load_tensors
from hf_diloco.storage.files import NotWrittenError, checksum_of, exists, flush, link_or_copy, write_whole
from hf_diloco.storage.migrations.directory import upload_without_index

UPLOADED = "uploaded"  # This names the directory in `evaluated/`, and begins the digest of its model.
_INDEX = "index.json"


class _Index(msgspec.Struct):
    score: ScriptScore
    checksums: dict[str, str]  # by file


def link_uploaded(source: Path, target: Path) -> None:
    """Link the complete model in a directory, if it has one."""
    if not exists(source / _INDEX):
        return
    index = (source / _INDEX).read_bytes()
    target.mkdir(parents=True)
    (target / _INDEX).write_bytes(index)
    with contextlib.suppress(msgspec.DecodeError, FileNotFoundError):  # `verify` reports the damage.
        for name in msgspec.json.decode(index, type=_Index).checksums:
            link_or_copy(source / name, target / name)


class UploadedModel:
    """A directory with at most one complete model, and the parts of one that is arriving."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._index: _Index | None = None
        self._arriving: dict[str, str] = {}

    def verify(self) -> ScriptScore | None:
        """Return the score of the stored model, if there is one. Raise ``DiLoCoError`` if it is damaged."""
        self._index, path = None, self._directory / _INDEX
        try:
            values = msgspec.json.decode(path.read_bytes()) if exists(path) else upload_without_index(self._directory)
            index = msgspec.convert(values, _Index | None)
            for name, expected in index.checksums.items() if index else ():
                if checksum_of(self._directory / name) != expected:
                    raise DiLoCoError(f"{self._directory / name} does not match its checksum.")
        except (OSError, ValueError, msgspec.DecodeError) as error:
            raise DiLoCoError(f"{self._directory} cannot be read: {error}") from error
        self._index = index
        return None if self._index is None else self._index.score

    def tensors(self) -> dict[str, Tensor]:
        """Memory-map the stored model."""
        files = self._index.checksums if self._index else ()
        return {name: value for file in files for name, value in load_tensors(self._directory / file).items()}

    def add_part(self, values: Mapping[str, Tensor], completes: ScriptScore | None) -> None:
        """Store some tensors, which may complete the model of a score. After ``NotWrittenError``, repeat the call."""
        taken = {*self._arriving, *(self._index.checksums if self._index else ())}
        name = next(name for number in range(len(taken) + 1) if (name := f"part-{number}.safetensors") not in taken)
        path = self._directory / name
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)  # A backup may share a leftover.
            save_file(dict(values), path)
            flush(path)
            checksums = {**self._arriving, name: checksum_of(path)}
            if completes is not None:
                write_whole(self._directory / _INDEX, msgspec.json.encode(_Index(completes, checksums)).decode())
                flush(self._directory)
        except (OSError, SafetensorError) as error:
            raise NotWrittenError(f"The best model could not be written to {self._directory}: {error}") from error
        self._arriving = checksums
        if completes is not None:
            self._index = _Index(completes, checksums)
            self.drop_arriving()  # which now are those of the earlier model

    def drop_arriving(self) -> None:
        """Delete the files that do not belong to the complete model."""
        if self._index is None:
            self.delete()
            return
        self._arriving = {}
        with contextlib.suppress(OSError):
            for path in list(self._directory.glob("*.safetensors")):
                if path.name not in self._index.checksums:
                    path.unlink()

    def delete(self) -> None:
        """Delete the directory."""
        self._index, self._arriving = None, {}
        shutil.rmtree(self._directory, ignore_errors=True)
