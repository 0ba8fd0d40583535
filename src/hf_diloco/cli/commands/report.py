"""Implements the ``hf-diloco report`` command."""

import heapq
import importlib.util
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.cli.remote import RunOrAddress, TokenFile, fetch, remote_run
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.storage import events
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_events
from hf_diloco.syncer.remote.failures import read_failures
from hf_diloco.syncer.remote.requests import Report


def report(
    run_dir: RunOrAddress,
    out: Annotated[
        Path | None, typer.Option(metavar="FILE", show_default="RUN_DIR/report.html", help="Output file.")
    ] = None,
    token_file: TokenFile = None,
) -> None:
    """Write an HTML report of a run: loss, learners, failures, data coverage and bandwidth.

    The report is a single file that works offline. You can create it while the run is in progress. With HOST:PORT,
    the syncer's host needs the `report` extra, and the file is written to the current directory by default.
    """
    if remote := remote_run(run_dir, token_file):
        fetch(remote, Report, out or Path("report.html"), only="report.html")
        return
    directory = RunDirectory(run_dir, create=False)
    if importlib.util.find_spec("plotly") is None:
        raise ConfigError("The report requires plotly: pip install 'hf-diloco[report]'")

    from hf_diloco.tools.report.page import page
    from hf_diloco.tools.report.timeline import Timeline

    try:
        timeline = Timeline().read(_events(directory))
    except FileNotFoundError:
        raise ConfigError(f"{run_dir} is not a run directory: it has no event tape ({directory.tape.name}).") from None
    except OSError as error:
        raise DiLoCoError(f"The event tape cannot be read: {error}") from error
    if not timeline.merges:
        raise DiLoCoError(f"The run in {run_dir} has no merges yet. Try again after training has started.")
    if (status := directory.load_status()).merges:
        timeline.use_totals_of(status, run_dir)
    target = out or directory.path / "report.html"
    try:
        target.write_text(page(timeline, run_dir.resolve().name, read_failures(directory.path)), encoding="utf-8")
    except OSError as error:
        raise DiLoCoError(f"The report cannot be written: {error}. Choose another path with --out.") from error
    typer.echo(f"The report is in {target}")


def _events(directory: RunDirectory) -> Iterator[events.Event]:
    """Yield the tape events and any faults injected by `hf-diloco chaos`, in chronological order."""
    start = next(read_events(directory.tape), None)
    faults = []
    if directory.faults.exists() and isinstance(start, events.Start):
        faults = [event for event in read_events(directory.faults) if isinstance(event, events.Fault)]
        for fault in faults:
            fault.seconds = fault.time - start.time + start.seconds
    return heapq.merge(read_events(directory.tape), faults, key=lambda event: event.seconds)
