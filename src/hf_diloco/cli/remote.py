"""What the commands share that accept a syncer's address in place of its run directory."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.syncer.monitoring.status import is_address
from hf_diloco.syncer.remote.client import RemoteRun
from hf_diloco.syncer.remote.download import Download
from hf_diloco.syncer.remote.requests import Request

RunOrAddress = Annotated[Path, typer.Argument(metavar="RUN_DIR|HOST:PORT", help="Run directory or syncer address.")]
TokenFile = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        show_default="HF_DILOCO_TOKEN_FILE",
        help="With HOST:PORT, a copy of the file `token` or `syncer-secret` in the run directory.",
    ),
]
SecretFile = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        show_default="HF_DILOCO_SYNCER_SECRET_FILE",
        help="With HOST:PORT, a copy of the file `syncer-secret` in the run directory.",
    ),
]


def remote_run(run: Path | str, token_file: Path | None) -> RemoteRun | None:
    """Return the run at an address, or None if ``run`` is a path."""
    if is_address(str(run)):
        return RemoteRun.at(str(run), token_file, partial(typer.echo, err=True))
    if token_file is not None:
        raise ConfigError(f"--token-file needs HOST:PORT, but {run} is a path. Omit the option.")
    return None


def fetch(run: RemoteRun, request_for: Callable[[str], Request], target: Path, only: str = "") -> None:
    """Download the result of a request for a ticket with a progress bar, and print what the syncer has said of it."""
    run.load_status()  # reports a wrong address or token at once
    typer.echo("The syncer is writing the files. The download follows...", err=True)
    columns = BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn()
    with Progress(*columns, console=Console(stderr=True)) as progress:
        task = progress.add_task("", total=None)
        download = Download(run, target, lambda done, total: progress.update(task, completed=done, total=total))
        reply = download.fetch(request_for(download.ticket), only)
    typer.echo(reply.output.replace(str(Path(reply.path, only)), str(target)), nl=False)
    if reply.error:
        raise DiLoCoError(reply.error)
