"""Checks the loss of the model that a run has saved, at its end or after a stop, and its best models."""

import math
import statistics

from fault_simulation.checks.applicability import Check, applies
from fault_simulation.checks.best_models import named_in
from fault_simulation.checks.marks import expect, read_model, surviving_merges
from fault_simulation.problem import INITIAL_LOSS, loss_of, merged_values
from fault_simulation.scheduler import scheduler
from fault_simulation.world import Run
from hf_diloco.storage import events
from hf_diloco.storage.catalog.scores import MIN_SETS
from hf_diloco.storage.tape import read_events

_TOLERATED_RISE = 0.01
# docs/algorithm.md states that a model which returns with fewer steps than the global one can raise the loss slightly.
_MAX_RISE_FROM_BEHIND = 0.02


def ending_began_at(run: Run) -> float:
    """Return when the first of the learners that stayed until the end took its last step."""
    last_step_at = {step.pid: step.at for step in run.world.steps}
    stayed = [service for service, script in run.learners.items() if script.final_model and not script.leaves]
    return min((last_step_at.get(service.process.pid, math.inf) for service in stayed), default=math.inf)


def check_result(run: Run, began_at: float) -> None:
    """Compare the saved model with the global model of the time when the ending began, and with the status."""
    saved = loss_of(tensor.numpy() for tensor in read_model(run.directory.model).values())
    if applies(Check.ENDING, began_at < math.inf):
        before = _global_loss(run, began_at)
        scheduler.note(f"the loss was {before:.4f} at {began_at:.2f} s, and that of the saved model is {saved:.4f}")
        if saved > (1 + _TOLERATED_RISE) * before:
            problem = f"ending: the loss rises from {before:.4f} to {saved:.4f}"
            explained = min(_rise_from_models_behind(run, began_at), _MAX_RISE_FROM_BEHIND * before)
            if saved - explained <= (1 + _TOLERATED_RISE) * before:
                scheduler.limits.append(f"{problem}, because a model with fewer steps was averaged in")
            else:
                scheduler.fail(problem)
    reported = run.status().saved_model_loss
    if applies(Check.SAVED_LOSS, reported is not None):
        saved = run.world.scenario.held_out(saved)
        expect(math.isclose(reported, saved), f"result: a loss of {reported} is reported for a model with {saved}")


def check_best_models(run: Run) -> None:
    """Check the checkpoints that the last status names, and that the number of stages is bounded."""
    # A syncer that finds its run finished, as after a restore, writes no status that the world sees.
    run.promises.review(run.status(), run.directory, run.job.evaluated)
    run.promises.check_files(run.directory, run.job.evaluated)
    stages = {best.stage for best in named_in(run.status())} - {""}
    max_stages = (
        run.num_syncer_starts * max(MIN_SETS, len(run.world.main.learners))
        if run.world.scenario.samples_eval_set
        else 1
    )
    expect(len(stages) <= max_stages, f"best model: {len(stages)} stages instead of at most {max_stages}")


def _merges(run: Run) -> list[events.Round]:
    return surviving_merges(list(read_events(run.directory.tape)), surviving_merges(run.parent_tape, []))


def _rise_from_models_behind(run: Run, since: float) -> float:
    """Return what the merges of diverged learners with fewer steps than the global model have added to the loss."""
    losses = [INITIAL_LOSS] * run.options["num_fragments"]
    rise = 0.0
    for merge in _merges(run):
        merged_at, values = merged_values[merge.digest]
        loss = loss_of([values])
        if merged_at > since and any(map(_is_behind, merge.participants)):
            rise += max(loss - losses[merge.fragment_index], 0) / len(losses)
        losses[merge.fragment_index] = loss
    return rise


def _is_behind(update: events.Participant) -> bool:
    return update.diverged_at is not None and update.diverged_at + update.steps < update.anchor.outer_step


def _global_loss(run: Run, at: float) -> float:
    losses = [INITIAL_LOSS] * run.options["num_fragments"]
    for merge in _merges(run):
        merged_at, values = merged_values[merge.digest]
        if merged_at <= at:
            losses[merge.fragment_index] = loss_of([values])
    return statistics.fmean(losses)
