"""Converts between a checkpoint and a position in the run, for both Trainer and Accelerate loops.

A checkpoint's position is a JSON object. A learner's checkpoint has ``global_step``, ``run_key``, the ``from_step`` at
which it first joined and, if the data is distributed, ``position`` and ``bookmark``. A run with known steps adds
``recipe_step``, ``recipe_batch_size`` and ``examples_per_count``. One from plain training has ``global_step``, and
either ``epochs_done`` or ``num_ranks``. ``work`` is described in ``learner.work_record``.

A learner that has already loaded an undone checkpoint clears its optimizer's state, if the optimizer is from
`torch.optim`.
"""

import logging
import math
import shutil
import uuid
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from hf_diloco.data.sources.source import Source
from hf_diloco.errors import ConfigError
from hf_diloco.integrations.shared.membership import Membership, inner_optimizer
from hf_diloco.learner.optimizer.joint import members_of
from hf_diloco.protocol.ancestry import Relation
from hf_diloco.protocol.recipe_batch import RecipePosition
from hf_diloco.storage.files import building, link_tree

logger = logging.getLogger(__name__)

GONE_BACK = "_gone-back"  # Trainer does not upload names that start with an underscore


def run_position(member: Membership) -> dict[str, Any]:
    """Return the learner's current position in the run."""
    position = {"position": member.position.num_read, "bookmark": member.feed.bookmark} if member.feed else {}
    if member.feed and member.feed.spec.can_regroup:  # a new run may count another number of positions per prompt
        position["num_copies"] = member.feed.spec.num_copies
    return {
        "global_step": member.learner.global_step,
        "run_key": member.learner.run_key,
        **position,
        **_recipe_entries(member),
    }


def _recipe_entries(member: Membership) -> dict[str, Any]:
    schedule = member.learner.schedule
    if not schedule.recipe_steps:
        return {}
    step = round(member.position.recipe_position, 6)
    size = int(schedule.recipe_batch) if member.division.step.num_examples else 0
    return {"recipe_step": step, "recipe_batch_size": size, "examples_per_count": int(schedule.examples_per_count)}


def take_recipe_position(saved: dict[str, Any]) -> RecipePosition | None:
    """Remove and return :func:`recipe_position`, so that a run whose steps are unknown saves no outdated one."""
    position = recipe_position(saved)
    for name in ("recipe_step", "recipe_batch_size", "examples_per_count"):
        saved.pop(name, None)
    return position


def recipe_position(saved: Mapping[str, Any]) -> RecipePosition | None:
    """Return the recipe's step and batch in a checkpoint's position, if it has them."""
    if "recipe_step" not in saved:
        return None
    return RecipePosition(saved["recipe_step"], saved["recipe_batch_size"], saved.get("examples_per_count", 1))


def checkpoint_position(member: Membership) -> dict[str, Any]:
    """Return :func:`run_position` and the unmerged steps. This may read the whole model, so call it only to save."""
    return {**run_position(member), "work": member.learner.work_record()}


def resumed(source: Source, saved: Mapping[str, Any], num_epochs: float | None) -> Source:
    """Add a checkpoint's position and the epochs to a training set."""
    spec = source.spec._replace(num_epochs=num_epochs, start=start_position(source, saved))
    return replace(source, spec=spec, bookmark=saved.get("bookmark", ""))


