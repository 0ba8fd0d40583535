"""Implements the ``hf-diloco branch`` command."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.errors import ConfigError
from hf_diloco.storage.run_directory import RunDirectory


def branch(
    run_dir: Annotated[Path, typer.Argument(metavar="RUN", help="Run directory to branch from. It may be in use.")],
    new_run_dir: Annotated[Path, typer.Argument(metavar="NEW_RUN", help="Run directory to create.")],
    at: Annotated[
        int, typer.Option(metavar="STEP", min=0, help="Global step of a checkpoint. An unknown step lists them.")
    ],
) -> None:
    """Create a new run from a checkpoint of another, for a cooldown or a second stage.

    The branch continues with the model, the outer optimizer and the position in the data at that step. It does
    not use the mirror of the original run, which is not changed. It gets a new auth token, unless you start it with
    that run's syncer secret.
    """
    parent = RunDirectory(run_dir, create=False)
    if not parent.has_tape:
        raise ConfigError(f"{parent.path} is not a run directory: it has no event tape ({parent.tape.name}).")

    from hf_diloco.syncer.history.branching import create_branch  # loads torch, which takes seconds

    saved = create_branch(parent, new_run_dir, at)
    where = f"--run-dir {shlex.quote(str(new_run_dir))}"
    is_by_steps = saved.run_spec.num_epochs is None
    length = "--total-steps STEPS" if is_by_steps else "--epochs EPOCHS"
    typer.echo(f"Created {new_run_dir} from step {at:,} of {run_dir}. Give its learners their own output directory.")
    typer.echo(f"To train it on this machine: hf-diloco launch --resume {where} {length} --num-learners N SCRIPT")
    if is_by_steps:
        typer.echo(f"To start only its syncer: hf-diloco syncer --listen HOST:PORT {where} {length}")
