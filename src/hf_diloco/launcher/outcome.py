"""The outcome of a run, and its summary for the user."""

import datetime
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hf_diloco.data.leases.coverage import describe_sum
from hf_diloco.storage.resume_command import RunCommands
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.monitoring.disk_space import cleanup_lines
from hf_diloco.syncer.monitoring.formatting import count, loss, num_skipped, shorter, size, steps, tokens_line, word
from hf_diloco.syncer.monitoring.result import (
    better_model_lines,
    other_lowest_losses,
    restarts_line,
    saved_loss_line,
    time_lines,
)
from hf_diloco.syncer.monitoring.waste import waste_warnings
from hf_diloco.syncer.status.completeness import assess
from hf_diloco.syncer.status.findings import payoff_lines, quality_warnings
from hf_diloco.syncer.status.incidents import incident_lines
from hf_diloco.syncer.status.machine_time import machine_time_line
from hf_diloco.syncer.status.scores import last_evaluation_line
from hf_diloco.syncer.status.shortfall import (
    left_out_lines,
    left_out_remedy,
    name_learners,
    shortfall_lines,
    wrong_model_lines,
)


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
        is_incomplete: Whether the run finished without some or all of a site's data, with outdated buffers, more
            than 5 % short of what its script trains alone, without the best model that its script has saved, too soon
            after averaging models that were long apart, without the final save of a loop, or without the files that
            its scripts wrote on Ray's nodes.
    """

    finished: bool
    failed_learners: dict[int, int]
    model_dir: Path | None
    resumable: bool
    failed_syncers: dict[int, int] = field(default_factory=dict)
    model_is_stale: bool = False
    local_saves: tuple[str, ...] = ()
    is_incomplete: bool = False

    @property
    def ok(self) -> bool:
        """Whether the run finished with a complete model, and no learner failed."""
        return self.finished and not (self.failed_learners or self.is_incomplete)


def progress_lines(result: RunResult, status: Status, seconds: float) -> list[str]:
    """Describe how far the run got, how much it trained and how long it took.

    ``seconds`` is the duration of this launch, which is shown if no learner has joined the run.
    """
    ending = "has finished" if result.finished else "stopped early"
    elapsed = str(datetime.timedelta(seconds=round(status.run_seconds or seconds)))
    if stopped := datetime.timedelta(seconds=round(status.stopped_seconds)):
        elapsed += f" (plus {stopped} while it was stopped)"
    lines = [f"The run {ending} after {elapsed}: {steps(status)}", *left_out_lines(status)]
    if not status.merges:
        return lines
    trained = f"Trained on {count(status.tokens.merged)} tokens"
    if status.coverage:
        trained += f" in {describe_sum(status.coverage, lambda dataset: dataset.num_trained, count)}"
    if status.training_loss is not None:
        trained += f"; last training loss {loss(status.training_loss)}"
    lines += filter(None, [trained, saved_loss_line(status), last_evaluation_line(status)])
    lines += filter(None, [restarts_line(status), tokens_line(status), *time_lines(status)])
    lines += [*payoff_lines(status), machine_time_line(status)]
    if status.damping:
        lines.append(f"Damping: {word(status.damping, 400)}")
    merges = f"{count(status.merges)} merges, mean participants {status.mean_participants or 0:.2f}"
    return [*lines, f"{merges}, total traffic {size(status.bytes_received + status.bytes_sent)}"]


def caveats(
    result: RunResult, status: Status, interrupted: Sequence[int], commands: RunCommands | None = None
) -> list[str]:
    """Describe how the result differs from what the user asked for.

    Args:
        result: The outcome.
        status: The final status.
        interrupted: The learners that a launcher saw fail.
        commands: Formats the remedies. By default, they start a syncer in the directory that holds the model.
    """
    if commands is None:
        commands = RunCommands(shorter(result.model_dir.parent) if result.model_dir else Path(), status.address)
    lines = [local_save_warning(result.local_saves)] if result.local_saves else []
    if result.model_dir:
        lines += better_model_lines(status, result.model_dir.parent)
    if num_skipped(status):
        lines += [f"Some data was skipped: {dataset}" for dataset in status.coverage]
    lines += incident_lines(status, commands)
    if status.overlap and status.overlap.unexplained:
        lines.append(status.overlap.warning())
    lines += [word(warning, 1000) for warning in status.setting_warnings]
    lines += waste_warnings(status)
    lines += quality_warnings(status)
    if remedy := left_out_remedy(status, commands):
        lines.append(remedy)
    if not result.finished:
        return lines
    admitted = [row for row in status.learners if not row.evicted]
    left = [row.learner_id for row in admitted if row.state == "left" and row.finished is False]
    loads_best = any(checkpoint.loads_best for checkpoint in status.script_results.best)
    if left and not (result.local_saves or loads_best):
        lines.append(f"{name_learners(left)} left early. A model that the script saved there holds local parameters.")
    return [*lines, *wrong_model_lines(status, commands), *shortfall_lines(status, commands, interrupted)]


def cleanup_advice(result: RunResult, status: Status, directory: RunDirectory) -> list[str]:
    """Say what can be deleted from a finished run, unless a remedy in its summary needs the checkpoints."""
    has_lower_loss = status.better_model or other_lowest_losses(status)
    keeps_best = has_lower_loss or any(one.model != "final" for one in status.script_results.selected)
    found = assess(status)
    needs_checkpoints = status.lasting_spike or keeps_best or found.left_out or found.shortfall
    return cleanup_lines(directory) if result.ok and directory.model.is_dir() and not needs_checkpoints else []


def local_save_warning(paths: Sequence[str]) -> str:
    """Return the warning that the files in `paths` are not the result of the run."""
    return f"The script saved a learner's local parameters, not the global model, to {', '.join(paths)}."


def model_line(result: RunResult) -> str:
    """Say where the global model is."""
    model = shorter(result.model_dir) if result.model_dir else "none"
    if result.model_is_stale:
        return f"No new model was written. {model} is from an earlier launch."
    return f"model: {model}"
