"""Determines the length of a run from the user's settings or from the learning rate scheduler.

hf-diloco reads `num_training_steps` from the schedulers of Transformers and diffusers, and `total_steps` from
PyTorch's `OneCycleLR`. If that number equals a whole number of passes over the dataloader, the run is measured in
epochs. For example, 3,000 steps with a dataloader of 1,000 batches become three epochs, which the learners share.
Any other number makes a run of that many steps.

The number can have other readings: a budget of steps may be a whole number of passes by chance, and many diffusers
scripts count batches instead of optimizer steps. If an option of the script, such as `--max_train_steps` or
`--num_epochs`, has the value of one of these readings, that reading is used. Otherwise epochs are assumed, which the
learners share as they would share steps. Whether the script counts batches shows only when it ends, so the learners
load the global model after the epoch that would then be the last.

The length (`T_max` or `total_iters`) of PyTorch's `CosineAnnealingLR`, `PolynomialLR`, or a `LinearLR` that decays
to 0, could mean steps or epochs. hf-diloco therefore uses that length only if it equals the number of steps in a
whole number of passes over the dataloader.
"""

import math
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from accelerate import Accelerator
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, PolynomialLR

from hf_diloco.errors import ConfigError
from hf_diloco.integrations.shared.schedules import declared_steps, unwrap
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE


@dataclass(frozen=True)
class Length:
    """The length of a run, in steps or epochs. If both are None, the length must be configured on the syncer.

    Attributes:
        total_steps: The number of optimizer steps. If ``num_epochs`` is set, this is computed for a single learner.
        num_epochs: The number of passes over the training set by all learners together.
        is_inferred: Whether the length was inferred from the scheduler. If True, the syncer's setting takes precedence.
        epochs_by_batches: The number of epochs if the script has counted batches instead of optimizer steps, or None
            if that reading is ruled out.
    """

    total_steps: int | None = None
    num_epochs: float | None = None
    is_inferred: bool = False
    epochs_by_batches: int | None = None


def steps_per_epoch(accelerator: Accelerator, dataloader: Any) -> int | None:
    """Return the number of optimizer steps per epoch of a prepared dataloader, or None if it has no length."""
    try:
        return math.ceil(len(dataloader) / int(accelerator.gradient_accumulation_steps))
    except TypeError:
        return None


def given_length(accelerator: Accelerator, dataloader: Any, num_epochs: float | None, steps: int | None) -> Length:
    """Return the run length set by the user. ``num_epochs`` takes precedence over ``steps``.

    Raises:
        ConfigError: Epochs are given for a dataloader without a length.
    """
    if num_epochs is None:
        return Length(steps)
    per_epoch = steps_per_epoch(accelerator, dataloader)
    if per_epoch is None:
        raise ConfigError(
            f"A run of {num_epochs:g} epochs needs a training dataloader with a length. For a stream, set the length "
            "with --total-steps or total_steps."
        )
    return Length(math.ceil(num_epochs * per_epoch), num_epochs)


def inferred_length(accelerator: Accelerator, dataloader: Any, schedulers: Sequence[Any]) -> Length:
    """Infer the run length from the schedulers, preferring whole epochs. Returns ``Length()`` if they disagree."""
    lengths = {_length_of(accelerator, dataloader, scheduler) for scheduler in schedulers} - {Length()}
    return lengths.pop() if len(lengths) == 1 else Length()


