"""Tells the user's files in ``output_dir`` from results, and links them into ``output_dir/learner-N``."""

from __future__ import annotations

import contextlib
import filecmp
import logging
import os
import re
import shutil
import uuid
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from hf_diloco.integrations.shared.position import GONE_BACK
from hf_diloco.integrations.shared.saving.results import locked
from hf_diloco.integrations.trainer.saving.directories import (
    KEPT_BEST,
    checkpoints_in,
    is_assigned,
    is_linked,
    newest_checkpoint,
    run_marker,
    take_hidden,
)
from hf_diloco.integrations.trainer.saving.empty_check import requires_empty_directory
from hf_diloco.learner.result_record import RECORD, priority
from hf_diloco.links.port.token import is_secret_file
from hf_diloco.storage.files import link_tree

if TYPE_CHECKING:
    from transformers import TrainingArguments

logger = logging.getLogger(__name__)

PER_LEARNER = re.compile(rf"checkpoint-\d+|runs|wandb|{GONE_BACK}|{KEPT_BEST}")
_SAVED_WITH_MODEL = re.compile(
    r".*\.(safetensors|index\.json)|tokenizer.*|chat_template.*|trainer_state\.json"
    r"|(pytorch_model.*|adapter_model|training_args)\.bin|((adapter|generation|\w*processor)_)?config\.json"
)
_NOT_LINKED = re.compile(
    rf"\..*|learner-\d+.*|{PER_LEARNER.pattern}|{_SAVED_WITH_MODEL.pattern}|(all|train|eval)_results\.json"
    r"|.*\.[0-9a-f]{8}\.bak"
)
_IN_RUN_DIRECTORY = ("tape.jsonl", "token", "certificate.pem")
_IN_RESULT_DIRECTORY = (RECORD, "config.json", "adapter_config.json")
_CLOCK_SLACK_SECONDS = 2.0  # start times of processes and modification times of files are rounded


def process_started_ns() -> float:
    """Return a modification time that separates the files of earlier processes from the files of this one."""
    return float(psutil.Process().create_time() - _CLOCK_SLACK_SECONDS) * 1e9


def link_user_files(args: TrainingArguments, *, recursive: bool = True) -> None:
    """Link the user's files in ``output_dir`` into the learner's directory, where the script looks for them.

    Results are not linked, because a save must not write through a link. Neither are secrets, because Trainer uploads
    the learner's directory to the Hub.
    """
    own, started_ns = Path(args.output_dir or ".").absolute(), process_started_ns()
    if recursive:
        _link_checkpoints(args)
    pending = list(own.parent.glob("*")) if is_assigned(own) else []
    while pending:
        path = pending.pop()
        link = own / path.relative_to(own.parent)
        if _NOT_LINKED.fullmatch(path.name) or link.is_symlink():
            continue
        with contextlib.suppress(OSError):  # the file belongs to another user, or another rank has linked it
            if not path.is_dir():
                is_result = path.stat().st_mtime_ns >= started_ns and priority(path) > (0, 0)
                if not (link.exists() or is_result or is_secret_file(path)):
                    _link(path, link)
            elif recursive and not _contains(path, _IN_RUN_DIRECTORY):
                if not (link.exists() or _contains(path, _IN_RESULT_DIRECTORY)):
                    _link(path, link)
                elif not path.is_symlink():
                    pending.extend(path.iterdir())


def _link_checkpoints(args: TrainingArguments) -> None:
    """Show the checkpoints of training without hf-diloco to a script that searches ``args.output_dir`` by itself."""
    own = Path(args.output_dir or ".").absolute()
    if is_assigned(own) and newest_checkpoint(own) is None:
        for path in checkpoints_in(own.parent):
            with contextlib.suppress(OSError):  # The file system has no symbolic links.
                _link(path, own / path.name)


def unlink_checkpoints(args: TrainingArguments) -> None:
    """Remove the links to the checkpoints in ``output_dir``, so that a save cannot write through a link."""
    own = Path(args.output_dir or ".").absolute()
    for path in own.glob("checkpoint-*"):
        with contextlib.suppress(OSError):  # Another rank was faster.
            if is_linked(path, own):
                path.unlink()


def back_up(own: Path, names: Iterable[Path]) -> None:
    """Keep the user's files in ``output_dir`` that the given files of a learner will replace, as ``NAME.*.bak``.

    The script may have meant to append to such a file, and could not because it was not linked.
    """
    for name in names:
        path = own.parent / name
        if _SAVED_WITH_MODEL.fullmatch(path.name):
            continue
        with locked(path.parent):
            if path.is_file() and priority(path) == (0, 0) and not filecmp.cmp(path, own / name, shallow=False):
                backup = path.rename(path.with_name(f"{path.name}.{uuid.uuid4().hex[:8]}.bak"))
                logger.warning("The script's output replaces %s. The earlier file is kept as %s.", path, backup.name)


def claim_directory(args: TrainingArguments, run_id: str) -> None:
    """Mark a learner's directory with its run, and keep the files of another run that the script's check has not seen.

    The run is unknown during that check. Stopping now would be wrong for a script with an option that skips the check.
    """
    own = Path(args.output_dir or ".")
    hidden, marker = take_hidden(own), run_marker(own.absolute())
    if not (args.should_save and is_assigned(own.absolute()) and requires_empty_directory()):
        return
    is_foreign = hidden is not None and marker.exists() and marker.read_text() not in (run_id, "")
    paths, best = [path for path in hidden or () if path.name != GONE_BACK], marker.with_name("best")
    if is_foreign and (paths or best.is_dir()):
        kept = own / GONE_BACK / f"run.{uuid.uuid4().hex[:8]}"
        kept.mkdir(parents=True)
        for path in paths:
            with contextlib.suppress(FileNotFoundError):  # Another node has moved it.
                path.rename(kept / path.name)
        if best.is_dir():
            link_tree(best, kept / best.name)  # Other learners may be using it.
        logger.warning("%s was not empty, but held the files of another run. They are kept in %s.", own, kept)
    with contextlib.suppress(OSError):  # A full disk must not keep the learner from training.
        marker.write_text(run_id)


def result_files(own: Path) -> dict[Path, int]:
    """Return the modification times of a learner's files by relative path, except checkpoints, logs and links."""
    found = {}
    for entry in own.glob("*"):
        if not PER_LEARNER.fullmatch(entry.name) and not is_linked(entry, own):
            for path in filter(Path.is_file, [entry, *entry.rglob("*")]):
                with contextlib.suppress(FileNotFoundError):  # a temporary file of another rank
                    if path.name != RECORD and not is_linked(path, own):
                        found[path.relative_to(own)] = path.stat().st_mtime_ns
    return found


def _contains(directory: Path, names: tuple[str, ...]) -> bool:
    return any((directory / name).exists() for name in names)


def _link(path: Path, link: Path) -> None:
    link.parent.mkdir(parents=True, exist_ok=True)
    try:
        link.symlink_to(os.path.relpath(path.parent.resolve() / path.name, link.parent.resolve()))
    except OSError:
        if not os.path.lexists(link):  # the file system has no symbolic links
            shutil.copy2(path, link)
