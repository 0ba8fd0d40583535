"""Manages the per-learner subdirectories of ``output_dir`` and finds checkpoints in them."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hf_diloco.integrations.shared.setup.script_objects import all_instances
from hf_diloco.integrations.trainer.saving.empty_check import requires_empty_directory

if TYPE_CHECKING:
    from transformers import TrainingArguments

REPLAY_OUTPUTS = "HF_DILOCO_REPLAY_OUTPUTS"  # replaces output_dir, so a replay never touches the original run's files
TRAINER_STATE = "trainer_state.json"  # the last file that Trainer writes to a checkpoint
# This directory holds the best checkpoint if it is another learner's, or if a later process reuses its step number.
KEPT_BEST = "_best"

# The directories of learners, with their hidden variants, and the best model of `--eval-every`.
_MADE_BY_LEARNERS = re.compile(r"\.?(learner-\d+.*|best)")

_assigned: set[Path] = set()
_cleared: set[Path] = set()  # by `_clear_for_restart`, until `use_learner_directory` restores them
_hidden: dict[Path, set[str]] = {}  # the names that it has hidden in each, until the learner joins


def learner_directory(output_dir: str | os.PathLike[str], learner_id: int | str | None) -> Path:
    """Return the learner's directory, given either that directory or the script's ``output_dir``."""
    directory = Path(os.environ.get(REPLAY_OUTPUTS) or output_dir)
    name = f"learner-{learner_id}"
    return directory if directory.name == name else directory / name


def current_learner_directory(output_dir: str | os.PathLike[str]) -> Path | None:
    """Return the output directory of this process's learner, or None outside a run."""
    if given := os.environ.get("HF_DILOCO_LEARNER_ID"):
        return learner_directory(output_dir, given) if os.environ.get("HF_DILOCO_SYNCER") else None
    # Every process of a launched learner imports this module, and those have their id already.
    from hf_diloco.integrations.shared.setup.learner_id import current_learner_id

    assigned = current_learner_id()
    return None if assigned is None else learner_directory(output_dir, assigned)


def use_learner_directory(args: TrainingArguments, learner_id: int | None) -> None:
    """Change ``args.output_dir`` and ``args.run_name`` to learner-specific values. Safe to call more than once."""
    shared = Path(args.output_dir or "tmp_trainer")
    if shared.absolute() in _cleared:
        shared = shared.parent
    own = learner_directory(shared, learner_id)
    if own == shared:
        return
    name = args.run_name or shared.absolute().name
    if "wandb" in (args.report_to or ()):
        os.environ.setdefault("WANDB_RUN_GROUP", name)
    args.run_name = f"{name}-{own.name}"
    args.hub_model_id = args.hub_model_id or shared.absolute().name  # Trainer derives the default from output_dir
    args.output_dir = str(own)
    _assigned.add(own.absolute())
    if args.should_save or own.absolute() in _cleared:
        own.mkdir(parents=True, exist_ok=True)
    _cleared.discard(own.absolute())
    _move_contents(_set_aside(own), own)
    with contextlib.suppress(OSError):
        _set_aside(own).rmdir()


def script_outputs(args: TrainingArguments) -> tuple[str, ...]:
    """Return the directory and the names of Trainer's outputs, also as they were before ``use_learner_directory``."""
    own = Path(args.output_dir or "tmp_trainer")
    run_name = (args.run_name or "").removesuffix(f"-{own.name}")
    shared = own.parent if is_assigned(own.absolute()) else own
    return tuple(filter(None, (str(own), str(shared), run_name, args.hub_model_id)))


def is_assigned(directory: Path) -> bool:
    """Return whether a directory is a learner subdirectory assigned by hf-diloco, not a path set by the script."""
    return directory in _assigned


def run_marker(own: Path) -> Path:
    """Return the file that names the run of a learner's directory. It is outside, because scripts list that."""
    return own.with_name(f".{own.name}-run")


def take_hidden(own: Path) -> list[Path] | None:
    """Return the entries that were hidden from the script's check, or None if the check saw the real directory."""
    if own.absolute() not in _hidden:
        return None
    aside = _set_aside(own)  # An entry is still there if its name was used again.
    return [aside / name if (aside / name).exists() else own / name for name in _hidden.pop(own.absolute())]


def read_state(checkpoint: Path) -> dict[str, Any]:
    """Return Trainer's state in a checkpoint. It is empty if that is incomplete, or another node has moved it."""
    try:
        return dict(json.loads((checkpoint / TRAINER_STATE).read_bytes()))
    except OSError, ValueError:
        return {}


def checkpoints_in(directory: Path) -> list[Path]:
    """Return the checkpoints of a directory, without the links between ``output_dir`` and a learner's directory."""
    return [path for path in directory.glob("checkpoint-*") if not (is_linked(path, directory) or is_published(path))]