def _length_of(accelerator: Accelerator, dataloader: Any, scheduler: Any) -> Length:
    scheduler, per_update = unwrap(scheduler)
    declared = declared_steps(scheduler, "num_training_steps", "total_steps", "total_num_steps")
    steps = declared or _decay_steps(scheduler)
    if not steps:
        return Length()
    accumulation = accelerator.gradient_accumulation_steps
    budget = _script_option("steps")
    if budget and steps / budget in (per_update, accumulation, per_update * accumulation):
        return Length(budget, is_inferred=True)
    own_epochs = _script_option("epochs")
    batch_counts = [size * factor for size, factor in _sizes(dataloader, per_update) if size]
    by_batches = [steps // count for count in batch_counts if steps % count == 0]
    if own_epochs in by_batches:
        return replace(given_length(accelerator, dataloader, own_epochs, None), is_inferred=True)
    num_epochs = _whole_epochs(accelerator, dataloader, steps, per_update)
    if declared and per_update == accelerator.num_processes:  # the scheduler counts the batches of all ranks
        num_epochs = num_epochs or _rounded_epochs(accelerator, dataloader, steps)
    if num_epochs:
        per_epoch = steps_per_epoch(accelerator, dataloader) or 0
        length = Length(num_epochs * per_epoch, num_epochs, is_inferred=True)
        if accumulation > 1 and by_batches and num_epochs not in (own_epochs, *by_batches):
            return replace(length, epochs_by_batches=by_batches[0])
        return length
    if declared and steps % per_update == 0:
        return Length(steps // per_update, is_inferred=True)
    return Length()


def _script_option(unit: str) -> int | None:
    """Return the value of the script's option for its number of ``"steps"`` or ``"epochs"``, if it was passed one."""
    pattern = rf" --(?:(?:max|num|n|total|train|training)[_-])*{unit}[ =](\d+)(?!\S)"
    values = re.findall(pattern, " ".join(sys.argv))
    return int(values[-1]) if values else None


def _decay_steps(scheduler: Any) -> int | None:
    """Return ``T_max`` or ``total_iters`` of a PyTorch decay scheduler, or None. The unit may be steps or epochs."""
    if isinstance(scheduler, CosineAnnealingLR):
        return scheduler.T_max
    if isinstance(scheduler, PolynomialLR) or (isinstance(scheduler, LinearLR) and scheduler.end_factor == 0):
        return scheduler.total_iters
    return None


def _whole_epochs(accelerator: Accelerator, dataloader: Any, steps: int, per_update: int) -> int | None:
    """Return the whole number of epochs that corresponds to ``steps`` scheduler steps, or None."""
    per_epoch = steps_per_epoch(accelerator, dataloader)
    if not per_epoch:
        return None
    accumulation = accelerator.gradient_accumulation_steps
    for size, factor in _sizes(dataloader, per_update):
        for rate in (math.ceil(size / accumulation), size / accumulation, size // accumulation):
            num_epochs = round(steps / (rate * factor)) if rate else 0
            if num_epochs and math.floor(num_epochs * rate + 1e-9) * factor == steps:
                return num_epochs
    return None


def _sizes(dataloader: Any, per_update: int) -> list[tuple[int, int]]:
    """Return a dataloader's lengths after and before its division among the ranks, each with its scheduler steps."""
    undivided = getattr(dataloader.batch_sampler, "batch_sampler", None) if per_update > 1 else None
    try:
        return [(len(dataloader), per_update), *([(len(undivided), 1)] if undivided is not None else [])]
    except TypeError:  # a stream
        return []


def _rounded_epochs(accelerator: Accelerator, dataloader: Any, steps: int) -> int | None:
    """Return the epochs of a length such as ``epochs * len(dataset) // batch_size``, or None."""
    batches = getattr(dataloader.batch_sampler, "batch_sampler", dataloader.batch_sampler)
    if not getattr(batches, "batch_size", None) or not steps_per_epoch(accelerator, dataloader):
        return None
    rate = len(dataloader.dataset) / (batches.batch_size * accelerator.gradient_accumulation_steps)
    num_epochs = math.ceil(steps / math.ceil(rate))
    is_rounded_up = steps == math.ceil(num_epochs * rate) and rate > 1 / LENGTH_TOLERANCE  # else likely by chance
    return num_epochs if is_rounded_up or steps in (math.floor(num_epochs * rate), num_epochs * int(rate)) else None
