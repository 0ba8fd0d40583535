"""Saves checkpoints atomically and verifies their checksums when loading them.

Each checkpoint is a directory with a name such as ``step-00000123`` and the following contents::

    fragment-0000.safetensors ...  one file for each group of tensors
    constants.safetensors          frozen parameters and buffers
    changed.safetensors            the current values of those that training has changed, if any
    files/config.json ...          configuration and tokenizer files
    checkpoint.json                outer step, metadata, and the size and SHA-256 of each file (written last)
"""

import contextlib
import json
import logging
import os
import re
import shutil
import warnings
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from hf_diloco.errors import DiLoCoError, DiLoCoWarning
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.storage.files import (
    NotWrittenError,
    checksum_of,
    exists,
    flush,
    link_or_copy,
    undo_interrupted_replacements,
)
from hf_diloco.storage.migrations.checkpoints import migrate_checkpoint
from hf_diloco.storage.run_format import RUN_FORMAT

logger = logging.getLogger(__name__)

_INDEX = "checkpoint.json"
_FORMAT = 1
_PLAIN_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.+-]{0,200}")
_STEP_NAME = re.compile(r"step-([0-9]{8,})")
_VARIANT_NAME = re.compile(r"step-([0-9]{8,})-[0-9a-f]{16}")


@dataclass(frozen=True)
class Checkpoint:
    """The metadata and the small files of a checkpoint."""

    path: Path
    outer_step: int
    meta: dict[str, Any]
    files: dict[str, bytes]

    def load(self, group: str) -> dict[str, Tensor]:
        """Memory-map one group of tensors. Raise ``DiLoCoError`` if it is missing or unreadable."""
        return load_tensors(self.path / f"{group}.safetensors")


def load_tensors(path: Path) -> dict[str, Tensor]:
    """Memory-map the tensors of one file. Raise ``DiLoCoError`` if it cannot be read."""
    try:
        return load_file(path)
    except (OSError, SafetensorError) as error:
        raise DiLoCoError(f"{path} cannot be read: {error}") from error


def save_checkpoint(
    directory: Path,
    outer_step: int,
    groups: Iterable[tuple[str, Mapping[str, Tensor] | Path]],
    meta: Mapping[str, Any],
    files: Mapping[str, bytes],
    *,
    unchanged: Mapping[str, Path] | None = None,
) -> Path:
    """Write a checkpoint atomically and return its path. If this fails, earlier checkpoints are left unchanged.

    Args:
        directory: The run's checkpoint directory.
        outer_step: The step that the checkpoint is named after. An existing checkpoint for this step is replaced.
        groups: ``(name, tensors)`` pairs to save one at a time. ``tensors`` may be the path of a file to hard-link.
        meta: JSON-serializable metadata. It is serialized last, so it may be updated while ``groups`` is consumed.
        files: Additional files to save, as a mapping from file name to content.
        unchanged: A mapping from group name to an earlier checkpoint from which the group's file is hard-linked.

    Raises:
        DiLoCoError: If the disk is full or not writable, or if a file or group name is invalid.
    """
    for name in files:
        check_plain_name(name)
    target = directory / step_name(outer_step)
    temporary = directory / f".{target.name}.{os.getpid()}"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        _remove_leftovers(directory)
        (temporary / "files").mkdir(parents=True)
        checksums = {}
        for group, earlier in (unchanged or {}).items():
            name = f"{group}.safetensors"
            link_or_copy(earlier / name, temporary / name)
            checksums[name] = json.loads((earlier / _INDEX).read_text(encoding="utf-8"))["files"][name]
        for group, values in groups:
            check_plain_name(group)
            if isinstance(values, Path):
                link_or_copy(values, temporary / f"{group}.safetensors")
            else:
                _save_tensors(temporary / f"{group}.safetensors", values)
        for name, content in files.items():
            (temporary / "files" / name).write_bytes(content)
        for path in sorted(temporary.rglob("*")):
            if path.is_file() and (name := str(path.relative_to(temporary))) not in checksums:
                checksums[name] = _checksum(path)
        _write_index(temporary / _INDEX, outer_step, meta, checksums)
        replace_directory(temporary, target)
    except BaseException as error:
        shutil.rmtree(temporary, ignore_errors=True)
        if not isinstance(error, OSError | SafetensorError):
            raise
        raise NotWrittenError(
            f"The checkpoint {target} could not be written: {error}. Earlier checkpoints are intact. "
            "Free disk space or check the permissions."
        ) from error
    return target


