"""Draw the README's picture, docs/race.svg: `python docs/tools/picture.py`. Needs matplotlib.

It plots the held-out loss against the clock, from the stored results of benchmarks/network/race.py.
"""

import sys
from pathlib import Path

import matplotlib.pyplot as plt

DOCS = Path(__file__).parents[1]
sys.path.insert(0, str(DOCS.parent / "benchmarks" / "network"))

from race_results import RESULTS, Result, read_results  # noqa: E402
from race_scenario import FAST, SLOW  # noqa: E402

TITLES = {FAST: "Fast links", SLOW: "100 Mbit/s, 50 ms"}
# These colors are readable on light and dark pages.
TEXT_COLOR, KILL_COLOR = "#768390", "#ef4444"
COLORS = {"DDP": "#768390", "torchft, every step": "#8b5cf6", "torchft, DiLoCo": "#f59e0b", "hf-diloco": "#14b8a6"}
LOSS_RANGE = (1.7, 3.2)


def draw_panel(axis: plt.Axes, results: dict[str, Result]) -> None:
    """Draw the runs on one kind of link. Each line ends in a dot at the saved model."""
    for system, color in COLORS.items():
        if system in results:
            seconds, losses = zip(*results[system].curve, strict=True)
            axis.plot(seconds, losses, "-o", markevery=[-1], markersize=5, color=color, label=system)
    kill_times = [kill.at for kill in results["hf-diloco"].entry.kills]
    axis.vlines(kill_times, *LOSS_RANGE, KILL_COLOR, "dotted", label="A machine is killed", linewidth=1, zorder=0)
    axis.spines[["top", "right"]].set_visible(False)


def draw(results: list[Result]) -> plt.Figure:
    """Return a figure with a panel for each kind of link."""
    colored = ["text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color"]
    plt.rcParams.update(dict.fromkeys(colored, TEXT_COLOR))
    figure, axes = plt.subplots(ncols=len(TITLES), figsize=(8.5, 3.2), sharex=True, sharey=True, layout="constrained")
    for axis, (links, title) in zip(axes, TITLES.items(), strict=True):
        draw_panel(axis, {result.entry.system: result for result in results if result.entry.links == links})
        axis.set(title=title, xlabel="Seconds")
    axes[0].set(ylabel="Held-out loss", xlim=(0, None), ylim=LOSS_RANGE)
    handles, labels = axes[0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside lower center", ncols=len(labels), frameon=False, columnspacing=1.2)
    return figure


def main() -> None:
    """Write the picture."""
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "race"})
    draw(read_results(RESULTS)).savefig(DOCS / "race.svg", transparent=True, metadata={"Date": None, "Creator": None})


if __name__ == "__main__":
    main()
