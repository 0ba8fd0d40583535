"""Describes the result of a run that has finished or was stopped: how good its model is, and where the time went."""

import datetime
from pathlib import Path

from hf_diloco.storage.status_file import BetterModel, KeptModel, Status
from hf_diloco.syncer.monitoring.formatting import count, loss, shorter, step_at
from hf_diloco.syncer.status.scores import (
    best_model_lines,
    export_advice,
    lost_score_lines,
    selected_score,
    undecided_rival,
)

_MAX_LEARNERS = 8


def saved_loss_line(status: Status) -> str:
    """State the loss of the saved model, or return an empty string if the run does not evaluate."""
    which = "last" if selected_score(status) else "saved"
    if status.saved_model_loss is not None:
        return f"Evaluation loss of the {which} model: {status.saved_model_loss:.4f}"
    if not status.eval_every:
        return ""
    line = f"Evaluation loss of the {which} model: unknown, because it was not measured or not finite"
    if status.evaluations:
        step, last = status.evaluations[-1]
        line += f" ({loss(last)} at {step_at(step, status)})"
    return line


def better_model_lines(status: Status, run_dir: Path) -> list[str]:
    """Warn if an earlier model was clearly better than the saved one, and give the command that exports it."""
    if (better := status.better_model) is None or selected_score(status):
        return []
    when = step_at(better.outer_step, status)
    lines = [f"The saved model is worse than that of {when}, whose loss was {loss(better.loss)}."]
    # If the script selects a model, its metric decides which one to export.
    if (step := better.checkpoint_step) is not None and not status.kept_models:
        kept = better.kept or KeptModel(checkpoint_step=step, is_exact=False, steps_ahead=step - better.outer_step)
        lines.append(export_advice(kept, shorter(run_dir.resolve())))
    return lines


def selection_lines(status: Status, model_dir: Path | None) -> list[str]:
    """Name the model that the script has selected, and tell it apart from the one that the syncer has saved."""
    lines = best_model_lines(status, shorter(model_dir.parent.resolve()) if model_dir else None)
    is_explained = selected_score(status) or undecided_rival(status)
    if lines and model_dir and status.script_results.selected[0].model != "final" and not is_explained:
        lines.append(f"{shorter(model_dir)} does not hold the model that the script selected.")
    if model_dir and not lines:
        lines = _lowest_loss_lines(status, other_lowest_losses(status), shorter(model_dir.parent.resolve()))
    return [*lines, *lost_score_lines(status)]


def other_lowest_losses(status: Status) -> list[BetterModel]:
    """Return the lowest losses that cannot be compared with the loss of the saved model."""
    return status.lowest_losses if status.saved_model_loss is None else status.lowest_losses[1:]


def kept_model_lines(status: Status, run_dir: Path) -> list[str]:
    """Name the best models of a run whose syncer has died or was stopped, with the commands that export them."""
    run_dir = shorter(run_dir.resolve())
    lines = best_model_lines(status, run_dir) or _lowest_loss_lines(status, status.lowest_losses, run_dir)
    return [*lines, *lost_score_lines(status)]


def _lowest_loss_lines(status: Status, shown: list[BetterModel], run_dir: Path) -> list[str]:
    lines = []
    for lowest in shown:
        label = "Lowest loss" if lowest is status.lowest_losses[0] else "Lowest loss of another stage"
        lines.append(f"{label}: {loss(lowest.loss)} at {step_at(lowest.outer_step, status)}")
        if lowest.kept:
            lines.append(export_advice(lowest.kept, run_dir))
    return lines


def restarts_line(status: Status) -> str:
    """Count the restarts of the learners and the syncer, or return an empty string if there were none."""
    counts = {"learner": sum(row.restarts for row in status.learners), "syncer": status.syncer_restarts}
    parts = [f"{who} restarts: {count(number)}" for who, number in counts.items() if number]
    return "; ".join(parts).capitalize()


def time_lines(status: Status) -> list[str]:
    """Say how long each learner spent starting, training and finishing. Of many, list those that waited longest."""
    rows = [row for row in status.learners if row.training_seconds is not None]
    rows.sort(key=lambda row: (row.starting_seconds or 0) + (row.finishing_seconds or 0), reverse=True)
    lines = [
        f"Learner {row.learner_id} spent {_clock(row.starting_seconds)} from joining to its first step, "
        f"{_clock(row.training_seconds)} training and {_clock(row.finishing_seconds)} finishing"
        for row in sorted(rows[:_MAX_LEARNERS], key=lambda row: row.learner_id)
    ]
    if len(rows) > _MAX_LEARNERS:
        lines.append(f"{len(rows) - _MAX_LEARNERS:,} more waited less; see `hf-diloco status --json`")
    return lines


def _clock(seconds: float | None) -> datetime.timedelta:
    return datetime.timedelta(seconds=round(seconds or 0))