def replace_meta(checkpoint: Checkpoint, meta: dict[str, Any]) -> Checkpoint:
    """Replace a checkpoint's metadata atomically. Raise ``DiLoCoError`` if it cannot be written."""
    outer_step, checksums, _ = _read_index(checkpoint.path)
    temporary = checkpoint.path / f".{_INDEX}"
    try:
        _write_index(temporary, outer_step, meta, checksums)
        flush(temporary)
        temporary.replace(checkpoint.path / _INDEX)
        flush(checkpoint.path)
    except OSError as error:
        raise DiLoCoError(f"The checkpoint {checkpoint.path} could not be updated and is intact: {error}") from error
    return replace(checkpoint, meta=meta)


def read_meta(path: Path) -> dict[str, Any]:
    """Return a checkpoint's metadata without verifying its files. Raise ``DiLoCoError`` if the index is invalid."""
    return _read_index(path)[2]


def _write_index(path: Path, outer_step: int, meta: Mapping[str, Any], checksums: Mapping[str, Any]) -> None:
    formats = {"format": _FORMAT, "run_format": RUN_FORMAT}
    index = {**formats, "outer_step": outer_step, "meta": dict(meta), "files": checksums}
    path.write_text(json.dumps(index, indent=2, default=msgspec.to_builtins) + "\n", encoding="utf-8")


def _read_index(path: Path) -> tuple[int, dict[str, Any], dict[str, Any]]:
    index_path = path / _INDEX
    try:
        index = json.loads(index_path.read_text(encoding="utf-8"))
        kind = index["format"]
        outer_step = int(index["outer_step"])
        checksums = dict(index["files"])
        meta = migrate_checkpoint(index)
    except FileNotFoundError:
        raise DiLoCoError(f"{path} is not a complete checkpoint: {_INDEX} is missing.") from None
    except (OSError, ValueError, KeyError, TypeError, msgspec.ValidationError) as error:
        raise DiLoCoError(f"{index_path} is broken ({type(error).__name__}: {error}).") from error
    if kind != _FORMAT:
        raise DiLoCoError(f"{index_path} has format {kind!r}; this release reads format {_FORMAT}.")
    if path.name != step_name(outer_step) and not _VARIANT_NAME.fullmatch(path.name):
        raise DiLoCoError(f"{path} holds the checkpoint of step {outer_step}. Rename it to {step_name(outer_step)}.")
    return outer_step, checksums, meta


def open_checkpoint(path: Path) -> Checkpoint:
    """Read a checkpoint without verifying its files. Raise ``DiLoCoError`` if the index is invalid."""
    outer_step, _, meta = _read_index(path)
    return Checkpoint(path, outer_step, meta, {file.name: file.read_bytes() for file in path.glob("files/*")})


def load_checkpoint(path: Path) -> Checkpoint:
    """Read a checkpoint and verify its files. Raise ``DiLoCoError`` if one is missing, truncated or modified."""
    outer_step, checksums, meta = _read_index(path)
    files: dict[str, bytes] = {}
    for name, expected in checksums.items():
        file = path / name
        try:
            if (found := _checksum(file)) != expected:
                raise DiLoCoError(f"{file} is broken: expected {expected}, found {found}.")
            if name.startswith("files/"):
                files[name.removeprefix("files/")] = file.read_bytes()
        except OSError as error:
            raise DiLoCoError(f"{file} cannot be read: {error}") from error
    return Checkpoint(path=path, outer_step=outer_step, meta=meta, files=files)


def latest_checkpoint(directory: Path, *others: Path) -> Checkpoint | None:
    """Return the latest intact checkpoint in ``directory`` or in ``others``, or ``None`` if they have no checkpoints.

    Damaged checkpoints are skipped with a :class:`DiLoCoWarning`. If all are damaged, ``DiLoCoError`` is raised.
    """
    last_error: DiLoCoError | None = None
    paths = sorted((path for kind in (*others, directory) for path in checkpoint_paths(kind)), key=_recency)
    for path in reversed(paths):
        try:
            return load_checkpoint(path)
        except DiLoCoError as error:
            last_error = error
            if path != paths[0]:
                warnings.warn(f"{error} Falling back to the previous checkpoint.", DiLoCoWarning, stacklevel=2)
    if last_error is not None:
        raise DiLoCoError(
            f"{directory} has no complete checkpoint. Last error: {last_error} Restore one from a backup, or start a "
            "new run in another --run-dir. If the learners resume from their own checkpoints, the new run continues "
            "from those."
        )
    return None


