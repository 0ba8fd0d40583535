"""Draw the manual's pictures from stored results: `python docs/tools/picture.py`. Needs matplotlib.

docs/race.svg shows benchmarks/network/race.py, and docs/gpu-loss.svg shows benchmarks/gpu/gpu_table.py.
The other pictures show cells of benchmarks/quality/grid.py.
"""

import statistics
import sys
from itertools import takewhile
from pathlib import Path

import matplotlib.pyplot as plt

DOCS = Path(__file__).parents[1]
sys.path.insert(0, str(DOCS.parent / "benchmarks" / "gpu"))
sys.path.insert(0, str(DOCS.parent / "benchmarks" / "network"))
sys.path.insert(0, str(DOCS.parent / "benchmarks" / "quality"))

from gpu_report import newest_results  # noqa: E402
from race import parse_options, race, stored_run  # noqa: E402
from race_results import Result  # noqa: E402
from race_scenario import FAST, SLOW, VERY_SLOW  # noqa: E402
from runner.cells import CELLS  # noqa: E402
from runner.published import LONG_FLEETS, RATE_CURVES, fresh_records, long_record, single_machines  # noqa: E402

ALONE = "One machine"
TITLES = {FAST: "Unlimited links", SLOW: "100 Mbit/s, 50 ms", VERY_SLOW: "1 Mbit/s, 50 ms, no kills"}
# These colors are readable on light and dark pages.
TEXT_COLOR, KILL_COLOR = "#768390", "#ef4444"
COLORS = {"DDP": "#768390", "torchft, every step": "#8b5cf6", "torchft, DiLoCo": "#f59e0b", "hf-diloco": "#14b8a6"}
CURVE_COLORS = ("#768390", "#14b8a6", "#f59e0b")  # for one machine, and then the fleets
LONG_STYLES = (("-", "#768390"), (":", "#768390"), ("-", "#14b8a6"), ("-", "#f59e0b"), ("-", "#8b5cf6"))
MAX_PERCENT = 105
SHOWN_LOSSES = (3.2, 4.0)  # The first losses are left out, so that the final ones can be told apart.


def retained_work(result: Result) -> list[list[float]]:
    """Return the points of a line. A replacement reports no work until it has recovered, which is left out."""
    start = list(takewhile(lambda point: not point[1], result.retained))
    points = [*start, *(point for point in result.retained if point[1])]
    return [*points, [result.seconds, points[-1][1]]]


def draw_panel(axis: plt.Axes, results: dict[str, Result]) -> None:
    """Draw the runs on one kind of link, and list their final losses below. A dot marks the saved model."""
    for system, color in COLORS.items():
        result = results[system]
        seconds, shares = zip(*retained_work(result), strict=True)
        percents = [100 * share for share in shares]
        label = f"{system}: {result.loss:.2f}"
        if result.is_extrapolated:
            axis.plot(seconds, percents, "--", color=color, label=f"{label} (extrapolated)")
        else:
            axis.plot(
                seconds, percents, "-o", markevery=[-1], markersize=5, drawstyle="steps-post", color=color, label=label
            )
    kill_times = [kill.at for kill in results["hf-diloco"].entry.kills]
    axis.vlines(kill_times, 0, MAX_PERCENT, KILL_COLOR, "dotted", linewidth=1, zorder=0)
    last_seconds = max(result.seconds for result in results.values() if not result.is_extrapolated)
    axis.set(xlim=(0, 1.03 * last_seconds), ylim=(0, MAX_PERCENT), xlabel="Seconds")
    axis.spines[["top", "right"]].set_visible(False)
    axis.legend(
        title="Final held-out loss", loc="upper left", bbox_to_anchor=(0, -0.2), alignment="left", frameon=False
    )


def draw_race(results: list[Result]) -> plt.Figure:
    """Return a figure with a panel for each kind of link."""
    figure, axes = plt.subplots(ncols=len(TITLES), figsize=(11, 4.8), sharey=True, layout="constrained")
    for axis, (links, title) in zip(axes, TITLES.items(), strict=True):
        draw_panel(axis, {result.entry.system: result for result in results if result.entry.links == links})
        axis.set(title=title)
    axes[0].set(ylabel="Retained work (% of the job)")
    figure.suptitle("One of three machines is killed at each dotted line, and replaced after 20 s")
    return figure


