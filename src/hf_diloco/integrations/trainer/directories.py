"""Manages the per-learner subdirectories of ``output_dir`` and finds checkpoints in them."""

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from transformers import TrainingArguments

REPLAY_OUTPUTS = "HF_DILOCO_REPLAY_OUTPUTS"  # replaces output_dir, so a replay never touches the original run's files
TRAINER_STATE = "trainer_state.json"  # the last file that Trainer writes to a checkpoint
# This directory holds the best checkpoint if it is another learner's, or if a later process reuses its step number.
KEPT_BEST = "_best"

_assigned: set[Path] = set()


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
    from hf_diloco.integrations.shared.learner_id import current_learner_id

    assigned = current_learner_id()
    return None if assigned is None else learner_directory(output_dir, assigned)


def use_learner_directory(args: TrainingArguments, learner_id: int | None) -> None:
    """Change ``args.output_dir`` and ``args.run_name`` to learner-specific values. Safe to call more than once."""
    shared = Path(args.output_dir or "tmp_trainer")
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
    if args.should_save:
        own.mkdir(parents=True, exist_ok=True)


def is_assigned(directory: Path) -> bool:
    """Return whether a directory is a learner subdirectory assigned by hf-diloco, not a path set by the script."""
    return directory in _assigned


def read_state(checkpoint: Path) -> dict[str, Any]:
    """Return Trainer's state in a checkpoint. It is empty if that is incomplete, or another node has moved it."""
    try:
        return dict(json.loads((checkpoint / TRAINER_STATE).read_bytes()))
    except (OSError, ValueError):
        return {}


def newest_checkpoint(directory: Path, *, written_after_ns: int = -1) -> str | None:
    """Return the complete Trainer checkpoint with the highest step, or None."""
    found = []
    for state in directory.glob(f"checkpoint-*/{TRAINER_STATE}"):
        try:
            if isinstance(json.loads(state.read_bytes()), dict) and state.stat().st_mtime_ns > written_after_ns:
                found.append((int(state.parent.name.rpartition("-")[2]), state.parent))
        except (OSError, ValueError):  # the learner was killed while saving, or the name has no step
            continue
    return str(max(found)[1]) if found else None


@functools.cache
def redirect_get_last_checkpoint(trainer_utils: Any) -> None:
    """Make Transformers' ``get_last_checkpoint(output_dir)`` prefer this learner's newest complete checkpoint."""
    original: Callable[..., str | None] = trainer_utils.get_last_checkpoint

    @functools.wraps(original)
    def get_last_checkpoint(folder: str | os.PathLike[str]) -> str | None:
        own = current_learner_directory(folder)
        shared = Path(folder)
        if own is not None and (checkpoint := newest_checkpoint(own)):
            return checkpoint
        # A checkpoint directly in output_dir comes from training without hf-diloco, which the run continues.
        return original(shared.parent if own is not None and shared.name == own.name else folder)

    for module in list(sys.modules.values()):  # includes the modules that have imported the function by name
        names = getattr(module, "__dict__", {})
        if names.get("get_last_checkpoint") is original:
            names["get_last_checkpoint"] = get_last_checkpoint
