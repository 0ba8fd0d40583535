"""Measure how long DDP, PowerSGD, LocalSGD, torchft's DiLoCo and hf-diloco take to reach DDP's final loss.

    python benchmarks/network/race.py --peer-python VENV/bin/python [--seeds 1 2 3] [--docs]
    python benchmarks/network/race.py --report       # print the table of the recorded results
    python benchmarks/network/race.py --systems LocalSGD --scenarios slow --seeds 0 --set interval=20    # try a setting

Two machines train the model of examples/pretrain_clm.py on the same number of tokens, at the same learning rate. Each
is a network namespace with one training thread. Needs root, gcc, iproute2 and two idle cores. VENV has torchft, torch
and Transformers, and --docs needs matplotlib. Results are appended to a file, so an interrupted command can be resumed.

The clock starts at the first step. Machine 0 saves its weights every 20 steps, and they are evaluated after the run.
The time to a loss is interpolated between these snapshots. A system that ends above that loss would need more tokens,
so the time of its run is shown as a lower bound. The order of the systems alternates between seeds.

In the scenario with faults, machine 0 runs at half speed. Machine 1 is killed after 10 s and started again 10 s later.
DDP, PowerSGD and LocalSGD then resume from a checkpoint that is at most 20 steps old.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import re
import statistics
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from race_runs import SCENARIOS, Entry, run

DOCS = Path(__file__).parents[2] / "docs"
SEEDS = [1, 2, 3]
TITLES = {"fast": "Fast link", "slow": "100 Mbit/s, 50 ms", "faults": "The same with faults"}
# torchft's settings come from three tries on seed 0, which the results file lists. The other peers are limited by
# latency: a higher rank costs PowerSGD no round trip, and LocalSGD needs several for each tensor that it averages.
SETTINGS: dict[str, dict[str, Any]] = {
    "DDP": {},
    "PowerSGD": {"rank": 16},
    "LocalSGD": {"interval": 50},
    "torchft": {"interval": 16, "delay": 2, "alpha": 0.5, "lr": 1.0, "momentum": 0.5},
    "hf-diloco": {},
}


@dataclass(frozen=True)
class Result:
    """The measurements of one run."""

    entry: Entry
    curve: list[tuple[float, float]]  # seconds and held-out loss
    num_bytes: int  # across the path in both directions, including packet headers

    @property
    def final_loss(self) -> float:
        return self.curve[-1][1]

    def seconds_to(self, loss: float) -> float:
        """Return when the curve first reaches a loss, or when it ends if it never does."""
        for (began, before), (ended, after) in itertools.pairwise(self.curve):
            if after <= loss < before:
                return began + (ended - began) * (before - loss) / (before - after)
        return self.curve[-1][0]


def read_results(path: Path) -> list[Result]:
    records = map(json.loads, path.read_text().splitlines() if path.exists() else [])
    return [Result(**record | {"entry": Entry(**record["entry"])}) for record in records]


def paired(results: list[Result], system: str, scenario: str) -> list[tuple[Result, float]]:
    """Return a system's runs with its chosen settings, each with DDP's final loss on the same seed."""
    runs = [one for one in results if one.entry.scenario == scenario]
    targets = {one.entry.seed: one.final_loss for one in runs if one.entry.system == "DDP"}
    chosen = [one for one in runs if (one.entry.system, one.entry.settings) == (system, SETTINGS[system])]
    return [(one, targets[one.entry.seed]) for one in chosen if one.entry.seed in targets]


def time_cell(runs: list[tuple[Result, float]]) -> str:
    """Format the median time to the target. It is a lower bound if it could change with the runs that fell short."""
    if not runs:
        return "-"
    seconds = [one.seconds_to(target) for one, target in runs]
    reached = [one.seconds_to(target) if one.final_loss <= target else float("inf") for one, target in runs]
    median = statistics.median(seconds)
    return f"{'> ' if statistics.median(reached) > median else ''}{median:.0f} s"


def table(results: list[Result]) -> str:
    """Return the median times, and the final loss and traffic on the slow link, as Markdown."""
    rows = [["System", *TITLES.values(), "Final loss", "Traffic"], ["---", *["--:"] * (len(TITLES) + 2)]]
    for system in SETTINGS:
        row = [system, *(time_cell(paired(results, system, scenario)) for scenario in TITLES)]
        if runs := paired(results, system, "slow"):
            change = statistics.mean(one.final_loss / target - 1 for one, target in runs)
            row += [f"{100 * change:+.1f} %", f"{statistics.median(one.num_bytes for one, _ in runs) / 1e6:,.0f} MB"]
        rows.append(row + ["-"] * (len(rows[0]) - len(row)))
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def plot(results: list[Result], path: Path) -> None:
    """Plot the median times as bars, one panel for each scenario."""
    import matplotlib.pyplot as plt

    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "race"})
    figure, axes = plt.subplots(1, len(TITLES), figsize=(9, 2.9), sharex=True, sharey=True, layout="constrained")
    for axis, (scenario, title) in zip(axes, TITLES.items(), strict=True):
        for system in reversed(SETTINGS):
            runs = paired(results, system, scenario)
            seconds, label = statistics.median(one.seconds_to(target) for one, target in runs), time_cell(runs)
            color = "#1f6feb" if system == "hf-diloco" else "#8c959f"
            bar = axis.barh(system, seconds, color=color, edgecolor=color, fill=not label.startswith(">"))
            axis.bar_label(bar, [label], padding=3)
        axis.set_title(title, loc="left", fontsize="medium")
        axis.spines[["top", "right"]].set_visible(False)
        axis.margins(x=0.25)
    figure.supxlabel("Seconds to reach DDP's final loss. An empty bar ended above that loss.", fontsize="medium")
    figure.savefig(path, metadata={"Date": None})


def run_missing(options: argparse.Namespace) -> None:
    changes = {name: json.loads(value) for name, _, value in (text.partition("=") for text in options.set)}
    for index, seed in enumerate(options.seeds):
        for scenario, system in itertools.product(options.scenarios, options.systems[:: -1 if index % 2 else 1]):
            entry = Entry(system, SETTINGS[system] | changes, scenario, options.steps, seed)
            if entry in [one.entry for one in read_results(options.results)]:
                continue
            result = Result(entry, *run(entry, options.peer_python and options.peer_python.absolute()))
            seconds, loss = result.curve[-1]
            print(f"{entry}: loss {loss:.3f} after {seconds:.1f} s, {result.num_bytes / 1e6:.0f} MB", flush=True)
            with options.results.open("a") as file:
                print(json.dumps(asdict(result)), file=file)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--systems", nargs="+", choices=SETTINGS, default=list(SETTINGS))
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--set", nargs="+", default=[], metavar="NAME=JSON", help="change settings of the systems")
    parser.add_argument("--peer-python", type=Path, help="a Python with torchft")
    parser.add_argument("--results", type=Path, default=Path(__file__).with_name("race_results.jsonl"))
    parser.add_argument("--report", action="store_true", help="do not train")
    parser.add_argument("--docs", action="store_true", help="update the table of docs/benchmarks.md and the plot")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.report:
        if "torchft" in options.systems and not options.peer_python:
            parser.error("torchft needs --peer-python. To leave it out, name the other --systems.")
        if not options.in_namespace:
            os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--in-namespace"])
        run_missing(options)
    results = read_results(options.results)
    results = [one for one in results if one.entry.steps == options.steps and one.entry.seed in options.seeds]
    print(table(results))
    if options.docs:
        page = DOCS / "benchmarks.md"
        text = re.sub(r"(<!-- table: race -->\n)(\|.*\n)*", rf"\1{table(results)}\n", page.read_text("utf-8"))
        page.write_text(text, "utf-8")
        plot(results, DOCS / "race.svg")


if __name__ == "__main__":
    main()
