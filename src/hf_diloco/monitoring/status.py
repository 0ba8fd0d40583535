"""How a run is doing, as its directory or its syncer says. No typer here: loading that takes longer than all this."""

from __future__ import annotations

import contextlib
import json
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.monitoring.formatting import plain_lines
from hf_diloco.syncer.disk import status_file

_ANSWER_SECONDS = 5.0


def show_status(run: str, *, watch: bool = False, as_json: bool = False) -> None:
    """What `hf-diloco status` prints.

    Args:
        run: run directory, or address of the syncer.
        watch: again and again while it changes, until the run has finished.
        as_json: one line each time.

    Raises:
        ConfigError: there is no run.
        DiLoCoError: its status cannot be read, or there is none yet (without ``watch``).
    """
    run_dir, was_silent = Path(run), False
    new_notices: Callable[[], list[str]] = list
    if watch:
        from hf_diloco.monitoring.notices import Notices

        new_notices = Notices(run_dir / "tape.jsonl").new
    with contextlib.ExitStack() as stack, contextlib.suppress(KeyboardInterrupt):
        display = None
        if sys.stdout.isatty() and not as_json:
            from rich.console import Console

            from hf_diloco.monitoring.display import Display

            display = stack.enter_context(Display(Console(highlight=False), run_dir if run_dir.exists() else None))
        for found in statuses(run, watch=watch, every_seconds=5.0 if display is None else 0.5):
            if as_json:
                print(json.dumps(found), flush=True)
                continue
            if display is None:
                print(*new_notices(), *plain_lines(found), sep="\n", flush=True)
            else:
                for notice in new_notices():
                    display.message(notice, style="yellow")
                display.update(found)
            is_silent = run_dir.exists() and (found.get("state") == "stopped" or "written_at" in found)
            if is_silent and not was_silent:
                print(_how_it_goes_on(run_dir, found), file=sys.stderr, flush=True)
            was_silent = is_silent


def _how_it_goes_on(run_dir: Path, status: dict[str, Any]) -> str:
    """After the last word of a syncer."""
    silence = ""
    if "written_at" in status:
        silence = f"The syncer last wrote {time.time() - status['written_at']:,.0f} s ago. If it is not started again: "
    return (
        f"{silence}`hf-diloco launch --resume --run-dir {run_dir}` with the options and the script of before goes on "
        "with the run."
    )


def statuses(run: str, *, watch: bool, every_seconds: float) -> Iterator[dict[str, Any]]:
    """The run's status; with ``watch`` again and again while it changes, and until the run has finished.

    Raises:
        ConfigError: there is no run.
        DiLoCoError: its status cannot be read, or there is none yet (without ``watch``).
    """
    last: dict[str, Any] | None = None
    while True:
        found = ask_status(run)
        if not found and not watch:
            raise DiLoCoError(f"the syncer of {run} has not come so far as to write a status; --watch waits for it.")
        if found and found != last:
            yield found
        elif last is None:
            print(f"Waiting for the syncer of {run}; Ctrl-C ends it. Its log: {Path(run) / 'logs'}", file=sys.stderr)
        last = found
        if not watch or found.get("state") in status_file.OVER:
            return
        time.sleep(every_seconds)


def ask_status(run: str) -> dict[str, Any]:
    """Of this run directory, or of the syncer at this address; empty if there is none yet.

    Raises:
        ConfigError: there is no run.
        DiLoCoError: it cannot be read.
    """
    return _ask(run) if is_address(run) else _read(Path(run))


def is_address(run: str) -> bool:
    """And not a run directory."""
    return run.rpartition(":")[2].isdigit() and not Path(run).exists()


def _ask(address: str) -> dict[str, Any]:
    """What the syncer there says of its run."""
    from hf_diloco.config import DiLoCoPlugin
    from hf_diloco.links.port.inquiry import ask
    from hf_diloco.links.port.token import read_token

    plugin = DiLoCoPlugin(syncer=address, learner_id=0)
    try:
        return ask(*plugin.address, read_token(plugin.read_token()), _ANSWER_SECONDS).status
    except DiLoCoError:
        raise
    except (OSError, EOFError) as error:
        raise DiLoCoError(
            f"the syncer at {address} does not answer ({error}). If the run has not ended: hf-diloco doctor {address}"
        ) from error


def _read(run_dir: Path) -> dict[str, Any]:
    try:
        return status_file.load_status(run_dir / status_file.NAME)
    except FileNotFoundError:
        from hf_diloco.syncer.disk.run_directory import RunDirectory

        directory = RunDirectory(run_dir, create=False)
        if directory.has_tape:
            raise ConfigError(f"{run_dir} was simulated, or its status was deleted: see `hf-diloco report`.") from None
        if directory.checkpoints.is_dir():
            return {}
        raise ConfigError(f"{run_dir} is no run directory; give the --run-dir of a run.") from None
    except (OSError, TypeError, ValueError) as error:
        raise DiLoCoError(f"the status of the run cannot be read: {error}") from error