def draw_curves() -> plt.Figure:
    """Return a figure with the held-out loss of the long runs. A dot marks the saved model."""
    figure, axis = plt.subplots(figsize=(7.5, 4), layout="constrained")
    runs = single_machines() | {name: long_record(cell).measures for cell, name in LONG_FLEETS.items()}
    for (name, run), (style, color) in zip(runs.items(), LONG_STYLES, strict=True):
        seconds, losses = zip(*run.curve, (run.seconds, run.loss), strict=True)
        hours = [one / 3600 for one in seconds]
        label = f"{name}: {run.loss:.3f}"
        if run.num_failures:
            label += f" ({run.num_failures} crashes)"
        axis.plot(hours, losses, f"{style}o", markevery=[-1], markersize=5, color=color, label=label)
    axis.set_title("Pre-training 1.5 M parameters, with the step and transfer times of 1 B", fontsize=11)
    axis.set(xlim=(0, None), ylim=SHOWN_LOSSES, xlabel="Simulated hours", ylabel="Held-out loss (lower is better)")
    axis.spines[["top", "right"]].set_visible(False)
    axis.legend(title="Final loss after the same tokens", alignment="left", frameon=False)
    return figure


def draw_rates() -> plt.Figure:
    """Return a figure with the final loss of one recipe at several learning rates."""
    figure, axis = plt.subplots(figsize=(6, 3.5), layout="constrained")
    all_cells = next(iter(RATE_CURVES.values()))
    for (name, cells), color in zip({ALONE: all_cells, **RATE_CURVES}.items(), CURVE_COLORS, strict=True):
        runs = [[one.baseline if name == ALONE else one.measures for one in fresh_records(cell)] for cell in cells]
        losses = [statistics.fmean(run.loss for run in of_cell) for of_cell in runs]
        style = "-o" if cells == all_cells else "o"  # A line would suggest results at the rates between.
        axis.plot([CELLS[cell].baseline.lr for cell in cells], losses, style, markersize=5, color=color, label=name)
    rates = [CELLS[cell].baseline.lr for cell in all_cells]
    axis.set(xscale="log", xlabel="Learning rate of the script", ylabel="Held-out loss (lower is better)")
    axis.set_title("Pre-training a Llama of width 64 for 600 steps", fontsize=11)
    axis.set_xticks(rates, map(str, rates))
    axis.minorticks_off()
    axis.spines[["top", "right"]].set_visible(False)
    axis.legend(frameon=False)
    return figure


def draw_gpu_curves() -> plt.Figure:
    """Return a figure with the script's own evaluations on a GPU, which use a small sample."""
    figure, axis = plt.subplots(figsize=(6, 3.5), layout="constrained")
    results = newest_results(DOCS.parent / "benchmarks" / "gpu" / "results.jsonl")
    for name, color in zip(("one machine", "4 learners", "8 learners"), CURVE_COLORS, strict=True):
        if name in results:
            axis.plot(*zip(*results[name]["curve"], strict=True), "-o", markersize=3, color=color, label=name)
    axis.set(xlim=(0, None), xlabel="Steps of the recipe", ylabel="Loss on 64 held-out examples")
    axis.set_title("Pre-training 100 M parameters on one H200", fontsize=11)
    axis.spines[["top", "right"]].set_visible(False)
    axis.legend(frameon=False)
    return figure


def main() -> None:
    """Write the pictures."""
    colored = ["text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color"]
    plt.rcParams.update(dict.fromkeys(colored, TEXT_COLOR))
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "race"})
    figures = {
        "race.svg": draw_race(race(parse_options([]), stored_run)),
        "long-run.svg": draw_curves(),
        "rates.svg": draw_rates(),
        "gpu-loss.svg": draw_gpu_curves(),
    }
    for name, figure in figures.items():
        figure.savefig(DOCS / name, transparent=True, metadata={"Date": None, "Creator": None})


if __name__ == "__main__":
    main()
