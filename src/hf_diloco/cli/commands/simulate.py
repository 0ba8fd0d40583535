"""Implements the ``hf-diloco simulate`` command."""

import csv
import importlib.util
import itertools
import json
import math
import shlex
import statistics
import sys
import textwrap
import typing
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.progress import Progress, track
from rich.table import Table

from hf_diloco.cli.options import with_flags, with_settings
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.limits import MAX_COMBINATIONS, MAX_SIMULATED_EVENTS, check_limit, check_limits
from hf_diloco.tools.simulate.cluster import DECOUPLED, METHODS, Cluster

Row = dict[str, Any]
_HEADER_WIDTH = 9  # the width of a result column
# These settings also affect streaming or synchronous DiLoCo.
_MATTER_TO_OTHERS = {"preset", "sync_every", "num_fragments", "overlap_steps", "wire_format"}


@with_flags(Cluster, "given", "Cluster", str)
@with_settings
def simulate(
    given: dict[str, str],
    settings: dict[str, Any],
    methods: Annotated[str, typer.Option(metavar="METHOD,...", help="Training methods to compare.")] = ",".join(
        METHODS
    ),
    days: Annotated[float, typer.Option(min=0.01, help="Simulated duration.")] = 30.0,
    num_seeds: Annotated[int, typer.Option(min=1, help="Number of repetitions with different failures.")] = 3,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, one line for each row.")] = False,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV.")] = False,
    tape: Annotated[
        Path | None,
        typer.Option(metavar="RUN_DIR", help="Also simulate the protocol, and write an event tape for `report`."),
    ] = None,
    plot: Annotated[Path | None, typer.Option(metavar="FILE", help="Write a plot to this HTML file.")] = None,
) -> None:
    """Estimate cluster goodput under failures and compare training methods.

    Cluster options accept comma-separated values, as in --num-learners 2,4. Every combination is simulated.

    Goodput is useful training throughput as a fraction of what the same machines achieve without failures or waiting.
    Uptime is the fraction of time in which any learner trains. Results are the mean ± standard error over the seeds.

    Failures are assumed to be independent, and repair times exponential. The steps that a job repeats after it restarts
    from a checkpoint are left out, so a real restart costs more.

    After a failure, data-parallel training restarts the whole job with a spare slice, whereas its elastic variant
    pauses briefly and continues without the slice. In synchronous DiLoCo, learners wait for each other and for the
    network at each merge. In streaming DiLoCo, a learner waits only if it is more than --overlap-steps ahead of
    another.

    To see what the failures would do to your model's loss, give the directory of --tape to `hf-diloco replay`.
    """
    _check_output(plot, as_json and as_csv)
    wanted = [method.strip() for method in methods.split(",")]
    if unknown := sorted(set(wanted) - set(METHODS)):
        raise ConfigError(f"Unknown method {unknown[0]!r}. Choose from {', '.join(METHODS)}.")
    values = {name: [_parse(name, value) for value in text.split(",")] for name, text in given.items()}
    if tape is None and (unused := sorted(settings.keys() - _MATTER_TO_OTHERS)):
        raise ConfigError(f"--{unused[0].replace('_', '-')} has no effect without --tape. Add --tape or omit it.")
    check_limit("The number of combinations of the options", math.prod(map(len, values.values())), MAX_COMBINATIONS)
    clusters = [dict(zip(values, chosen, strict=True)) for chosen in itertools.product(*values.values())]
    for cluster in clusters:
        check_limits(cluster)
    varied = [name for name, several in values.items() if len(several) > 1]
    if tape is not None and varied:
        raise ConfigError(f"--tape simulates one cluster. Pass a single value for {varied[0]}.")
    if tape is not None and DECOUPLED not in wanted:
        raise ConfigError(f"--tape requires {DECOUPLED}. Add it to --methods.")
    cells = [({name: one[name] for name in varied}, Cluster(**one), how) for one in clusters for how in wanted]
    if "line_gbits" in given and all(one.num_sites == 1 and not one.num_scavenged_learners for _, one, _ in cells):
        raise ConfigError("--bandwidth-gbps has no effect within one site. Also pass --num-sites.")
    num_events = days * num_seeds * sum(cluster.events_per_day for _, cluster, _ in cells)
    check_limit("The number of failures and slowdowns in these --days and seeds", num_events, MAX_SIMULATED_EVENTS)
    config = SyncerConfig(**{"expected_learners": settings.get("min_quorum", 1), **settings})
    if tape is not None:
        _write_tape(cells[0][1], settings, tape)
    rows = list(_simulate(cells, config, days, num_seeds))
    if as_json:
        typer.echo("\n".join(json.dumps(row) for row in rows))
    elif as_csv:
        writer = csv.DictWriter(sys.stdout, rows[0])
        writer.writeheader()
        writer.writerows(rows)
    else:
        Console(highlight=False).print(_table(rows))
    if plot is not None:
        _draw(rows, varied, plot)


