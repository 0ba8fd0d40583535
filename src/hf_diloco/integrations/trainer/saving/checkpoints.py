"""Utilities for finding, loading and saving the Trainer checkpoints of a learner."""

import json
import logging
import warnings
from pathlib import Path
from typing import Any, cast

import torch
from safetensors import safe_open
from torch.distributed.fsdp import FSDPModule
from transformers import PreTrainedModel, Trainer, TrainerState, trainer_utils
from transformers.trainer import OPTIMIZER_NAME
from transformers.utils import SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME

from hf_diloco.errors import DiLoCoError, DiLoCoWarning
from hf_diloco.integrations.shared.membership import Membership, inner_optimizer
from hf_diloco.integrations.shared.position import (
    keep_copy,
    keep_unmerged,
    relation_of,
    set_aside,
    shared_with_parent_error,
)
from hf_diloco.integrations.trainer.saving.directories import (
    TRAINER_STATE,
    checkpoints_in,
    current_learner_directory,
    newest_checkpoint,
    read_state,
    redirect_get_last_checkpoint,
)
from hf_diloco.learner.model.stored import local_shard
from hf_diloco.learner.optimizer.warm_up import has_optimizer_state
from hf_diloco.protocol.ancestry import Relation
from hf_diloco.storage.checkpoint import replace_directory
from hf_diloco.storage.migrations.learner_checkpoints import migrate_position

logger = logging.getLogger(__name__)

_POSITION = "hf-diloco data"  # in the stateful_callbacks of trainer_state.json

# A learner that was started without the runner can look for its checkpoint before it creates the callback, and
# can set its variables after this import. Outside a run, the function behaves as before.
redirect_get_last_checkpoint(trainer_utils)


def last_checkpoint(output_dir: str) -> str | None:
    """Find the checkpoint that this learner should resume from.

    Incomplete checkpoints are skipped. Checkpoints older than the file written by ``trainer.save_state()`` at the end
    of training are also skipped, so that rerunning a finished script starts training from scratch.

    Args:
        output_dir: The script's output directory, or the learner's subdirectory (``trainer.args.output_dir``).

    Returns:
        The path of the newest usable checkpoint, or None if there is none.

    Example:
        ``trainer.train(resume_from_checkpoint=last_checkpoint(trainer.args.output_dir))``
    """
    given = Path(output_dir)
    own = current_learner_directory(given) or given
    for directory in [own] if own.name == given.name else [own, given]:
        ended = directory / TRAINER_STATE
        ended_ns = ended.stat().st_mtime_ns if ended.exists() else 0
        if checkpoint := newest_checkpoint(directory, written_after_ns=ended_ns):
            return checkpoint
    return None


def saved_position(state: TrainerState) -> dict[str, Any]:
    """Return the position in the run that Trainer saves with its checkpoints, as a dict to update after each step.

    ``from_step`` is the global step at which the learner took its first step. See ``shared.position`` for the others.
    """
    stored = cast(dict[str, dict[str, Any]], state.stateful_callbacks)
    saved = stored.setdefault(_POSITION, {})
    migrate_position(saved, stored, state.global_step)
    saved.setdefault("global_step", state.global_step)  # in a checkpoint from plain training
    return saved


def position_in(stored_state: dict[str, Any]) -> dict[str, Any]:
    """Return the position in the contents of a ``trainer_state.json``. It is empty after plain training."""
    return dict(stored_state.get("stateful_callbacks", {}).get(_POSITION, {}))


def last_position(trainer: Trainer) -> dict[str, Any]:
    """Return the position in the checkpoint that Trainer resumed from or, if it did not, in the last one it saved."""
    if trainer.state.global_step:
        return saved_position(trainer.state)
    stored = _stored_positions(Path(trainer.args.output_dir or "."))
    return max((saved for _, saved in stored.values()), key=lambda saved: saved.get("global_step", 0), default={})


def load_own_checkpoint(trainer: Trainer, member: Membership) -> bool:
    """Load the optimizer from this learner's last checkpoint of the run, if no summary can replace its state.

    The weights are loaded too, so that the optimizer's copies of them are recognized. The caller must then restore the
    global parameters. Call this on all ranks, while joining. It returns whether a checkpoint was loaded.
    """
    optimizer = inner_optimizer(trainer.optimizer)
    is_sharded = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled or is_split_at_load(trainer.model)
    is_needed = not (is_sharded or member.learner.optimizer_state.num_bytes or has_optimizer_state(optimizer))
    stored = _stored_positions(Path(trainer.args.output_dir or ".")) if is_needed else {}
    usable = [
        (saved["global_step"], str(path))
        for path, (_, saved) in stored.items()
        if saved.get("run_key") == member.learner.run_key != "" and (path / OPTIMIZER_NAME).is_file()
    ]
    _, checkpoint = max(usable, default=(0, ""))
    # A node may lack the checkpoint, and all ranks need the same state.
    if len(set(member.data.gather(Path(checkpoint).name))) > 1 or not checkpoint:
        return False
    logger.info("%s loads the optimizer from %s", member, checkpoint)
    trainer._load_from_checkpoint(checkpoint)
    rates = [group["lr"] for group in optimizer.param_groups]
    optimizer.load_state_dict(torch.load(Path(checkpoint, OPTIMIZER_NAME), map_location="cpu", weights_only=True))
    for group, rate in zip(optimizer.param_groups, rates, strict=True):
        group["lr"] = rate  # The scheduler has not moved yet.
    return True