def is_published(path: Path) -> bool:
    """Return whether a path in ``output_dir`` is a link to the last checkpoint of a learner."""
    return path.is_symlink() and path.readlink().full_match("learner-*/checkpoint-*")


def is_linked(path: Path, own: Path) -> bool:
    """Return whether a path in a learner's directory is a link to the same name in ``output_dir``."""
    return path.is_symlink() and path.resolve() == (own.parent / path.relative_to(own)).resolve()


def newest_checkpoint(directory: Path, *, written_after_ns: int = -1) -> str | None:
    """Return the complete Trainer checkpoint with the highest step, or None."""
    found = []
    for checkpoint in checkpoints_in(directory):
        state = checkpoint / TRAINER_STATE
        try:
            if isinstance(json.loads(state.read_bytes()), dict) and state.stat().st_mtime_ns > written_after_ns:
                found.append((int(checkpoint.name.rpartition("-")[2]), checkpoint))
        except OSError, ValueError:  # the learner was killed while saving, or the name has no step
            continue
    return str(max(found)[1]) if found else None


@functools.cache
def redirect_get_last_checkpoint(trainer_utils: Any) -> None:
    """Make Transformers' ``get_last_checkpoint(output_dir)`` prefer this learner's newest complete checkpoint."""
    original: Callable[..., str | None] = trainer_utils.get_last_checkpoint

    @functools.wraps(original)
    def get_last_checkpoint(folder: str | os.PathLike[str]) -> str | None:
        own = current_learner_directory(folder)
        if own is None:
            return original(folder)
        if checkpoint := newest_checkpoint(own):
            return checkpoint
        shared = Path(folder)
        # A checkpoint directly in output_dir comes from training without hf-diloco, which the run continues.
        searched = shared.parent if shared.name == own.name else folder
        checkpoint = original(searched)
        if checkpoint is not None and is_published(Path(checkpoint)):
            checkpoint = newest_checkpoint(Path(searched))
        if checkpoint is None and own.parent == shared and not is_assigned(own.absolute()):
            _clear_for_restart(own)
        return checkpoint

    for module in list(sys.modules.values()):  # includes the modules that have imported the function by name
        names = getattr(module, "__dict__", {})
        if names.get("get_last_checkpoint") is original:
            names["get_last_checkpoint"] = get_last_checkpoint


def _clear_for_restart(own: Path) -> None:
    """Hide what learners have left in ``output_dir`` from a script that has found no checkpoint there.

    Many scripts go on to refuse an ``args.output_dir`` that is not empty. The directories of other learners may be in
    use, so such a script already gets this learner's directory, whose files are set aside until the Trainer exists.
    Other scripts keep their ``output_dir``, from which they may derive paths of their own.
    """
    entries = list(own.parent.iterdir())
    if not (any(path.match("learner-*") for path in entries) and all(map(_is_made_by_learners, entries))):
        return
    _cleared.add(own.absolute())
    arguments = _arguments_with(own.parent) if requires_empty_directory() else []
    with contextlib.suppress(OSError):  # It has files, or another rank was faster.
        if not arguments:
            own.rmdir()
            run_marker(own).unlink()
            return
        _hidden[own.absolute()] = {path.name for directory in (own, _set_aside(own)) for path in directory.glob("*")}
        own.mkdir(exist_ok=True)
        _move_contents(own, _set_aside(own))
        for args in arguments:
            args.hub_model_id = args.hub_model_id or own.parent.absolute().name
            args.output_dir = str(own)


def _is_made_by_learners(path: Path) -> bool:
    """Return whether a path belongs to learners, or is a directory, such as that of a tracker, with only such paths."""
    if _MADE_BY_LEARNERS.fullmatch(path.name) or is_published(path):
        return True
    names = [child.name for child in path.glob("*")]
    return bool(names) and all(map(_MADE_BY_LEARNERS.fullmatch, names))


def _arguments_with(output_dir: Path) -> list[TrainingArguments]:
    """Find the script's arguments. ``get_last_checkpoint`` is given only their path."""
    from transformers import TrainingArguments

    arguments = all_instances(TrainingArguments)
    return [args for args in arguments if Path(getattr(args, "output_dir", None) or "tmp_trainer") == output_dir]


def _set_aside(own: Path) -> Path:
    return own.with_name(f".{own.name}-earlier")


def _move_contents(source: Path, target: Path) -> None:
    """Move the entries of a directory, without replacing any. Several ranks may do this at once."""
    with contextlib.suppress(FileNotFoundError):
        for path in list(source.iterdir()):
            target.mkdir(exist_ok=True)
            with contextlib.suppress(FileNotFoundError):
                if not os.path.lexists(target / path.name):
                    path.rename(target / path.name)