def _check_output(plot: Path | None, is_twofold: bool) -> None:
    if is_twofold:
        raise ConfigError("Pass either --json or --csv, not both.")
    if plot is not None and importlib.util.find_spec("plotly") is None:
        raise ConfigError("--plot needs plotly, which is not installed: pip install 'hf-diloco[report]'")
    if plot is not None and (plot.is_dir() or not plot.parent.is_dir()):
        raise ConfigError(f"--plot {plot} must be a file in an existing directory.")


def _write_tape(cluster: Cluster, settings: Row, run_dir: Path) -> None:
    from hf_diloco.storage.run_directory import RunDirectory
    from hf_diloco.storage.tape import iterate_tape
    from hf_diloco.tools.report.timeline import Timeline
    from hf_diloco.tools.simulate.taped_run import run_on_tape

    config = SyncerConfig(**{"total_steps": 1000, "expected_learners": cluster.num_learners, **settings})
    path = RunDirectory(run_dir).tape
    with Progress(console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("Global steps", total=config.total_steps)
        for outer_step in run_on_tape(cluster, config, path):
            progress.update(task, completed=outer_step)
    timeline = Timeline().read(iterate_tape(path))
    participants = statistics.fmean(merge.num_participants for merge in timeline.merges)
    staleness = statistics.fmean(merge.staleness for merge in timeline.merges if not math.isnan(merge.staleness))
    typer.echo(
        f"Simulated {config.total_steps:,} steps and {timeline.num_merges:,} merges. On average, a merge has "
        f"{participants:.1f} learners and is applied {staleness:.1f} steps later. "
        f"{timeline.tokens.merged / sum(timeline.tokens):.1%} of the tokens trained are merged.\n"
        f"To view the run: hf-diloco report {shlex.quote(str(run_dir))}",
        err=True,
    )


def _parse(name: str, text: str) -> Any:
    """Parse one value of a `Cluster` field, or raise `ConfigError`."""
    kind = typing.get_type_hints(Cluster)[name]
    try:
        if kind is bool:
            return {"true": True, "false": False}[text]
        if kind is int:
            number = float(text)  # accepts 2.4e6 for an integer
            return int(number) if number == int(number) else number / 0
        return float(text) if kind is float else tuple(map(float, text.split(":")))
    except ArithmeticError, KeyError, ValueError:
        wanted = {bool: "true or false", int: "a whole number", float: "a number"}.get(kind, "numbers, as in 1:1.2")
        raise ConfigError(f"--{name.replace('_', '-')} must be {wanted}, not {text!r}.") from None


def _simulate(
    cells: Sequence[tuple[Row, Cluster, str]], config: SyncerConfig, days: float, num_seeds: int
) -> Iterator[Row]:
    """Return one row per cluster and method, with each result and its standard error."""
    from hf_diloco.tools.simulate.cluster_run import measure

    console = Console(stderr=True)
    work = [(cell, seed) for cell in cells for seed in range(num_seeds)]
    results = []
    for (varied, cluster, method), seed in track(work, "Simulating", console=console, transient=True):
        results.append(measure(cluster, method, config, days=days, seed=seed))
        if len(results) == num_seeds:
            row = {**varied, "method": method}
            for name in results[0]:
                found = [result[name] for result in results]
                row[name] = statistics.fmean(found)
                row[f"{name}_error"] = statistics.stdev(found) / math.sqrt(num_seeds) if num_seeds > 1 else None
            yield row
            results = []


def _table(rows: Sequence[Row]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    names = [name for name in rows[0] if not name.endswith("_error")]
    for name in names:
        header = textwrap.fill(name.replace("_", " "), _HEADER_WIDTH)
        table.add_column(header, justify="left" if name == "method" else "right", overflow="fold")
    for row in rows:
        table.add_row(*(_cell(row, name) for name in names))
    return table


def _cell(row: Row, name: str) -> str:
    value = row[name]
    if f"{name}_error" in row:  # a result column
        error = row[f"{name}_error"]
        return f"{value:,.1f}" if error is None else f"{value:,.1f} ± {error:.1f}"
    return f"{value:,.10g}" if isinstance(value, int | float) and not isinstance(value, bool) else str(value)


def _draw(rows: Sequence[Row], varied: Sequence[str], path: Path) -> None:
    """Plot goodput against the first option that has several values, with one line per remaining configuration."""
    from plotly.graph_objects import Figure

    figure = Figure()
    x = varied[0] if varied else "method"
    lines: dict[str, list[Row]] = {}
    for row in rows:
        label = ", ".join([row["method"], *(f"{name} {row[name]}" for name in varied[1:])]) if varied else "goodput"
        lines.setdefault(label, []).append(row)
    for label, of_line in lines.items():
        errors = {"type": "data", "array": [row["goodput_percent_error"] for row in of_line]}
        figure.add_scatter(
            x=[str(row[x]) for row in of_line],
            y=[row["goodput_percent"] for row in of_line],
            error_y=errors,
            name=label,
        )
    figure.update_layout(xaxis_title=x.replace("_", " "), yaxis_title="goodput, %", yaxis_rangemode="tozero")
    try:
        figure.write_html(path)
    except OSError as error:
        raise DiLoCoError(f"Cannot write the plot: {error}. Choose another path for --plot.") from error
