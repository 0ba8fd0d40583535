"""Implements the ``hf-diloco evict`` command."""

from typing import Annotated

import typer

from hf_diloco.cli.remote import RunOrAddress, SecretFile, remote_run
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.learners.evictions import change_eviction
from hf_diloco.syncer.remote.requests import Evict


def evict(
    run_dir: RunOrAddress,
    learner_id: Annotated[int, typer.Argument(metavar="LEARNER_ID", min=0, help="As shown by `hf-diloco status`.")],
    reason: Annotated[str, typer.Option(help="Shown in the status and the learner's log.")] = "requested by the user",
    undo: Annotated[bool, typer.Option("--undo", help="Let the learner join again.")] = False,
    token_file: SecretFile = None,
) -> None:
    """Remove a learner from a run, and refuse its id from then on.

    The learner saves a checkpoint and exits with code 78. The data of its unmerged steps is trained again.
    """
    if remote := remote_run(run_dir, token_file):
        status = remote.load_status()
        remote.persist(lambda: remote.ask(Evict(learner_id, reason, undo)))
    else:
        directory = RunDirectory.of_run(run_dir)
        status = directory.load_status()
        change_eviction(directory.path, learner_id, reason, undo=undo)
    typer.echo(f"Learner {learner_id} {'may join again' if undo else 'is evicted'}.")
    if not undo and all(row.learner_id != learner_id for row in status.learners):
        typer.echo("The status lists no learner with this id. If it is wrong, repeat the command with --undo.")