def start_position(source: Source, saved: Mapping[str, Any]) -> int:
    """Return the number of examples that a checkpoint was trained on. Plain training may have had other batch sizes."""
    if "position" in saved:
        return int(saved["position"] * source.spec.num_copies // saved.get("num_copies", source.spec.num_copies))
    spec, step = source.spec, saved.get("global_step", 0)
    scale = saved.get("num_ranks", source.num_ranks) / source.num_ranks
    step_size = round(spec.step_size * scale)
    if spec.epoch_size is None:
        return int(step * step_size)
    if saved.get("epochs_done"):
        epochs, fraction = divmod(saved["epochs_done"], 1)
        offset = math.ceil(round(fraction * spec.epoch_size / source.batch_size, 6)) * source.batch_size
    else:
        num_batches = (math.floor if source.drop_last else math.ceil)(spec.epoch_size / (source.batch_size * scale))
        epochs, steps = divmod(step, max(math.ceil(num_batches * source.batch_size / spec.step_size), 1))
        offset = steps * step_size
    return int(epochs * spec.epoch_size + min(offset, spec.epoch_size))


def relation_of(saved: Mapping[str, Any], member: Membership) -> Relation:
    """Return how the checkpoint with this position relates to the run that was just joined."""
    return member.learner.ancestry.relation(saved.get("run_key", ""), saved.get("global_step", 0))


def forget_rolled_back(saved: Mapping[str, Any], member: Membership, optimizer: Any) -> None:
    """Reset the optimizer if it was loaded from a checkpoint that a rollback has discarded. Call this after joining."""
    members = members_of(inner_optimizer(optimizer))
    # ZeRO and other wrappers expect their state to exist.
    can_clear = bool(members) and all(type(one).__module__.startswith("torch.optim.") for one in members)
    if relation_of(saved, member) is Relation.UNDONE and can_clear:
        for one in members:
            one.state.clear()
        member.learner.optimizer_state.begin_empty()
        logger.warning("%s. The restored state was from undone steps.", member.learner.optimizer_state.origin)


def set_aside(checkpoint: Path, part: Path, relation: Relation) -> None:
    """Move a checkpoint of another history, or a part of it, to where it is neither resumed nor overwritten."""
    target = checkpoint.parent / GONE_BACK / f"{checkpoint.name}.{uuid.uuid4().hex[:8]}"
    target.parent.mkdir(exist_ok=True)
    part.rename(target)
    is_undone = relation is Relation.UNDONE
    reason = "is newer than the step that the run was rolled back to" if is_undone else "belongs to another run"
    logger.warning("%s %s. It was moved to %s.", part, reason, target)


def keep_copy(checkpoint: Path, saved: Mapping[str, Any], *, is_resumed: bool = False) -> Path:
    """Copy a checkpoint of another run or stage to where it outlasts the deletion of old ones, and return the copy."""
    suffix = uuid.uuid5(uuid.NAMESPACE_OID, saved["run_key"]).hex[:8]  # the same after a restart
    target = checkpoint.parent / GONE_BACK / f"{checkpoint.name}.{suffix}"
    if not target.exists():
        keep = _copy_tree if is_resumed else link_tree  # a learner that takes no step saves under the same name
        keep(checkpoint, target)
        logger.info("%s belongs to another run or stage. A copy is kept in %s.", checkpoint, target)
    return target


def keep_unmerged(checkpoint: Path, saved: Mapping[str, Any]) -> None:
    """Keep a checkpoint that is ahead of the run. Even if the syncer has accepted its steps, their merge can fail."""
    suffix = uuid.uuid5(uuid.NAMESPACE_OID, saved.get("work", "")).hex[:8]  # the same after a restart
    target = checkpoint.parent / GONE_BACK / f"{checkpoint.name}.{suffix}"
    try:
        if not target.exists():
            _copy_tree(checkpoint, target)
    except OSError as error:
        logger.warning("%s is ahead of the run, and could not be copied: %s", checkpoint, error)
    else:
        logger.warning("%s is ahead of the run. A copy is kept in %s until you delete it.", checkpoint, target)


def _copy_tree(checkpoint: Path, target: Path) -> None:
    """Copy a checkpoint that may be saved again. A save writes into existing files, and so into their hard links."""
    try:
        with building(target) as temporary:
            shutil.copytree(checkpoint, temporary, dirs_exist_ok=True)
    except OSError:  # on a full disk, links still outlast the deletion of old checkpoints
        link_tree(checkpoint, target)


class _SharedWithParentError(ConfigError):
    """A branch was given the output directory of the original run. Restarting the learner does not help."""

    exit_code = 78


def shared_with_parent_error(checkpoint: Path) -> ConfigError:
    """Return the error for a learner of a branch that would save among the checkpoints of the original run."""
    return _SharedWithParentError(
        f"{checkpoint} belongs to the run that this one was branched from, and saving beside it could overwrite or "
        "delete that run's checkpoints. Give the learners of the branch their own output directory. They can still "
        "resume from this checkpoint by its path."
    )
