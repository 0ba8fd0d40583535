"""Displays the run status as a live table on a terminal, or as plain lines otherwise."""

import contextlib
import shlex
from pathlib import Path

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, ConsoleRenderable, Group, RenderResult
from rich.constrain import Constrain
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from hf_diloco.storage.status_file import NO_SYNCER, OVER, Status, StatusLike, as_status
from hf_diloco.syncer.monitoring.formatting import (
    MISSING,
    cells,
    coverage_lines,
    damping_line,
    departed_line,
    evaluation_line,
    merges_line,
    mirror_line,
    network_line,
    note,
    overlap_line,
    shorter,
    source_lines,
    spike_line,
    stall_line,
    start_gate,
    steps_line,
    tokens_line,
    wait_lines,
    waste_lines,
    word,
    wrap_lines,
)
from hf_diloco.syncer.monitoring.periodic import PeriodicStatus

_COLORS = {
    "training": "green", "finished": "cyan", "disconnected": "red", "evicted": "red", "left": "dim", "idle": "yellow",
}  # fmt: skip
_WIDTH = 100  # columns, at most
_MAX_ROWS = 14  # fits a terminal of 24 lines
_OPTIONAL_COLUMNS = ("computing", "sends", "host", "lr")  # in the order in which a narrow terminal loses them
_COLUMN_GAP = 2
_ERASE_ROW_AND_GO_UP = "\x1b[2K\x1b[1A"
_MAX_SOURCES = 6
_MAX_DATASETS = 4
_NO_SYNCER_HINT = "Learners that are still running are merged when the syncer restarts. Last status:"
_NO_LEARNERS_HINT = "A learner connects after it has loaded its model and data."


