"""``hf-diloco status``."""

from __future__ import annotations

import os
import shlex
from typing import Annotated, Any

import typer

from hf_diloco.errors import DiLoCoError
from hf_diloco.monitoring.formatting import network_of_learner, rate, size
from hf_diloco.monitoring.status import ask_status, is_address, show_status
from hf_diloco.syncer.disk.run_directory import RunDirectory
from hf_diloco.syncer.disk.status_file import NO_SYNCER, OVER


def status(
    run: Annotated[str, typer.Argument(metavar="RUN_DIR|HOST:PORT", help="Run directory, or address, of the syncer.")],
    watch: Annotated[bool, typer.Option("--watch", help="Show it as it changes, until the run has finished.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print it as JSON, one line each time.")] = False,
    join: Annotated[bool, typer.Option("--join", help="Print what one more learner is started by, elsewhere.")] = False,
) -> None:
    """Show how a run is doing, as `launch` does, from any other terminal, or from another machine.

    It reads what the syncer writes down once a second: the run never notices. On another machine HF_DILOCO_TOKEN_FILE
    names the run's token.
    """
    if join:
        typer.echo(_how_to_join(run))
    else:
        show_status(run, watch=watch, as_json=as_json)


def _how_to_join(run: str) -> str:
    """With a number that is free: not that of a learner that was here, or that `hf-diloco launch` started."""
    from hf_diloco.cli.syncer import join_line, join_lines  # half of the time that the command takes without

    found = ask_status(run)
    if not found:
        raise DiLoCoError(f"the syncer of {run} has not come so far as to have an address.")
    if (state := found.get("state")) in OVER:
        raise DiLoCoError(f"the run in {run} has {state}: there is no syncer to join.")
    if state == NO_SYNCER:
        raise DiLoCoError(f"the syncer of {run} has died: join when it has been started again.")
    taken = {row["learner_id"] for row in found["learners"]}
    num_shards = found["num_shards"]
    if is_address(run):
        number = min(set(range(len(taken) + 1)) - taken)
        token_file = shlex.quote(os.environ.get("HF_DILOCO_TOKEN_FILE", "hf-diloco-token"))
        lines = f"Run your script on this machine:\n{join_line(run, number, token_file, num_shards)}"
    else:
        directory = RunDirectory(run, create=False)
        taken |= {int(log.stem.partition("-")[2]) for log in directory.logs.glob("learner-*.log")}
        number = min(set(range(len(taken) + 1)) - taken)
        lines = join_lines(found["address"], directory, [number], num_shards)
    lines += f"\nTo take the place of a learner that is gone, give its number instead of {number}."
    if number >= num_shards:
        lines += (
            f"\nThe data of this run is divided into {num_shards} shards: learner {number} reads that of learner "
            f"{number % num_shards} again, and adds little while that one trains. Begin a run with --num-shards for as "
            "many learners as may come."
        )
    return f"{lines}\n{_what_for(found)}".rstrip()


def _what_for(status: dict[str, Any]) -> str:
    """What one more learner would bring and cost, by those that train."""
    training = [row for row in status["learners"] if row.get("state") == "training" and row.get("tokens_per_second")]
    if not training or not status.get("model_bytes"):
        return ""
    tokens = sum(row["tokens_per_second"] for row in training)
    up, down, early = network_of_learner(status)
    return (
        f"A machine like the others would train {rate(tokens / len(training))} tokens/s on top of {rate(tokens)}, "
        f"fetch {size(status['model_bytes'])} first, and then take {size(up)}/s to the syncer and {size(down)}/s "
        f"from it{early}."
    )
