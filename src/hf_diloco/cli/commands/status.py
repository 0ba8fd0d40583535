"""Implements the ``hf-diloco status`` command."""

import contextlib
import os
from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.cli.remote import TokenFile, remote_run
from hf_diloco.config import read_secret_file
from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import NO_SYNCER, OVER, STARTING, Status, as_status
from hf_diloco.syncer.monitoring.formatting import network_of_learner, rate, size
from hf_diloco.syncer.monitoring.status import ask_status, show_status
from hf_diloco.syncer.remote.requests import GetJob


def status(
    run: Annotated[str, typer.Argument(metavar="RUN_DIR|HOST:PORT", help="Run directory or syncer address.")],
    watch: Annotated[bool, typer.Option("--watch", help="Keep updating until the run ends.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print each status as one line of JSON.")] = False,
    join: Annotated[bool, typer.Option("--join", help="Print the command that adds a learner.")] = False,
    token_file: TokenFile = None,
) -> None:
    """Show the progress of a run and the state of its learners.

    The syncer updates the status once a second. From another machine, pass HOST:PORT and --token-file.
    """
    remote_run(run, token_file)  # validates them
    if join:
        typer.echo(_how_to_join(run, token_file))
    else:
        show_status(run, watch=watch, as_json=as_json, token_file=token_file)


def _how_to_join(run: str, token_file: Path | None) -> str:
    """Return the command that adds a learner, with its estimated throughput and traffic."""
    from hf_diloco.launcher.instructions import TOKEN_COPY, job_command, join_command, join_instructions

    found = as_status(ask_status(run, token_file))
    if not found or found.state == STARTING:
        raise DiLoCoError(f"The syncer of {run} is still starting. Try again in a moment.")
    if (state := found.state) in OVER:
        raise DiLoCoError(f"The run in {run} has {state}: there is no syncer to join.")
    if state == NO_SYNCER:
        raise DiLoCoError(f"The syncer of {run} is not running. Restart it before adding a learner.")
    if remote := remote_run(run, token_file):
        command = join_command(run, str(token_file or os.environ.get("HF_DILOCO_TOKEN_FILE", TOKEN_COPY)))
        lines = f"Start your training script on this machine:\n  {command}"
        with contextlib.suppress(DiLoCoError):  # The run holds no job.
            if remote.ask(GetJob()).files:
                lines = f"To add a machine, paste this line there:\n  {job_command(run, remote.auth_token())}"
    else:
        directory = RunDirectory(run, create=False)
        token = read_secret_file(directory.token) if directory.job.exists() else None
        lines = join_instructions(found.address, directory, token=token)
    lines += "\nTo replace a learner that is gone, add --learner-id with its id."
    if found.num_shards and sum(row.is_connected for row in found.learners) >= found.num_shards:
        lines += (
            f"\nAll {found.num_shards} data shards are taken. If the script calls shard_dataset, a new learner "
            "repeats another learner's data. Set --data-shards at the start of a run to leave room for more learners."
        )
    return f"{lines}\n{_describe_one_more_learner(found)}".rstrip()


def _describe_one_more_learner(status: Status) -> str:
    """Estimate the throughput and traffic of an additional learner, based on the active learners."""
    training = [row for row in status.learners if row.state == "training" and row.tokens_per_second]
    if not training or not status.model_bytes:
        return ""
    tokens = sum(row.tokens_per_second or 0 for row in training)
    up, down, early = network_of_learner(status)
    return (
        f"A similar machine would add {rate(tokens / len(training))} tokens/s to the current {rate(tokens)}. It would "
        f"download {size(status.model_bytes)} to join, then upload {size(up)}/s and download {size(down)}/s{early}."
    )
