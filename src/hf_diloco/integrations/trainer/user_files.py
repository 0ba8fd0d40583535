"""Makes the user's files in ``output_dir`` available in ``output_dir/learner-N``, and protects the others."""

from __future__ import annotations

import contextlib
import filecmp
import itertools
import logging
import os
import re
import shutil
import uuid
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from hf_diloco.integrations.shared.results import locked, priority, replacing
from hf_diloco.integrations.trainer.directories import TRAINER_STATE, is_assigned
from hf_diloco.links.port.token import is_secret_file

if TYPE_CHECKING:
    from transformers import TrainingArguments

logger = logging.getLogger(__name__)

PER_LEARNER = re.compile(r"checkpoint-\d+|runs|wandb")
_SKIPPED_DIRECTORIES = re.compile(rf"\..*|learner-\d+.*|{PER_LEARNER.pattern}")
_NOT_MIRRORED = re.compile(rf"\..*|.*\.(safetensors|bin|pt|index\.json)|{re.escape(TRAINER_STATE)}")
_MODEL_SETTINGS = re.compile(r"(\w+_)?config\.json|tokenizer.*|chat_template.*")
_SAVED_WITH_MODEL = re.compile(
    r"\..*|.*\.(safetensors|index\.json)|(pytorch_model.*|adapter_model|training_args)\.bin|tokenizer.*|chat_template.*"
    rf"|((adapter|generation|\w*processor)_)?config\.json|{re.escape(TRAINER_STATE)}"
)
_MAX_MIRRORED_BYTES = 64 << 20  # for each top-level file, and for all subdirectories together
_MAX_NESTED_PATHS = 1000
_CLOCK_SLACK_SECONDS = 2.0  # start times of processes and modification times of files are rounded

_copies: dict[Path, int] = {}  # the modification times of the copies that this process made


def process_started_ns() -> float:
    """Return a modification time that separates the files of earlier processes from the files of this one."""
    return float(psutil.Process().create_time() - _CLOCK_SLACK_SECONDS) * 1e9


def mirror(args: TrainingArguments, *, recursive: bool = True) -> dict[Path, int]:
    """Copy user files from ``output_dir`` to the learner directory, where the script expects to find them.

    Ranks that do not save only add missing files, so that they can read them without waiting for rank 0.

    Returns:
        The modification time of each original that has a copy, by relative path.
    """
    own, mirrored = Path(args.output_dir or ".").absolute(), {}
    if not is_assigned(own):
        return {}
    started_ns = process_started_ns()
    for path in itertools.chain(own.parent.glob("*"), _nested_files(own.parent) if recursive else ()):
        with contextlib.suppress(OSError):  # the file belongs to another learner or user, or another rank copied it
            info, name = path.stat(), path.relative_to(own.parent)
            if not path.is_file() or _NOT_MIRRORED.fullmatch(path.name) or info.st_size > _MAX_MIRRORED_BYTES:
                continue
            is_earlier = info.st_mtime_ns < started_ns
            is_result = _MODEL_SETTINGS.fullmatch(path.name) if is_earlier else priority(path) > (0, 0)
            if not is_result and not is_secret_file(path):  # Trainer uploads the learner directory to the Hub
                _copy(path, own / name, info.st_mtime_ns, started_ns, may_replace=args.should_save)
                mirrored[name] = info.st_mtime_ns
    return mirrored


def back_up(own: Path, names: Iterable[Path]) -> None:
    """Keep a copy of the user files in ``output_dir`` that the given files, which were not mirrored, will replace."""
    for name in names:
        path = own.parent / name
        if _SAVED_WITH_MODEL.fullmatch(path.name) or not path.is_file():
            continue
        with locked(path.parent):
            if priority(path) == (0, 0) and not filecmp.cmp(path, own / name, shallow=False):
                backup = path.rename(path.with_name(f"{path.name}.{uuid.uuid4().hex[:8]}.bak"))
                logger.warning("%s replaces a file that was not copied to %s. It is kept as %s.", path, own, backup)


def _copy(source: Path, target: Path, written_ns: int, started_ns: float, *, may_replace: bool) -> None:
    """Copy a file that was last written at ``written_ns``, unless the script has changed an earlier copy."""
    if target.exists():
        copied_ns = target.stat().st_mtime_ns
        is_unchanged = copied_ns == _copies.get(target) or copied_ns < started_ns
        if not (may_replace and is_unchanged and copied_ns < written_ns):
            return
    target.parent.mkdir(parents=True, exist_ok=True)
    with replacing(target, move=os.replace if may_replace else os.link) as temporary:
        shutil.copy(source, temporary)
        os.utime(temporary, ns=(written_ns, written_ns))  # a later time would mark the copy as changed by the script
    _copies[target] = written_ns


def _nested_files(root: Path) -> Iterator[Path]:
    """Yield a limited number of files from the subdirectories, shallowest first."""
    if Path.cwd().is_relative_to(root.resolve()):  # the subdirectories are the user's project
        return
    num_bytes = 0
    for path in itertools.islice(_nested_paths(root), _MAX_NESTED_PATHS):
        with contextlib.suppress(OSError):
            size = path.stat().st_size
            if path.is_file() and not _NOT_MIRRORED.fullmatch(path.name) and num_bytes + size <= _MAX_MIRRORED_BYTES:
                num_bytes += size
                yield path


def _nested_paths(root: Path) -> Iterator[Path]:
    directories = deque([root])
    while directories:
        directory = directories.popleft()
        with contextlib.suppress(OSError):
            # A run directory holds secrets, and Trainer uploads the learner directory to the Hub.
            if any((directory / name).exists() for name in ("tape.jsonl", "token", "certificate.pem")):
                continue
            for path in directory.iterdir():
                if path.is_dir() and not path.is_symlink() and not _SKIPPED_DIRECTORIES.fullmatch(path.name):
                    directories.append(path)
                if directory != root:
                    yield path
