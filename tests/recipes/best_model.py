"""Lets a Trainer select its best model, and checks that the scripts and the summary end up with that model.

The held-out loss falls until a model contains `Recipe.best_after` steps, and then rises.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from transformers import Trainer, TrainerCallback

from hf_diloco.storage.saved_run import latest_run, run_at_step
from recipes.training import Attempt, marks_in, read_marks

if TYPE_CHECKING:
    from recipes.job import Job

ARGUMENTS = {
    "eval_strategy": "steps",
    "eval_steps": 5,
    "save_strategy": "steps",
    "save_steps": 5,
    "save_total_limit": 2,
    "load_best_model_at_end": True,
}


def _loss(marks: list[set[int]], best_after: int) -> float:
    return float(sum(abs(len(third) - best_after) for third in marks))


def evaluate_marks(trainer: Trainer, attempt: Attempt) -> None:
    """Give a Trainer the held-out loss, and record its evaluations."""

    def prediction_step(model, *args, **kwargs):
        return torch.tensor(_loss(marks_in(model.state_dict()), attempt.recipe.best_after)), None, None

    class Recorder(TrainerCallback):
        def __init__(self):
            self.losses = attempt.eval_losses

        def on_log(self, args, state, control, logs, **kwargs):
            if "train_loss" in logs:  # Only the syncer's copy of the best model is evaluated after this.
                self.losses = attempt.downloaded_losses

        def on_evaluate(self, args, state, control, metrics, **kwargs):
            self.losses.append(metrics["eval_loss"])

    trainer.prediction_step = prediction_step
    trainer.add_callback(Recorder())


def last_marks(job: Job) -> list[set[int]]:
    """Return the steps in the run's last model, because `RUN_DIR/model` holds the selected one."""
    return marks_in(latest_run(job.directory).tensors())


def check_selection(job: Job, savers: list[Attempt]) -> Iterator[str]:
    best_after = job.scenario.recipe.best_after
    losses: dict[Path, list[float]] = {}
    for attempt in (script.attempt for script in job.scripts):
        if attempt.eval_losses and attempt.directory.parent == job.outputs:
            losses.setdefault(attempt.directory, []).extend(attempt.eval_losses)
    for directory in losses.keys() & {attempt.directory for attempt in savers}:
        saved, lowest = _loss(read_marks(directory / "final"), best_after), min(losses[directory])
        downloaded = [loss for one in savers if one.directory == directory for loss in one.downloaded_losses]
        # A learner on the same storage may have left a better model, and so may the syncer.
        if saved > lowest or not any(saved in seen for seen in (*losses.values(), downloaded)):
            yield f"best model: {directory.name} saves a loss of {saved}, but has seen {lowest}"
    best = job.directory.load_status().script_results.best
    if not (best and job.syncers[-1].has_said("Best model: ")):
        yield "best model: the summary names none"
        return
    named, lowest = _loss(read_marks(Path(best[0].checkpoint)), best_after), min(map(min, losses.values()))
    if not named == best[0].loss == lowest:
        yield f"best model: the summary's has a loss of {named} and claims {best[0].loss}, but the lowest was {lowest}"
    status, selected = job.directory.load_status(), _loss(read_marks(job.directory.model), best_after)
    is_uploaded = status.uploaded_stage == best[0].stage
    has_holder = any(Path(best[0].checkpoint).is_relative_to(one.directory) for one in savers)
    if (is_uploaded or has_holder) and selected != lowest:
        yield f"best model: RUN_DIR/model has a loss of {selected}, but the lowest was {lowest}"
    if status.missing_best and has_holder:
        yield "best model: the run lacks it, although its script has finished"
    if selected != lowest and not status.missing_best:
        yield f"best model: the run counts as complete with a loss of {selected}, but the lowest was {lowest}"
    if is_uploaded:
        return
    if (kept := status.kept_models.get(best[0].stage)) is None:
        yield "best model: the syncer has no copy"
        return
    stored = marks_in(run_at_step(job.directory, kept.named_step, kept.digest).tensors())
    if read_marks(job.directory.model) != (last_marks(job) if status.missing_best else stored):
        yield "best model: RUN_DIR/model holds another one"
    if kept.is_exact and _loss(stored, best_after) != lowest:
        yield f"best model: the syncer's copy has a loss of {_loss(stored, best_after)}, but the lowest was {lowest}"
