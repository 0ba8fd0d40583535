"""Implements the ``hf-diloco branch`` command."""

import shlex
from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.cli.options import Weights
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.length import Unit
from hf_diloco.storage.run_directory import RunDirectory


def branch(
    run_dir: Annotated[Path, typer.Argument(metavar="RUN", help="Run directory to branch from. It may be in use.")],
    new_run_dir: Annotated[Path, typer.Argument(metavar="NEW_RUN", help="Run directory to create.")],
    at: Annotated[int, typer.Option(metavar="STEP", min=0, help="Step of a checkpoint. An unknown step lists them.")],
    weights: Weights = None,
) -> None:
    """Create a new run from a checkpoint of another, for a cooldown or a second stage.

    The branch continues with the model, the outer optimizer and the position in the data at that step. It does
    not use the mirror of the original run, which is not changed. It gets a new auth token, unless you start it with
    that run's syncer secret.
    """
    parent = RunDirectory(run_dir, create=False)
    if not parent.has_tape:
        raise ConfigError(f"{parent.path} is not a run directory: it has no event tape ({parent.tape.name}).")

    from hf_diloco.storage.evaluated import ambiguity_warning  # these load torch, which takes seconds
    from hf_diloco.storage.rollback import stored_scale
    from hf_diloco.syncer.history.branching import create_branch
    from hf_diloco.syncer.status.accounting import Account

    saved = create_branch(parent, new_run_dir, at, weights)
    step = stored_scale(parent).step(saved.facts.outer_step)
    if weights is None and (warning := ambiguity_warning(parent, saved.facts.outer_step, step)):
        typer.echo(f"Warning: {warning}", err=True)
    where = f"--run-dir {shlex.quote(str(new_run_dir))}"
    unit = saved.run_spec.length.unit.given
    length = f"{unit.value} {unit.name}"
    typer.echo(f"Created {new_run_dir} from step {step:,} of {run_dir}. Give its learners their own output directory.")
    if unit is Unit.TOKENS:
        num_merged = sum(Account(**stored).tokens_merged for stored in saved.facts.accounts)
        typer.echo(f"It has trained {num_merged} tokens. Add those that it should train from here to get TOKENS.")
    typer.echo(f"To train it on this machine: hf-diloco launch --resume {where} {length} --num-learners N SCRIPT")
    if unit is not Unit.EPOCHS:
        typer.echo(f"To start only its syncer: hf-diloco syncer --listen HOST:PORT {where} {length}")
