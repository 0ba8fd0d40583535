"""Implements the ``hf-diloco token`` command."""

import enum
import shlex
from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.config import open_private
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.links.port.syncer_secret import FILE_VARIABLE, SyncerSecret


class _Action(enum.StrEnum):
    CREATE = "create"


def token(
    action: Annotated[_Action, typer.Argument(metavar="create", help="Create a syncer secret and its auth token.")],
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory for the two files.")],
) -> None:
    """Create the credentials of a run in advance, so that the syncer and the learners can start in any order.

    Example: hf-diloco token create credentials

    Give DIR/syncer-secret only to the syncer, in HF_DILOCO_SYNCER_SECRET or HF_DILOCO_SYNCER_SECRET_FILE. Give
    DIR/token to the learners, in HF_DILOCO_TOKEN or HF_DILOCO_TOKEN_FILE. Existing files are never overwritten.
    """
    credentials = SyncerSecret.create()
    secret_file, token_file = directory / "syncer-secret", directory / "token"
    created: list[Path] = []
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path, text in ((secret_file, credentials.text()), (token_file, credentials.token())):
            with open(path, "x", encoding="ascii", opener=open_private) as file:
                created.append(path)
                file.write(f"{text}\n")
    except OSError as error:
        for path in created:  # one file is useless without the other
            path.unlink()
        if isinstance(error, FileExistsError):
            raise ConfigError(f"{error.filename} exists, and a run may depend on it. Choose another DIR.") from None
        raise DiLoCoError(f"Cannot write to {directory}: {error}") from error
    typer.echo(f"For the syncer:   {FILE_VARIABLE}={shlex.quote(str(secret_file))}")
    typer.echo(f"For the learners: HF_DILOCO_TOKEN_FILE={shlex.quote(str(token_file))}")
