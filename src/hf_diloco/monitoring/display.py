"""What a run looks like while it runs: a live table on a terminal, plain lines elsewhere."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any

from rich.console import Console, ConsoleRenderable, Group
from rich.constrain import Constrain
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from hf_diloco.monitoring.formatting import (
    cells,
    evaluation_line,
    few_merges,
    learners,
    merges_line,
    network_line,
    note,
    number,
    plain_lines,
    shorter,
    start_gate,
    steps_line,
    word,
)
from hf_diloco.syncer.disk.status_file import NO_SYNCER

_PLAIN_EVERY_SECONDS = 5.0
_COLORS = {"training": "green", "finished": "cyan", "absent": "red", "left": "dim", "idle": "yellow"}
_WIDTH = 80  # columns, at most
_MOST_ROWS = 16
_MEANWHILE = "Learners train on without it; what they do is merged when it is back. Before it died:"
_BEFORE = "A learner is here when it has loaded its model and its data, and joins by DiLoCoCallback or DiLoCo."


class Display:
    """Shows ``status.json`` as it changes. Use as a context manager.

    Args:
        console: where to; a live table if it is a terminal, else a plain line every few seconds.
        run_dir: of a run that others may join.
    """

    def __init__(self, console: Console, run_dir: Path | None = None) -> None:
        self.console = console
        self._footer = f"One more learner? hf-diloco status {shorter(run_dir)} --join" if run_dir else ""
        is_screen = console.is_terminal and not console.is_dumb_terminal
        self._live = Live(console=console, auto_refresh=False) if is_screen else None
        self._next_line = 0.0
        self._last_lines: list[str] = []
        self._last_status: Mapping[str, Any] = {}

    def __enter__(self) -> Display:
        if self._live:
            self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._live:
            self._live.stop()

    def end(self, status: Mapping[str, Any]) -> None:
        """Show how the run has ended; what is said from now on comes below."""
        self._footer = ""
        self.update(status, now=True)
        if self._live:
            self._live.stop()
        if said := few_merges(status):
            self.message(said, "yellow")

    def update(self, status: Mapping[str, Any], *, now: bool = False) -> None:
        """Show this status; plain lines only every few seconds (or ``now``), and only when something changed."""
        if not status:
            return
        if self._live:
            if status != self._last_status:
                self._live.update(render(status, self._footer), refresh=True)
            self._last_status = status
        elif now or time.monotonic() >= self._next_line:
            lines = plain_lines(status)
            if lines != self._last_lines:
                self.message("\n".join(lines))
            self._last_lines, self._next_line = lines, time.monotonic() + _PLAIN_EVERY_SECONDS

    def message(self, text: str, style: str = "") -> None:
        """Say something, above the table if there is one."""
        if self._live:
            self.console.print(Text(text, style=style), soft_wrap=True)
            return
        with contextlib.suppress(OSError):  # on a full disk, say: the run is worth more than the line
            self.console.file.write(f"{text}\n")
            self.console.file.flush()


def render(status: Mapping[str, Any], footer: str = "") -> ConsoleRenderable:
    """The run in three lines, a row for each learner, and below what there is to say of some."""
    head = Table.grid(padding=(0, 1), expand=True)
    for ratio in (None, 1, None):
        head.add_column(ratio=ratio)
    step, total_steps = number(status.get("outer_step")) or 0, number(status.get("total_steps")) or 1
    bar = ProgressBar(total=total_steps, completed=step, complete_style="green")
    head.add_row(Text(word(status.get("state")), "bold"), bar, Text(steps_line(status), "bold"))
    table = Table(box=None, pad_edge=False, header_style="dim")
    for column in cells({}):
        table.add_column(column, justify="left" if column in ("learner", "state") else "right")
    notes = []
    # Those first of whom there is something to say: not all may fit.
    rows = sorted(learners(status), key=lambda learner: not note(learner))
    for learner in sorted(rows[:_MOST_ROWS], key=lambda learner: number(learner.get("learner_id")) or 0):
        row = cells(learner)
        table.add_row(*(Text(cell, _COLORS.get(cell, "") if name == "state" else "") for name, cell in row.items()))
        style = "dim" if row["state"] == "training" else "yellow"
        notes += [Text(f"{row['learner']}: {said}", style) for said in [note(learner)] if said]
    more = len(rows) - _MOST_ROWS
    notes += [Text(f"and {more} others, of whom there is nothing to say")] if more > 0 else []
    if rows:
        lines = [_MEANWHILE] if status.get("state") == NO_SYNCER else []
        lines += [start_gate(status).strip(), merges_line(status), network_line(status), evaluation_line(status)]
    else:
        lines = [start_gate(status).strip(), _BEFORE]
    below: list[ConsoleRenderable] = [
        Text(),
        *([table] if rows else []),
        *notes,
        *([Text(footer, "dim")] if footer and status.get("state") not in ("finished", "stopped") else []),
    ]
    return Constrain(Group(head, *(Text(line) for line in lines if line), *below), _WIDTH)
