"""Converts between a checkpoint and a position in the run, for both Trainer and Accelerate loops.

A checkpoint's position is a JSON object. A learner's checkpoint has ``global_step``, ``run_key``, the ``from_step`` at
which it first joined and, if the data is distributed, ``position`` and ``bookmark``. One from plain training has
``global_step``, and either ``epochs_done`` or ``num_ranks``.
"""

from __future__ import annotations

import logging
import math
import uuid
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from hf_diloco.data.sources.source import Source
from hf_diloco.integrations.shared.membership import Membership, inner_optimizer
from hf_diloco.learner.warm_up import warm_up

logger = logging.getLogger(__name__)

GONE_BACK = "_gone-back"  # Trainer does not upload names that start with an underscore


def run_position(member: Membership) -> dict[str, Any]:
    """Return the position in the run for a checkpoint that is saved now."""
    position = {"position": member.feed.progress, "bookmark": member.feed.bookmark} if member.feed else {}
    return {"global_step": member.learner.global_step, "run_key": member.learner.run_key, **position}


def resumed(source: Source, saved: Mapping[str, Any], num_epochs: float | None, phases: tuple[int, int]) -> Source:
    """Add a checkpoint's position, the epochs and the fixed steps of warm-up and decay to a training set."""
    spec = source.spec._replace(num_epochs=num_epochs, start=start_position(source, saved))
    return replace(source, spec=spec, bookmark=saved.get("bookmark", ""), warmup_steps=phases[0], decay_steps=phases[1])


def start_position(source: Source, saved: Mapping[str, Any]) -> int:
    """Return the number of examples that a checkpoint was trained on. Plain training may have had other batch sizes."""
    if "position" in saved:
        return int(saved["position"])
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


def is_rolled_back(saved: Mapping[str, Any], member: Membership) -> bool:
    """Return whether a checkpoint holds steps that a rollback has discarded from the run that was just joined."""
    # A key consists of the run's id, a number that each rollback raises, and the run's length.
    then, now = saved.get("run_key", "").split("/"), member.learner.run_key.split("/")
    is_ahead: bool = saved.get("global_step", 0) > member.learner.global_step
    return then[0] == now[0] and then[1:2] != now[1:2] and is_ahead


def forget_rolled_back(saved: Mapping[str, Any], member: Membership, optimizer: Any) -> None:
    """Reset the optimizer if it was loaded from a checkpoint that a rollback has discarded. Call this after joining."""
    inner = inner_optimizer(optimizer)
    # ZeRO and other wrappers expect their state to exist.
    if is_rolled_back(saved, member) and type(inner).__module__.startswith("torch.optim."):
        inner.state.clear()
        warm_up(inner)


def set_aside(checkpoint: Path, part: Path) -> None:
    """Move a rolled-back checkpoint, or a part of it, to a directory next to the checkpoint."""
    target = checkpoint.parent / GONE_BACK / f"{checkpoint.name}.{uuid.uuid4().hex[:8]}"
    target.parent.mkdir(exist_ok=True)
    part.rename(target)
    logger.warning("%s is newer than the step that the run was rolled back to. It was moved to %s.", part, target)
