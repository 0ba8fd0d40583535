"""Implements the ``hf-diloco reset`` command."""

import enum
from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.links.port.syncer_secret import given_syncer_secret
from hf_diloco.storage.mirror.ownership import declare_moved
from hf_diloco.storage.run_directory import RunDirectory


class _Record(enum.StrEnum):
    TOKEN = "token"
    LAST_ROLLBACK = "last-rollback"
    MIRROR_OWNER = "mirror-owner"


def reset(
    record: Annotated[_Record, typer.Argument(metavar="WHAT", help="token, last-rollback or mirror-owner.")],
    run_dir: Annotated[Path, typer.Argument(metavar="RUN_DIR", help="The run directory of a stopped syncer.")],
) -> None:
    """Replace a stopped run's token, or lift a safeguard. The model is not changed.

    `token` creates a new auth token and certificate, which locks out every machine that has only the old token.

    `last-rollback` lets the next --rollback-to return to the same step as the last one.

    `mirror-owner` lets a run directory that was moved write to its mirror. The original must no longer be used.
    """
    directory = RunDirectory.of_run(run_dir)
    actions = {
        _Record.TOKEN: _replace_token,
        _Record.LAST_ROLLBACK: _forget_rollback,
        _Record.MIRROR_OWNER: _claim_mirror,
    }
    try:
        if directory.is_in_use():
            raise ConfigError(f"A syncer is using {directory.path}. First stop the run with `hf-diloco stop`.")
        with directory:
            typer.echo(actions[record](directory))
    except OSError as error:
        raise DiLoCoError(f"The run directory {directory.path} cannot be written: {error}.") from error


def _replace_token(directory: RunDirectory) -> str:
    remedy = "create a new one with `hf-diloco token create`, and start the syncer with that"
    if given_syncer_secret():
        raise ConfigError(f"The syncer secret in the environment determines the token. To replace it, {remedy}.")
    has_tls = directory.certificate.exists()
    for path in (directory.token, directory.certificate):
        path.unlink(missing_ok=True)
    directory.read_or_make_token(tls=has_tls)
    return (
        f"The new token is in {directory.token}. Copy it to the learners' machines, and resume the run.\n"
        f"A syncer secret would restore the old token. If the syncer is started with one, {remedy}."
    )


def _forget_rollback(directory: RunDirectory) -> str:
    directory.last_rollback.unlink(missing_ok=True)
    return "The next syncer that is started with --rollback-to rolls the run back."


def _claim_mirror(directory: RunDirectory) -> str:
    declare_moved(directory)
    return f"{directory.path} writes to its mirror again when the run resumes."
