"""Says how much less a finished run has trained than was planned, and how to make up for it."""

from __future__ import annotations

import math
import shlex
from pathlib import Path

from hf_diloco.protocol.schedule import LENGTH_TOLERANCE
from hf_diloco.storage.status_file import Status


def is_short(status: Status) -> bool:
    """Return whether a finished run has merged clearly less than was planned."""
    return status.state == "finished" and _merged_share(status) < 1 - LENGTH_TOLERANCE


def shortfall_lines(status: Status, run_dir: Path) -> list[str]:
    """Give the missing share of a finished run and the command that trains it, or nothing if that is unknown."""
    share = _merged_share(status)
    if share >= 1:
        return []
    # Only a longer run can be extended. One that counts merged work then trains everything that is missing.
    if status.total_tokens:
        option, script_change = f"--total-tokens {status.total_tokens + 1}", ""
    elif num_steps := _steps_that_make_up(status, share):
        option = f"--total-steps {num_steps}"
        script_change = f" First raise the script's own number of steps (max_steps) to {num_steps}."
    else:
        return []
    return [
        f"{1 - share:.1%} of the planned training is missing. To make up for it, start all learners again after "
        f"`hf-diloco syncer --run-dir {shlex.quote(str(run_dir))} --extend {option}` with your other options, or "
        f"repeat `hf-diloco launch` with `--resume {option}`.{script_change}"
    ]


def _steps_that_make_up(status: Status, merged_share: float) -> int | None:
    if status.recipe_steps:
        return status.recipe_steps + 1
    if not status.total_steps:
        return None
    num_missing_steps = math.ceil(round((1 - merged_share) * status.total_steps, 6))
    return max(status.outer_step + num_missing_steps, status.total_steps + 1)


def left_out_remedy(status: Status, run_dir: Path) -> str:
    """Give the commands that train the datasets which a finished run has left out."""
    path = shlex.quote(str(run_dir))
    options = "your other options" if status.total_epochs else "a greater length and your other options"
    remedy = (
        "The model lacks the data that was left out. To train on it, start its learners again after "
        f"`hf-diloco syncer --run-dir {path} --extend` with {options}."
    )
    incomplete = [dataset for dataset in status.coverage if dataset.num_unread or not dataset.num_trained]
    readers = {learner_id for dataset in incomplete for learner_id in dataset.learner_ids}
    evicted = [row.learner_id for row in status.learners if row.evicted and row.learner_id in readers]
    if evicted:
        commands = ", ".join(f"`hf-diloco evict {path} {learner_id} --undo`" for learner_id in evicted)
        remedy += f" Before that, admit those that were evicted: {commands}."
    return remedy


def _merged_share(status: Status) -> float:
    if planned := status.total_tokens or status.tokens_planned:
        return status.tokens.merged / planned
    if status.recipe_steps and status.progress is not None:
        return status.progress
    return 1.0