class Display:
    """Context manager that shows the status as a live table on a terminal, and as periodic log lines otherwise.

    If ``run_dir`` is given, the table's footer shows the command for adding a learner to that run. With
    ``explains_batch``, it says what the recipe's batch is.
    """

    def __init__(self, console: Console, run_dir: Path | None = None, *, explains_batch: bool = False) -> None:
        self.console = console
        self._explains_batch = explains_batch
        self._recipe_batch_size: int | None = None
        self._footer = (
            f"To add a learner: hf-diloco status {shlex.quote(str(shorter(run_dir)))} --join" if run_dir else ""
        )
        is_interactive = console.is_terminal and not console.is_dumb_terminal
        self._live = Live(console=console, auto_refresh=False) if is_interactive else None
        self._periodic = PeriodicStatus()
        self._last_status = Status()
        self._width = console.width  # at which the table was last drawn

    def __enter__(self) -> Display:
        if self._live:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live:
            self._live.stop()

    def end(self, status: StatusLike) -> None:
        """Show the final status and stop the live display, so that later messages are printed below it."""
        self._footer = ""
        self.update(status, now=True)
        if self._live:
            self._live.stop()

    def update(self, status: StatusLike, *, now: bool = False) -> None:
        """Show the status if it has changed. Plain-text output is brief and rate-limited unless ``now`` is set."""
        status = as_status(status)
        if not status:
            return
        if self._explains_batch and status.recipe_batch_size not in (None, self._recipe_batch_size):
            self._recipe_batch_size = status.recipe_batch_size
            unit = status.coverage[0].unit if status.coverage else "examples"
            if status.recipe_batch_size == 1:
                unit = "batch" if unit == "batches" else "example"
            self.message(f"One step of the recipe has {status.recipe_batch_size:,} {unit} (--recipe-batch-size).")
        if self._live:
            self._follow_resize(self._live)
            if status != self._last_status:
                self._live.update(render(status, self._footer), refresh=True)
            self._last_status = status
        elif lines := self._periodic.complete(status) if now else self._periodic.due(status):
            self.message("\n".join(lines))

    def _follow_resize(self, live: Live) -> None:
        """Redraw the table after a resize. A narrower terminal has wrapped it into more rows than Rich would erase."""
        old_width, self._width = self._width, self.console.width
        if old_width == self._width or not live.is_started:
            return
        lines = self.console.render_lines(live.renderable, self.console.options.update_width(old_width), pad=False)
        lengths = [Segment.get_line_length(line) for line in lines[: self.console.height]]
        num_added_rows = sum((length - 1) // self._width for length in lengths if length)
        self.console.file.write(_ERASE_ROW_AND_GO_UP * num_added_rows)
        live.refresh()

    def message(self, text: str, style: str = "") -> None:
        """Print a message, above the table if there is one."""
        if self._live:
            self._follow_resize(self._live)
            self.console.print(Text(text, style=style), soft_wrap=True)
            return
        with contextlib.suppress(OSError):  # a full disk must not end the run
            self.console.file.write(f"{text}\n")
            self.console.file.flush()


def render(status: StatusLike, footer: str = "") -> ConsoleRenderable:
    """Render the run's progress, the table of learners, and any delays or problems of each learner."""
    status = as_status(status)
    head = Table.grid(padding=(0, 1), expand=True)
    for ratio in (None, 1, None):
        head.add_column(ratio=ratio)
    progress = status.outer_step / (status.total_steps or 1) if status.progress is None else status.progress
    bar = ProgressBar(total=1, completed=progress, complete_style="green")
    head.add_row(Text(word(status.state), "bold"), bar, Text(steps_line(status), "bold"))
    lines = [f"waiting{gate}"] if (gate := start_gate(status)) else []
    if status.learners:
        lines += [_NO_SYNCER_HINT] if status.state == NO_SYNCER else []
        lines += [merges_line(status), damping_line(status), network_line(status)]
        lines += [evaluation_line(status), mirror_line(status)]
        lines += coverage_lines(status)[:_MAX_DATASETS]
        if len(status.coverage) > _MAX_DATASETS:
            lines.append(f"data: and {len(status.coverage) - _MAX_DATASETS} more (see status --json)")
        sources = source_lines(status)
        lines += sources[:_MAX_SOURCES]
        if len(sources) > _MAX_SOURCES:
            lines.append(f"and {len(sources) - _MAX_SOURCES} more sources (see status --json)")
        lines.append(overlap_line(status))
    else:
        lines.append(_NO_LEARNERS_HINT)
    below = _render_learners(status) if status.learners else []
    below += [Text(line, "yellow") for line in wrap_lines([*wait_lines(status), *waste_lines(status)], _WIDTH)]
    below += [Text(line, "red") for line in (spike_line(status), stall_line(status)) if line]
    if footer and status.state not in OVER:
        below.append(Text(footer, "dim"))
    return Constrain(Group(head, *(Text(line) for line in lines if line), Text(), *below), _WIDTH)


class _LearnerTable:
    """A table with one line for each learner. It omits the optional columns that are empty or do not fit."""

    def __init__(self, rows: list[dict[str, str]]) -> None:
        self._rows = rows

    def _columns(self, max_width: int) -> list[str]:
        widths = {}
        for name in self._rows[0]:
            texts = {row[name] for row in self._rows}
            if texts != {MISSING} or name not in ("step", *_OPTIONAL_COLUMNS):
                widths[name] = max(map(cell_len, {name, *texts}))
        for name in _OPTIONAL_COLUMNS:
            if sum(widths.values()) + _COLUMN_GAP * (len(widths) - 1) > max_width:
                widths.pop(name, None)
        return list(widths)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        table = Table(box=None, pad_edge=False, header_style="dim")
        columns = self._columns(options.max_width)
        for name in columns:
            table.add_column(name, justify="left" if name in ("learner", "host", "state") else "right")
        for row in self._rows:
            styles = {"state": _COLORS.get(row["state"], "")}
            table.add_row(*(Text(row[name], styles.get(name, "")) for name in columns))
        yield table


def _render_learners(status: Status) -> list[ConsoleRenderable]:
    by_urgency = sorted(status.learners, key=lambda learner: (not note(learner), -learner.tokens_lost))
    shown = sorted(by_urgency[:_MAX_ROWS], key=lambda learner: learner.learner_id)
    table = _LearnerTable([cells(learner, status) for learner in shown])
    notes = []
    for learner in shown:
        if remark := note(learner):
            notes.append(
                Text(f"learner {learner.learner_id}: {remark}", "dim" if learner.state == "training" else "yellow")
            )
    if num_hidden := len(status.learners) - len(shown):
        notes.append(Text(f"and {num_hidden} more (see status --json)"))
    if departed := departed_line(status):
        notes.append(Text(departed, "dim"))
    if tokens := tokens_line(status):
        notes.append(Text(tokens, "dim"))
    return [table, *notes]
