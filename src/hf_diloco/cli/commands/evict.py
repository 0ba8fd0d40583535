"""Implements the ``hf-diloco evict`` command."""

from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.learners.evictions import Evictions


def evict(
    run_dir: Annotated[Path, typer.Argument(metavar="RUN_DIR", help="The syncer's run directory.")],
    learner_id: Annotated[int, typer.Argument(metavar="LEARNER_ID", min=0, help="As shown by `hf-diloco status`.")],
    reason: Annotated[str, typer.Option(help="Shown in the status and the learner's log.")] = "requested by the user",
    undo: Annotated[bool, typer.Option("--undo", help="Let the learner join again.")] = False,
) -> None:
    """Remove a learner from a run, and refuse its id from then on.

    The learner saves a checkpoint and exits with code 78. The data of its unmerged steps is trained again.
    """
    directory = RunDirectory.of_run(run_dir)
    evictions = Evictions(directory.path)
    if undo and learner_id not in evictions.reasons:
        raise ConfigError(f"Learner {learner_id} is not evicted. Evicted learners: {sorted(evictions.reasons)}.")
    try:
        if undo:
            evictions.remove(learner_id)
        else:
            evictions.add(learner_id, reason)
    except OSError as error:
        raise DiLoCoError(f"The run directory {directory.path} cannot be written: {error}.") from error
    typer.echo(f"Learner {learner_id} {'may join again' if undo else 'is evicted'}.")
    if not undo and all(row.learner_id != learner_id for row in directory.load_status().learners):
        typer.echo("The status lists no learner with this id. If it is wrong, repeat the command with --undo.")
