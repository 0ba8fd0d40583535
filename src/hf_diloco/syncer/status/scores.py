"""Describes the scripts' own evaluations for the status, the summary, the report and the model card."""

import math
import os
import shlex
from pathlib import Path

from hf_diloco.storage.catalog.scores import ScriptScore
from hf_diloco.storage.status_file import KeptModel, Status

# If the syncer's checkpoint is further from the evaluated weights, the learner's is named too.
_NEAR_STEPS = 10
EVALUATED_WEIGHTS = "the evaluated weights"


def values_of(score: ScriptScore) -> dict[str, float]:
    """Return the loss and the script's metrics by name, as far as they are known."""
    values = {"loss": score.loss, "accuracy": score.accuracy}
    if score.value is not None and score.metric:
        values[_printable(score.metric)] = score.value
    return {name: value for name, value in values.items() if value is not None}


def describe_score(score: ScriptScore) -> str:
    """Give the loss and the script's metric, and say which model has them."""
    known = [f"{name} {value:.4f}" for name, value in values_of(score).items()]
    return f"{', '.join(known) or 'no finite loss'} ({describe_model(score)})"


def describe_model(score: ScriptScore) -> str:
    """Say whose parameters were evaluated, and when."""
    if score.model == "final":
        return "the final global model"
    model = "the global model" if score.model == "global" else f"the local model of learner {score.learner_id}"
    return f"{model} at step {score.global_step if score.recipe_step is None else score.recipe_step:,}"


def last_evaluation_line(status: Status) -> str:
    """State the latest evaluation, or return an empty string if no script evaluates."""
    latest = status.script_results.latest
    if latest is None:
        return ""
    remark = "" if latest.model == "final" else ", before the last merges"
    return f"Last evaluation by the script{remark}: {describe_score(latest)}"


def _selecting_stage(status: Status, *, is_open: bool = False) -> str | None:
    """Return the stage whose best model is the result of a finished run, once it has the scripts' last scores."""
    results = status.script_results
    stage = max(results.stages.values(), key=lambda one: (one.incarnation, one.loads_best), default=None)
    if status.state != "finished" or stage is None or not stage.loads_best or stage.is_open != is_open:
        return None
    return stage.deciding_name(results.recent)


def undecided_rival(status: Status) -> ScriptScore | None:
    """Return the best earlier score of a finished run that lacks the score of its final model."""
    name = _selecting_stage(status, is_open=True)
    return next((one for one in status.script_results.selected if one.stage == name), None)


def _has_evaluated_weights(status: Status, stage: str) -> bool:
    """Return whether the very model that has the best score of a stage is on the syncer's disk."""
    kept = status.kept_models.get(stage)
    return stage == status.uploaded_stage or (kept is not None and kept.is_exact and not kept.has_other_buffers)


def selected_score(status: Status) -> ScriptScore | None:
    """Return the score whose model replaces the last one in ``RUN_DIR/model``, because the script ends with it.

    A copy that is only near the evaluated weights has no score, so it is not known to be better than the last model.
    """
    name = _selecting_stage(status)
    if name is None or not _has_evaluated_weights(status, name):
        return None
    return next((one for one in status.script_results.selected if one.stage == name and one.model != "final"), None)


def missing_best(status: Status) -> ScriptScore | None:
    """Return the best score of a finished run, if a script has saved its model and the syncer has no exact copy."""
    name = _selecting_stage(status)
    if name is None:
        return None
    candidates = [score for score in status.lost_scores if score.metric]
    if not _has_evaluated_weights(status, name):
        candidates += [score for score in status.script_results.selected if score.model != "final"]
    return next((score for score in candidates if score.stage == name and score.checkpoint and score.loads_best), None)


def best_model_lines(status: Status, run_dir: Path | None = None) -> list[str]:
    """Name the best model of each stage, beginning with the latest. With ``run_dir``, also say how to get it."""
    lines: list[str] = []
    for score in status.script_results.selected:
        label = "Best model of another stage or evaluation set" if lines else "Best model"
        first, *rest = describe_best(score, status.kept_models.get(score.stage), run_dir)
        if run_dir and score == selected_score(status):
            rest = [f"{run_dir / 'model'} holds {EVALUATED_WEIGHTS}. `hf-diloco export` gives the last model."]
        lines += [f"{label}: {first}", *rest]
    return lines


def describe_best(score: ScriptScore, kept: KeptModel | None, run_dir: Path | None) -> list[str]:
    """Give the score of a best model, followed by lines that say how to get it."""
    lines = [describe_score(score)]
    if run_dir is None:
        return lines
    if score.model == "final":
        return [f"{lines[0]}, in {run_dir / 'model'}"]
    if kept is not None:
        lines.append(export_advice(kept, run_dir))
    if score.checkpoint and (kept is None or kept.has_other_buffers or abs(kept.steps_ahead) > _NEAR_STEPS):
        lines.append(saved_by_script(score))
    return lines


def lost_score_lines(status: Status) -> list[str]:
    """Name the scores that would be the best ones if the syncer had their weights."""
    lines = []
    for score in status.lost_scores:
        line = f"The syncer does not have the weights of a model that scored better: {describe_score(score)}."
        lines.append(f"{line} {saved_by_script(score)}" if score.checkpoint else line)
    return list(dict.fromkeys(lines))


def saved_by_script(score: ScriptScore) -> str:
    """Say where the checkpoint of a score is."""
    return f"The script saved it to {_printable(score.checkpoint)} on {_printable(score.host)}."


def export_advice(kept: KeptModel, run_dir: Path) -> str:
    """Say how close the syncer's checkpoint is to an evaluated model, and give the command that exports it."""
    step = kept.named_step
    named = run_dir.resolve() if run_dir.name in ("", "..") else run_dir
    target, number = f"{named}-step-{step}", 1
    while os.path.lexists(target):  # It may hold the export of another run, or of steps that were rolled back.
        number += 1
        target = f"{named}-step-{step}-{number}"
    command = ["hf-diloco", "export", str(run_dir), target, "--checkpoint", str(step)]
    if kept.digest is not None:
        command += ["--weights", kept.digest]
    return f"The syncer has kept {describe_kept(kept)}. To export them on its host: {shlex.join(command)}"


def describe_kept(kept: KeptModel) -> str:
    """Say how the weights of a checkpoint relate to the evaluated ones."""
    buffers = ", but with the run's buffers (such as batch norm statistics), so their score may differ"
    remark = buffers if kept.has_other_buffers else ""
    if kept.is_exact:
        return f"{EVALUATED_WEIGHTS}{remark}"
    num_steps = max(math.ceil(abs(kept.steps_ahead)), 1)
    return f"global weights within about {num_steps:,} step{'s' * (num_steps > 1)} of the evaluated ones{remark}"


def has_stopped_improving(status: Status) -> bool:
    """Return whether an evaluation has made a script stop early, so that no more training is wanted."""
    results = status.script_results
    return bool(status.stopped_early and results.best and any(one.stops_training for one in results.recent))


def _printable(text: str) -> str:
    """Remove control characters, because the text comes from another machine."""
    return "".join(filter(str.isprintable, text))