def protect_checkpoints(trainer: Trainer, member: Membership, first_step: int) -> None:
    """Keep this learner's checkpoints of other histories from being overwritten, deleted or, if undone, resumed.

    A checkpoint that is ahead of the run is kept too. ``first_step`` is the count at which Trainer continues.

    Raises:
        ConfigError: The output directory holds checkpoints of the run that this one was branched from.
        DiLoCoError: A checkpoint of another history can be neither moved nor copied.
    """
    state = trainer.state
    own = Path(trainer.args.output_dir or ".")
    _check_not_parents(own, member)
    ahead = last_position(trainer).get("work") if member.learner.is_checkpoint_ahead else None
    for checkpoint, (step, saved) in _stored_positions(own).items():
        if ahead and saved.get("work") == ahead:
            keep_unmerged(checkpoint, saved)
        relation = relation_of(saved, member)
        if relation is Relation.OWN or not trainer.args.should_save:
            continue
        try:
            # Trainer overwrites only later steps, and a restarted script may ask for this path again.
            if relation is Relation.FOREIGN and step <= state.global_step:
                keep_copy(checkpoint, saved, is_resumed=step >= min(first_step, state.global_step))
            else:
                set_aside(checkpoint, checkpoint, relation)
        except OSError as error:
            if checkpoint.exists():  # else another node has moved it
                raise DiLoCoError(
                    f"{checkpoint} is not part of this run, and could not be set aside: {error}. Trainer could "
                    "overwrite or delete it. Move it elsewhere, or choose another output directory."
                ) from error
    if relation_of(saved_position(state), member) in (Relation.UNDONE, Relation.PARENT):
        state.best_metric = state.best_global_step = state.best_model_checkpoint = None  # not a model of this history


def _check_not_parents(own: Path, member: Membership) -> None:
    """Raise ``ConfigError`` if a branch shares the output directory, and so the saved model, with the original run."""
    if member.learner.ancestry.last("branch") is None:
        return
    # The learners of the original run may have had other ids.
    for directory in sorted(own.parent.glob("learner-*")) if own.match("learner-*") else [own]:
        for checkpoint, (_, saved) in _stored_positions(directory).items():
            if relation_of(saved, member) is Relation.PARENT:
                raise shared_with_parent_error(checkpoint)


def _stored_positions(directory: Path) -> dict[Path, tuple[int, dict[str, Any]]]:
    """Return Trainer's step and the position in the run of each checkpoint in a directory."""
    found = {}
    for checkpoint in checkpoints_in(directory):
        if state := read_state(checkpoint):
            found[checkpoint] = state.get("global_step", 0), position_in(state)
    return found


def keep_best(trainer: Trainer) -> None:
    """Replace ``output_dir/best`` with the current model. Call this on all ranks."""
    target = Path(trainer.args.output_dir or ".").parent / "best"
    aside = target.with_name(".best")
    trainer.save_model(str(aside))
    trainer.accelerator.wait_for_everyone()  # with ZeRO, every rank may write a part
    if trainer.args.should_save and aside.is_dir():
        replace_directory(aside, target)
    elif trainer.args.should_save:
        warnings.warn(
            f"Trainer.save_model wrote nothing to {target}, so only the syncer keeps the best global model. With FSDP, "
            "set fsdp_state_dict_type to FULL_STATE_DICT.",
            DiLoCoWarning,
            stacklevel=2,
        )


def is_split_at_load(model: Any) -> bool:
    """Return whether the model was sharded at load time by ``from_pretrained(distributed_config=...)``."""
    return isinstance(model, PreTrainedModel) and getattr(model, "is_distributed_loading_by_transformers", False)


def load_all(trainer: Trainer, checkpoint: str) -> None:
    """Load the checkpoint tensors that Trainer does not restore by itself.

    Trainer skips tensors whose checkpoint keys differ from their ``state_dict`` keys, such as MoE experts and vision
    towers. In that case, the checkpoint is loaded with ``from_pretrained`` and copied into the model. Trainer also
    cannot restore a model that was sharded at load time, so each rank loads its own shards in the same way.

    Raises:
        DiLoCoError: Some of the model's tensors are missing from the checkpoint.
    """
    model = trainer.model
    names = _names_in(Path(checkpoint))
    is_sharded = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled  # saved and loaded under the names in memory
    if not isinstance(model, PreTrainedModel):
        return
    layout = {"distributed_config": model.config.distributed_config} if is_split_at_load(model) else {}
    if not layout and (is_sharded or names <= model.state_dict().keys()):
        return
    logger.info("Loading %s with from_pretrained, because Trainer cannot load all of its tensors.", checkpoint)
    kind: Any = next(kind for kind in type(model).__mro__ if not issubclass(kind, FSDPModule))
    loaded = kind.from_pretrained(checkpoint, output_loading_info=True, **layout)
    whole, found = loaded
    if missing := sorted(found["missing_keys"]):
        raise DiLoCoError(
            f"{checkpoint} does not hold the whole model: {missing[0]!r} and {len(missing) - 1} other tensors are "
            "missing. Resume from a checkpoint of this model, or load it with from_pretrained and train without "
            "resume_from_checkpoint."
        )
    with torch.no_grad():
        values = whole.state_dict()
        for name, live in model.state_dict().items():
            local_shard(live).copy_(local_shard(values[name]))


def _names_in(checkpoint: Path) -> set[str]:
    """Return the tensor names in a checkpoint's model files, or an empty set for a PEFT checkpoint."""
    if (index := checkpoint / SAFE_WEIGHTS_INDEX_NAME).is_file():
        return set(json.loads(index.read_text())["weight_map"])
    if not (path := checkpoint / SAFE_WEIGHTS_NAME).is_file():
        return set()
    with safe_open(path, "pt") as file:
        return set(file.keys())
