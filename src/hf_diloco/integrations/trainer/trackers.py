"""Gives each learner its own run in Trainer's experiment trackers, also if the script has fixed the run."""

from __future__ import annotations

from pathlib import Path

from transformers import Trainer
from transformers.integrations.integration_utils import TensorBoardCallback

from hf_diloco.integrations.shared.tracker_runs import separate_run_ids
from hf_diloco.integrations.trainer.directories import is_assigned


def separate_trackers(trainer: Trainer, learner_id: int | None) -> None:
    """Add the learner's id to fixed run ids and logging directories. Call this before the trackers start."""
    learner = f"learner-{learner_id}"
    separate_run_ids(learner_id)
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, TensorBoardCallback) and callback.logging_dir:
            directory = Path(callback.logging_dir).absolute()
            if directory.name != learner and not any(map(is_assigned, directory.parents)):
                callback.logging_dir = str(directory / learner)
