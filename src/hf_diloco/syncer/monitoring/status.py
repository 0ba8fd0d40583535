"""Reads and prints the status of a run. Avoids importing typer to keep startup fast."""

import contextlib
import json
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.storage import status_file
from hf_diloco.storage.resume_command import resume_advice
from hf_diloco.storage.run_format import check_format
from hf_diloco.storage.status_file import Status, as_status
from hf_diloco.syncer.monitoring.formatting import plain_lines
from hf_diloco.syncer.monitoring.periodic import PeriodicStatus
from hf_diloco.syncer.monitoring.result import kept_model_lines
from hf_diloco.syncer.remote.failures import LearnerFailure, failure_lines, read_failures
from hf_diloco.systems import is_linux


def show_status(run: str, *, watch: bool = False, as_json: bool = False, token_file: Path | None = None) -> None:
    """Print the status of a run.

    Args:
        run: A run directory, or the syncer's ``HOST:PORT``.
        watch: Keep printing changes until the run ends.
        as_json: Print each status as one line of JSON.
        token_file: The credentials for an address, in place of those in the environment.

    Raises:
        ConfigError: ``run`` is not a run directory.
        DiLoCoError: The status cannot be read or, without ``watch``, has not been written yet.
    """
    run_dir = Path(run)
    was_silent = False
    shown_failures: list[LearnerFailure] = []
    periodic = PeriodicStatus()
    new_notices: Callable[[], list[str]] = list
    if watch:
        from hf_diloco.syncer.monitoring.notices import Notices

        new_notices = Notices(run_dir / "tape.jsonl").poll
    with contextlib.ExitStack() as stack, contextlib.suppress(KeyboardInterrupt):
        display = None
        if sys.stdout.isatty() and not as_json:
            from rich.console import Console

            from hf_diloco.syncer.monitoring.display import Display

            display = stack.enter_context(Display(Console(highlight=False), run_dir if run_dir.exists() else None))
        for found in statuses(run, watch=watch, every_seconds=5.0 if display is None else 0.5, token_file=token_file):
            if as_json:
                print(json.dumps(found), flush=True)
                continue
            status = as_status(found)
            failures = msgspec.convert(found.get("failures", []), list[LearnerFailure])
            new_failures = failure_lines([one for one in failures if one not in shown_failures])
            shown_failures = failures
            if display is None:
                is_last = not watch or status.state in status_file.OVER
                lines = plain_lines(status) if is_last else periodic.due(status)
                for line in (*new_notices(), *lines, *new_failures):
                    print(line, flush=True)
            else:
                for notice in (*new_notices(), *new_failures):
                    display.message(notice, style="yellow")
                display.update(status)
            is_silent = run_dir.exists() and (status.state == "stopped" or status.written_at is not None)
            if is_silent and not was_silent:
                lines = [*kept_model_lines(status, run_dir), _resume_hint(run_dir, status)]
                print("\n".join(lines), file=sys.stderr, flush=True)
            was_silent = is_silent


def _resume_hint(run_dir: Path, status: Status) -> str:
    silence = ""
    if status.written_at is not None:
        silence = f"The syncer last reported {time.time() - status.written_at:,.0f} s ago. "
    if status.state == status_file.SILENT and status.is_local:
        return f"{silence}It is still running, as process {status.pid}."
    if advice := resume_advice(run_dir):
        return silence + advice.encode(errors="replace").decode()  # a path may have bytes that cannot be printed
    option = f"--run-dir {shlex.quote(str(run_dir))}"
    return (
        f"{silence}To resume, run `hf-diloco launch --resume {option}` with the same options and script. If you "
        f"started the syncer separately, run `hf-diloco syncer {option}` with the same options instead."
    )


def statuses(
    run: str, *, watch: bool, every_seconds: float, token_file: Path | None = None
) -> Iterator[dict[str, Any]]:
    """Yield the current status as a dict and, if ``watch`` is set, every change to it. See :func:`show_status`."""
    last: dict[str, Any] | None = None
    while True:
        found = ask_status(run, token_file)
        if not found and not watch:
            raise DiLoCoError(f"The syncer of {run} has not written a status yet. Use --watch to wait for it.")
        if found and found != last:
            yield found
        elif last is None:
            print(f"Waiting for the syncer of {run} (Ctrl-C to quit). Logs: {Path(run) / 'logs'}", file=sys.stderr)
        last = found
        if not watch or as_status(found).state in status_file.OVER:
            return
        time.sleep(every_seconds)


def ask_status(run: str, token_file: Path | None = None) -> dict[str, Any]:
    """Fetch the status from a run directory or syncer address. Return an empty dict if there is no status yet."""
    values, failures = _ask(run, token_file) if is_address(run) else (_read(Path(run)), read_failures(Path(run)))
    return values | {"failures": msgspec.to_builtins(failures)} if values and failures else values


def is_address(run: str) -> bool:
    """Return whether ``run`` is ``HOST:PORT`` rather than a path."""
    return run.rpartition(":")[2].isdigit() and not Path(run).exists()


def _ask(address: str, token_file: Path | None) -> tuple[dict[str, Any], list[LearnerFailure]]:
    from hf_diloco.syncer.remote.client import RemoteRun
    from hf_diloco.syncer.remote.requests import ListFailures

    run = RemoteRun.at(address, token_file)
    values = run.read_status()
    return values, run.persist(lambda: run.ask(ListFailures())).failures if values else []


def _read(run_dir: Path) -> dict[str, Any]:
    check_format(run_dir)
    try:
        values = status_file.load_status(run_dir / status_file.NAME)
    except FileNotFoundError:
        from hf_diloco.storage.run_directory import RunDirectory

        directory = RunDirectory(run_dir, create=False)
        if directory.has_tape:
            raise ConfigError(
                f"{run_dir} has no status. If it is a new branch, start its syncer. If it was simulated, or its status "
                "was deleted, use `hf-diloco report`."
            ) from None
        if directory.checkpoints.is_dir():
            return {}
        raise ConfigError(f"{run_dir} is not a run directory. Pass the --run-dir of a run.") from None
    except (OSError, TypeError, ValueError) as error:
        raise DiLoCoError(f"The status of the run cannot be read: {error}") from error
    if _is_starting(run_dir, as_status(values)):
        values |= {"state": status_file.STARTING, "stalled_because": None}
        values.pop("written_at", None)
    return values


def _is_starting(run_dir: Path, status: Status) -> bool:
    if not is_linux() or status.state not in ("stopped", status_file.NO_SYNCER, status_file.SILENT):
        return False
    from hf_diloco.storage.run_directory import RunDirectory

    return RunDirectory(run_dir, create=False).has_new_syncer(status)
