"""The outcome of a run, and its summary for the user."""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hf_diloco.monitoring.formatting import count, loss, num_skipped, shorter, steps, tokens_line
from hf_diloco.monitoring.result import better_model_lines, saved_loss_line, time_lines
from hf_diloco.monitoring.waste import waste_warnings
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.status.findings import left_out_lines, payoff_lines, quality_warnings
from hf_diloco.syncer.status.machine_time import machine_time_line
from hf_diloco.syncer.status.shortfall import left_out_remedy, shortfall_lines

_TOLERATED_LOSS = 0.01  # of the planned tokens


@dataclass(frozen=True, kw_only=True)
class RunResult:
    """The outcome of a run.

    Attributes:
        finished: Whether training ran to completion.
        failed_learners: Exit codes of the learners that failed permanently, by learner id.
        failed_syncers: Exit codes of the syncer processes that failed or exited early, by shard index (0 is the
            coordinator). Learners that were stopped as a result are not included in `failed_learners`.
        model_dir: Directory of the global model, which is also saved after a stop. None if there is no model.
        model_is_stale: Whether the run is unfinished and `model_dir` still contains the model from an earlier launch.
        resumable: Whether the run is unfinished and has a checkpoint to resume from.
        local_saves: Paths to which the script saved a learner's local parameters instead of the global model.
    """

    finished: bool
    failed_learners: dict[int, int]
    model_dir: Path | None
    resumable: bool
    failed_syncers: dict[int, int] = field(default_factory=dict)
    model_is_stale: bool = False
    local_saves: tuple[str, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether the run finished and no learner failed."""
        return self.finished and not self.failed_learners


def progress_lines(result: RunResult, status: Status, seconds: float) -> list[str]:
    """Describe how far the run got, how much it trained and how long it took.

    ``seconds`` is the duration of this launch, which is shown if no learner has joined the run.
    """
    ending = "has finished" if result.finished else "stopped early"
    elapsed = datetime.timedelta(seconds=round(status.run_seconds or seconds))
    position = steps(status) if status.recipe_total_steps else f"global {steps(status)}"
    lines = [f"The run {ending} after {elapsed}: {position}", *left_out_lines(status)]
    if not status.merges:
        return lines
    trained = f"Trained on {count(status.tokens.merged)} tokens"
    if status.coverage:
        trained += f" in {count(sum(dataset.num_trained for dataset in status.coverage))} examples"
    if status.training_loss is not None:
        trained += f"; last training loss {loss(status.training_loss)}"
    lines += filter(None, [trained, saved_loss_line(status), tokens_line(status), *time_lines(status)])
    lines += [*payoff_lines(status), machine_time_line(status)]
    return [*lines, f"{count(status.merges)} merges, mean participants {status.mean_participants or 0:.2f}"]


def caveats(result: RunResult, status: Status, interrupted: Sequence[int]) -> list[str]:
    """Describe how the result differs from what the user asked for.

    Args:
        result: The outcome.
        status: The final status.
        interrupted: The learners that missed steps, in a run whose length is set in steps. In a run by epochs,
            the other learners take over their data.
    """
    lines = [local_save_warning(result.local_saves)] if result.local_saves else []
    if result.model_dir:
        lines += better_model_lines(status, result.model_dir.parent)
    if num_skipped(status):
        lines += [f"Some data was skipped: {dataset}" for dataset in status.coverage]
    if status.overlap and status.overlap.unexplained:
        lines.append(status.overlap.warning())
    lines += waste_warnings(status)
    lines += quality_warnings(status)
    run_dir = shorter(result.model_dir.parent) if result.model_dir else Path("RUN_DIR")
    if left_out_lines(status):
        lines.append(left_out_remedy(status, run_dir))
    if not result.finished:
        return lines
    left = [row.learner_id for row in status.learners if row.state == "left" and row.finished is False]
    if left and not result.local_saves:
        lines.append(f"{_learners(left)} left early. A model that the script saved there holds local parameters.")
    if causes := _shortfall_causes(status, interrupted):
        lines += [*causes, *shortfall_lines(status, run_dir)]
    return lines


def _shortfall_causes(status: Status, interrupted: Sequence[int]) -> list[str]:
    """Say why a finished run has trained less than was planned, if it has."""
    # The last step of a run by tokens is an estimate, which does not know of the work that is lost at the end.
    if status.total_tokens and status.tokens.merged < (1 - LENGTH_TOLERANCE) * status.total_tokens:
        return [
            f"Training ended before the last step, with {count(status.tokens.merged)} of {count(status.total_tokens)} "
            "tokens merged: work was lost, the data ran out or a learner stopped early. See the logs."
        ]
    if status.recipe_steps and status.progress is not None and status.progress < 1 - LENGTH_TOLERANCE:
        return [
            f"Training ended before the last step, with {status.progress:.0%} of the recipe's steps merged: work was "
            "lost, the data ran out or a learner stopped early. See the logs."
        ]
    lines = []
    has_ended_early = status.outer_step < (status.total_steps or 0)
    if has_ended_early:
        lines.append("Training ended before the last step: the data ran out or a learner stopped early. See the logs.")
    if interrupted and not has_ended_early and not (status.total_tokens or status.recipe_steps):
        lines.append(f"{_learners(interrupted)} missed steps, so the run trained on fewer tokens than planned.")
    elif _has_lost_planned_tokens(status):
        lines.append("Progress was lost, so the run trained on fewer tokens than planned.")
    return lines


def _has_lost_planned_tokens(status: Status) -> bool:
    """Return whether losses left a run short. Lost steps may have been repeated, and slow learners lose nothing."""
    planned, tokens = status.tokens_planned, status.tokens
    # The settings ask for these losses.
    overwritten = sum(row.tokens_lost_by_reason.get(DiscardReason.OVERWRITTEN.value, 0) for row in status.learners)
    return planned is not None and min(planned - tokens.merged, tokens.lost - overwritten) > _TOLERATED_LOSS * planned


def interrupted_learners(status: Status) -> list[int]:
    """Return the learners that restarted during a finished run, or disconnected before its end and did not return."""
    return [row.learner_id for row in status.learners if row.restarts or (row.state == "absent" and not row.finished)]


def local_save_warning(paths: Sequence[str]) -> str:
    """Return the warning that the files in `paths` are not the result of the run."""
    return f"The script saved a learner's local parameters, not the global model, to {', '.join(paths)}."


def model_line(result: RunResult) -> str:
    """Say where the global model is."""
    model = shorter(result.model_dir) if result.model_dir else "none"
    if result.model_is_stale:
        return f"No new model was written. {model} is from an earlier launch."
    return f"model: {model}"


def _learners(learner_ids: Sequence[int]) -> str:
    return f"Learner{'s' * (len(learner_ids) > 1)} {', '.join(map(str, learner_ids))}"
