"""Draw the README's picture, docs/race.svg: `python docs/tools/picture.py`. Needs matplotlib.

It plots the retained work against the clock, from the stored results of benchmarks/network/race.py.
"""

import sys
from itertools import takewhile
from pathlib import Path

import matplotlib.pyplot as plt

DOCS = Path(__file__).parents[1]
sys.path.insert(0, str(DOCS.parent / "benchmarks" / "network"))

from race import parse_options, race, stored_run  # noqa: E402
from race_results import Result  # noqa: E402
from race_scenario import FAST, SLOW, VERY_SLOW  # noqa: E402

TITLES = {FAST: "Unlimited links", SLOW: "100 Mbit/s, 50 ms", VERY_SLOW: "1 Mbit/s, 50 ms"}
# These colors are readable on light and dark pages.
TEXT_COLOR, KILL_COLOR = "#768390", "#ef4444"
COLORS = {"DDP": "#768390", "torchft, every step": "#8b5cf6", "torchft, DiLoCo": "#f59e0b", "hf-diloco": "#14b8a6"}
MAX_PERCENT = 105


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


def draw(results: list[Result]) -> plt.Figure:
    """Return a figure with a panel for each kind of link."""
    colored = ["text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color"]
    plt.rcParams.update(dict.fromkeys(colored, TEXT_COLOR))
    figure, axes = plt.subplots(ncols=len(TITLES), figsize=(11, 4.8), sharey=True, layout="constrained")
    for axis, (links, title) in zip(axes, TITLES.items(), strict=True):
        draw_panel(axis, {result.entry.system: result for result in results if result.entry.links == links})
        axis.set(title=title)
    axes[0].set(ylabel="Retained work (% of the job)")
    figure.suptitle("One of three machines is killed at each dotted line, and replaced after 20 s")
    return figure


def main() -> None:
    """Write the picture."""
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "race"})
    figure = draw(race(parse_options([]), stored_run))
    figure.savefig(DOCS / "race.svg", transparent=True, metadata={"Date": None, "Creator": None})


if __name__ == "__main__":
    main()
