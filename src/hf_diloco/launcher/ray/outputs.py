"""Finds and downloads the files that learners wrote to Ray's temporary working directories."""

import contextlib
import filecmp
import os
import re
import shutil
import stat
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from hf_diloco.errors import DiLoCoError
from hf_diloco.learner.result_record import RECORD, Priority, priority

_CHUNK_BYTES = 16 << 20
_SKIPPED_DIRECTORY = re.compile(r"checkpoint-\d+|__pycache__")
_LEARNER_DIRECTORY = re.compile(r"learner-\d+")


class Output(NamedTuple):
    """An output file on a Ray node. `name` is its path relative to the working directory."""

    name: Path
    num_bytes: int
    written_ns: int
    priority: Priority = (0, 0)


class Workspace(NamedTuple):
    """The working directory of the learners on one node."""

    node_id: str
    host: str
    path: Path
    started_ns: int  # on the node's clock; older files were uploaded, or left by an earlier run

    def outputs(self, run_dir: Path) -> list[Output]:
        """List new and modified files, except checkpoints and duplicates. Must run on the node that has the files."""
        found = []
        for parent, directories, files in os.walk(self.path):
            directories[:] = [
                name for name in directories if not _SKIPPED_DIRECTORY.fullmatch(name) and Path(parent, name) != run_dir
            ]
            for path in (Path(parent, file) for file in files if file != RECORD):
                with contextlib.suppress(FileNotFoundError):  # another job may share the directory
                    info = path.lstat()
                    name = path.relative_to(self.path)
                    if self._is_new(info) and not self._is_duplicate(name):
                        found.append(Output(name, info.st_size, info.st_mtime_ns, priority(path)))
        return found

    def read(self, name: Path, offset: int) -> bytes:
        """Read one chunk of a file, starting at `offset`. Must run on the node that has the file."""
        with (self.path / name).open("rb") as file:
            file.seek(offset)
            return file.read(_CHUNK_BYTES)

    def _is_new(self, info: os.stat_result) -> bool:
        return stat.S_ISREG(info.st_mode) and info.st_ctime_ns >= self.started_ns

    def _is_duplicate(self, name: Path) -> bool:
        """Return whether a file in `output_dir/learner-N/` is identical to a new file in `output_dir/` itself."""
        shared = self.path.joinpath(*(part for part in name.parts if not _LEARNER_DIRECTORY.fullmatch(part)))
        if shared == self.path / name or not shared.exists():
            return False
        return self._is_new(shared.lstat()) and filecmp.cmp(shared, self.path / name, shallow=False)


def newest(outputs: Iterable[tuple[Workspace, Output]]) -> list[tuple[Workspace, Output]]:
    """Deduplicate output files by name, preferring files of the global model and then the most recently written."""
    in_order = sorted(outputs, key=lambda pair: (pair[1].priority, pair[1].written_ns))
    return list({output.name: (workspace, output) for workspace, output in in_order}.values())


def download(output: Output, read: Callable[[Path, int], bytes], destination: Path, replaced: Path) -> None:
    """Download one file into `destination`. If the transfer fails, any existing file is left unchanged.

    Args:
        output: The file to download.
        read: Function that calls `Workspace.read` on the node that has the file.
        destination: The local directory that corresponds to the node's working directory.
        replaced: Backup directory for an existing local file of the same name. The backup is needed because the file
            may not have been uploaded, in which case the script could not know that it was overwriting it.

    Raises:
        DiLoCoError: The remote file shrank during the transfer.
        OSError: The local file cannot be written.
    """
    target = destination / output.name
    created = [parent for parent in target.parents if not parent.exists()]
    target.parent.mkdir(parents=True, exist_ok=True)
    is_ignored = any((destination / parent / ".rayignore").exists() for parent in output.name.parents[:-1])
    if created and not is_ignored:  # a model would exceed Ray's upload limit at the next launch
        (created[-1] / ".rayignore").write_text("# Delete this file to upload this directory to Ray.\n*\n")
    partial = target.with_name(f".{target.name}.partial")
    try:
        with partial.open("wb") as file:
            while file.tell() < output.num_bytes:
                if not file.write(read(output.name, file.tell())):
                    raise DiLoCoError(f"{output.name} changed during the copy")
        # An earlier model's single file would take precedence over the shards that a new index lists.
        single_file = output.name.with_name(target.name.replace(".safetensors.index.json", ".safetensors"))
        for name in {output.name, single_file}:
            if (destination / name).is_file():
                (replaced / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.move(destination / name, replaced / name)
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)
