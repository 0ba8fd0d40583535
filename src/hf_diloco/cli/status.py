"""``hf-diloco status``."""

from __future__ import annotations

import os
import shlex
from typing import Annotated

import typer

from hf_diloco.errors import DiLoCoError
from hf_diloco.monitoring.formatting import network_of_learner, rate, size
from hf_diloco.monitoring.status import ask_status, is_address, show_status
from hf_diloco.syncer.disk.run_directory import RunDirectory
from hf_diloco.syncer.disk.status_file import NO_SYNCER, OVER, Status, as_status


def status(
    run: Annotated[str, typer.Argument(metavar="RUN_DIR|HOST:PORT", help="Run directory or syncer address.")],
    watch: Annotated[bool, typer.Option("--watch", help="Keep updating until the run ends.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print each status as one line of JSON.")] = False,
    join: Annotated[bool, typer.Option("--join", help="Print the command that adds a learner.")] = False,
) -> None:
    """Show the progress of a run and the state of its learners.

    The syncer updates the status once a second. From another machine, pass HOST:PORT and set HF_DILOCO_TOKEN_FILE to
    a copy of the run's auth token.
    """
    if join:
        typer.echo(_how_to_join(run))
    else:
        show_status(run, watch=watch, as_json=as_json)


def _how_to_join(run: str) -> str:
    """With a number that is free: not that of a learner that was here, or that `hf-diloco launch` started."""
    from hf_diloco.cli.syncer import join_line, join_lines  # half of the time that the command takes without

    found = as_status(ask_status(run))
    if not found:
        raise DiLoCoError(f"The syncer of {run} is still starting. Try again in a moment.")
    if (state := found.state) in OVER:
        raise DiLoCoError(f"The run in {run} has {state}: there is no syncer to join.")
    if state == NO_SYNCER:
        raise DiLoCoError(f"The syncer of {run} is not running. Restart it before adding a learner.")
    taken = {row.learner_id for row in found.learners}
    num_shards = found.num_shards or 1
    if is_address(run):
        number = min(set(range(len(taken) + 1)) - taken)
        token_file = shlex.quote(os.environ.get("HF_DILOCO_TOKEN_FILE", "hf-diloco-token"))
        lines = f"Run your script on this machine:\n{join_line(run, number, token_file, num_shards)}"
    else:
        directory = RunDirectory(run, create=False)
        taken |= {int(log.stem.partition("-")[2]) for log in directory.logs.glob("learner-*.log")}
        number = min(set(range(len(taken) + 1)) - taken)
        lines = join_lines(found.address, directory, [number], num_shards)
    lines += f"\nTo take the place of a learner that is gone, give its number instead of {number}."
    if number >= num_shards:
        lines += (
            f"\nThe data of this run is divided into {num_shards} shards: learner {number} reads that of learner "
            f"{number % num_shards} again, and adds little while that one trains. Begin a run with --num-shards for as "
            "many learners as may come."
        )
    return f"{lines}\n{_what_for(found)}".rstrip()


def _what_for(status: Status) -> str:
    """What one more learner would bring and cost, by those that train."""
    training = [row for row in status.learners if row.state == "training" and row.tokens_per_second]
    if not training or not status.model_bytes:
        return ""
    tokens = sum(row.tokens_per_second or 0 for row in training)
    up, down, early = network_of_learner(status)
    return (
        f"A similar machine would add {rate(tokens / len(training))} tokens/s to the current {rate(tokens)}. It would "
        f"download {size(status.model_bytes)} to join, then upload {size(up)}/s and download {size(down)}/s{early}."
    )