def _recency(path: Path) -> tuple[int, int]:
    """Order checkpoints by their last fork and then by step, so that a rollback supersedes the steps that it undoes."""
    step = int(path.name.removeprefix("step-"))
    try:
        return msgspec.convert(read_meta(path)["facts"]["ancestry"], Ancestry).first_incarnation, step
    except DiLoCoError, KeyError, TypeError, msgspec.ValidationError:
        return 0, step  # It has no ancestry, or damage that loading it reports.


def step_name(outer_step: int) -> str:
    """Return the checkpoint directory name for a global step."""
    return f"step-{outer_step:08d}"


def checkpoint_paths(directory: Path) -> list[Path]:
    """Return the checkpoints in ``directory``, oldest first."""
    return list(checkpoints_by_step(directory).values())


def checkpoints_by_step(directory: Path) -> dict[int, Path]:
    """Return the checkpoints in ``directory`` by step, oldest first. Other entries are ignored."""
    found = [(_STEP_NAME.fullmatch(path.name), path) for path in directory.glob("step-*")]
    return dict(sorted((int(name[1]), path) for name, path in found if name))


def checkpoints_with_variants(directory: Path) -> list[tuple[int, Path]]:
    """Return the step and the path of each checkpoint in ``directory``, followed by those of the variants.

    Several merges can have the same step, and a rollback or a restore repeats steps. A *variant* is a further
    checkpoint of a step, whose name ends with the digest of its weights.
    """
    found = [(_VARIANT_NAME.fullmatch(path.name), path) for path in directory.glob("step-*-*")]
    return [*checkpoints_by_step(directory).items(), *sorted((int(name[1]), path) for name, path in found if name)]


def delete_checkpoint(path: Path) -> bool:
    """Delete a checkpoint, and return whether it is gone. A crash leaves no part of it visible."""
    hidden = path.with_name(f".{path.name}.deleted.{os.getpid()}")
    try:
        path.rename(hidden)
        shutil.rmtree(hidden)
    except OSError as error:
        logger.warning("The old checkpoint %s cannot be deleted: %s", path, error)
    return not exists(path)


def prune_checkpoints(directory: Path, keep: int) -> None:
    """Delete all but the newest ``keep`` checkpoints, and log a warning if one cannot be deleted."""
    for path in checkpoint_paths(directory)[:-keep]:
        delete_checkpoint(path)


def check_plain_name(name: str) -> None:
    """Raise ``DiLoCoError`` if a file name from a learner could escape its directory."""
    if not _PLAIN_NAME.fullmatch(name):
        raise DiLoCoError(f"{name[:80]!r} is not a plain file name (letters, digits and _ . + - only)")


def replace_directory(temporary: Path, target: Path) -> None:
    """Sync ``temporary`` to disk and rename it to ``target``. After an ``OSError``, this can be repeated.

    An existing ``target`` is moved aside first. If the process crashes between the two renames, both directories
    remain on disk under hidden names. If ``target`` is a symbolic link, only the link is replaced.
    """
    for path in [*temporary.rglob("*"), temporary]:
        flush(path)
    old = target.with_name(f".{target.name}.old.{os.getpid()}")
    if os.path.lexists(target):
        _remove(old)  # left by an attempt whose last sync has failed
        target.rename(old)
    try:
        temporary.rename(target)
    except OSError:
        if os.path.lexists(old):
            old.rename(target)
        raise
    flush(target.parent)
    _remove(old)


def _remove(path: Path) -> None:
    """Delete what can be deleted of a directory, without following a link."""
    with contextlib.suppress(OSError):
        path.unlink()
    shutil.rmtree(path, ignore_errors=True)


def _remove_leftovers(directory: Path) -> None:
    """Clean up after a process that was killed during :func:`save_checkpoint`."""
    undo_interrupted_replacements(directory)
    for leftover in directory.glob(".step-*"):
        shutil.rmtree(leftover)


def _save_tensors(path: Path, values: Mapping[str, Tensor]) -> None:
    addresses: set[int] = set()
    unshared = {}
    for name, value in values.items():
        value = value.detach().contiguous()
        if value.data_ptr() in addresses:
            value = torch.clone(value)  # safetensors accepts adjacent views, but not the same memory twice
        if value.numel():
            addresses.add(value.data_ptr())
        unshared[name] = value
    save_file(unshared, path, metadata={"format": "pt"})


def _checksum(path: Path) -> dict[str, Any]:
    return {"sha256": checksum_of(path), "size_bytes": path.stat().st_size}
