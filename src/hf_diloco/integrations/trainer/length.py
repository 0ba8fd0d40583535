"""Adapts the length of a Trainer to ``--epochs``, ``--total-tokens`` and ``--recipe-learners``."""

from __future__ import annotations

import math
from collections.abc import Sized
from typing import Any

from transformers import Trainer, TrainerState

from hf_diloco.errors import ConfigError
from hf_diloco.integrations.shared.schedules import final_decay_steps
from hf_diloco.protocol.schedule import Schedule


def apply_epochs(trainer: Trainer, epochs: float | None) -> None:
    """Set ``num_train_epochs`` to ``epochs``, unless it is None. Call this before Trainer creates its scheduler.

    Raises:
        ConfigError: The training set has no length.
    """
    if epochs is None:
        return
    if trainer.train_dataset is not None and not isinstance(trainer.train_dataset, Sized):
        raise ConfigError(
            f"--epochs {epochs:g} needs a training set with a length, but this one is a stream. Omit --epochs "
            "(HF_DILOCO_EPOCHS) and set max_steps, or turn streaming off."
        )
    trainer.args.num_train_epochs = epochs
    trainer.args.max_steps = -1


def trainer_phases(trainer: Trainer) -> tuple[int, int]:
    """Return the steps of the warm-up and of the final decay. A phase that is a share of the run has 0."""
    return int(trainer.args.warmup_steps), final_decay_steps(trainer.lr_scheduler)


def follow_recipe(trainer: Trainer, schedule: Schedule) -> None:
    """Estimate ``max_steps`` in a run by recipe steps, and the intervals that are fractions of the run."""
    state: Any = trainer.state
    follow_tokens(state, schedule)
    # A learner that joins late has few steps left, so the intervals refer to those it would take in the whole run.
    num_steps = 1 / schedule.progress_per_step if schedule.progress_per_step else schedule.recipe_steps
    state.compute_steps(trainer.args, max(round(num_steps), 1))


def follow_tokens(state: TrainerState, schedule: Schedule) -> None:
    """Set ``max_steps`` to the step at which the run is expected to have trained its tokens."""
    steps_left = state.max_steps - state.global_step
    if schedule.progress_per_step:
        steps_left = math.ceil(round((1 - schedule.progress) / schedule.progress_per_step, 6))
    state.max_steps = state.global_step + max(steps_left, 2)  # so that Trainer does not stop after the next step
