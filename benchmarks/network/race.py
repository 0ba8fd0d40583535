"""Measure the time and the final loss of DDP, PowerSGD, LocalSGD, torchft's DiLoCo and hf-diloco on equal tokens.

    python benchmarks/network/race.py --peer-python VENV/bin/python [--seeds 1 2 3] [--plot race.svg]
    python benchmarks/network/race.py --report       # print the table of the recorded results

Two machines train the model of examples/pretrain_clm.py. Each is a network namespace with one training thread, behind
its own link of 100 Mbit/s. So is the third host, which runs the syncer or torchft's lighthouse. A round trip between
any two hosts takes 50 ms. Needs root, gcc, iproute2 and two idle cores. VENV has torchft, torch and Transformers, and
--plot needs matplotlib. Results are appended to a file, so an interrupted command can be resumed.

Every system first gets five tuning runs on seed 0: four learning rates, and then one other change to the best of these
runs. It races with the settings that gave the lowest loss. The peers are synchronous, so their loss does not depend on
the link, and they are tuned on unlimited links to save time. hf-diloco is tuned on the links of the race.

The clock starts at the first step, and stops when machine 0 has the final model. That machine saves its weights every
20 steps, and they are evaluated after the run. The order of the systems alternates between seeds.

The speedup compares the times that a system and DDP bf16 need to reach the higher of their two final losses. It depends
on the step time, which is about 0.1 s here, and it interrupts DDP before its learning rate has fully decayed. Tuning
for loss makes PowerSGD and LocalSGD slower than they could be. Tokens are characters.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import statistics
import sys
from collections.abc import Callable
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path
from typing import Any

from race_runs import LINK, Entry, Result, run

Settings = dict[str, Any]

TUNING_SEED, SEEDS = 0, [1, 2, 3]
BASELINE = "DDP bf16"
LEARNING_RATES = (5e-4, 1e-3, 1.4e-3, 2e-3)
# The initial settings of each system, and the change that its last tuning run tries.
SYSTEMS: dict[str, tuple[Settings, Settings]] = {
    "DDP fp32": ({}, {"learning_rate": 1.2e-3}),
    "DDP bf16": ({}, {"learning_rate": 1.2e-3}),
    "PowerSGD": ({"rank": 16}, {"rank": 32}),
    "LocalSGD": ({"interval": 50}, {"interval": 20}),
    "torchft": ({"interval": 16, "delay": 2, "alpha": 0.5, "momentum": 0.5}, {"interval": 8}),
    "hf-diloco": ({}, {"sync_every": 8}),
}
# hf-diloco also races with this change to its tuned settings, to show how much of its result is due to its merge rule.
ABLATION: Settings = {"merge": "rda"}


def read_results(path: Path) -> list[Result]:
    records = map(json.loads, path.read_text().splitlines() if path.exists() else [])
    return [Result(**record | {"entry": Entry(**record["entry"])}) for record in records]


def tune(system: str, steps: int, measure: Callable[[Entry], Result]) -> Settings:
    """Return the settings with the lowest final loss among a system's tuning runs."""

    def loss(settings: Settings) -> float:
        return measure(Entry(system, settings, steps, TUNING_SEED)).final_loss

    initial, change = SYSTEMS[system]
    best = min((initial | {"learning_rate": rate} for rate in LEARNING_RATES), key=loss)
    return min(best, best | change, key=loss)


def by_label(results: list[Result]) -> dict[str, list[Result]]:
    """Group the runs into the rows of the table, in the order of SYSTEMS."""
    groups: dict[str, list[Result]] = {}
    for one in sorted(results, key=lambda one: (list(SYSTEMS).index(one.entry.system), one.entry.label)):
        groups.setdefault(one.entry.label, []).append(one)
    return groups


def seconds_to_reach(result: Result, loss: float) -> float:
    """Return when a run first reached a loss, interpolated between its snapshots."""
    for (start, before), (end, after) in pairwise(result.curve):
        if before > loss >= after:
            return start + (end - start) * (before - loss) / (before - after)
    return math.nan


def speedup(result: Result, baseline: Result) -> float:
    """Compare the times that two runs need to reach the higher of their final losses."""
    loss = max(result.final_loss, baseline.final_loss)
    return seconds_to_reach(baseline, loss) / seconds_to_reach(result, loss)


def table(results: list[Result]) -> str:
    """Return each system's mean time, loss and traffic as Markdown. Differences are between runs of the same seed."""
    baseline = {one.entry.seed: one for one in results if one.entry.system == BASELINE}
    comparisons = [f"Loss against {BASELINE}", "Speedup at equal loss (range)"]
    rows = [
        ["System", "Settings", "Seconds (range)", "Final loss (range)", *comparisons, "Traffic"],
        ["---", "---", *["--:"] * 5],
    ]
    for runs in by_label(results).values():
        pairs = [(one, baseline[one.entry.seed]) for one in runs if one.entry.seed in baseline]
        changes = [one.final_loss / other.final_loss - 1 for one, other in pairs]
        row = [
            runs[0].entry.system,
            ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in runs[0].entry.settings.items()),
            _mean_and_range([one.seconds for one in runs], ".1f"),
            _mean_and_range([one.final_loss for one in runs], ".3f"),
            f"{100 * statistics.mean(changes):+.1f} %" if pairs else "-",
            _mean_and_range([speedup(*pair) for pair in pairs], ".1f") if pairs else "-",
            f"{statistics.mean(one.num_bytes for one in runs) / 1e6:,.0f} MB",
        ]
        rows.append(row)
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _mean_and_range(values: list[float], style: str) -> str:
    return f"{statistics.mean(values):{style}} ({min(values):{style}} to {max(values):{style}})"


def plot(results: list[Result], path: Path) -> None:
    """Plot the held-out loss against time, with one line for each system and seed."""
    import matplotlib.pyplot as plt

    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "race"})
    figure, axis = plt.subplots(figsize=(9, 3.6), layout="constrained")
    for index, runs in enumerate(by_label(results).values()):
        for number, one in enumerate(runs):
            label = None if number else one.entry.label
            axis.plot(*zip(*one.curve, strict=True), "o-", markevery=[-1], color=f"C{index}", linewidth=1, label=label)
    lowest = min(one.final_loss for one in results)
    axis.set(xlabel="Seconds since the first step", ylabel="Held-out loss", xlim=0, ylim=(0.97 * lowest, 1.5 * lowest))
    axis.set_title("Equal tokens across 100 Mbit/s and 50 ms, one line for each seed", loc="left", fontsize="medium")
    axis.spines[["top", "right"]].set_visible(False)
    axis.legend(frameon=False, ncols=2)
    figure.savefig(path, metadata={"Date": None})


def run_missing(options: argparse.Namespace) -> None:
    def measure(entry: Entry) -> Result:
        for result in read_results(options.results):
            if result.entry == entry:
                return result
        link = None if entry.seed == TUNING_SEED and entry.system != "hf-diloco" else LINK
        result = run(entry, link, options.peer_python and options.peer_python.absolute())
        traffic = f"{result.num_bytes / 1e6:.0f} MB, {result.num_batches} batches"
        print(f"{entry}: loss {result.final_loss:.3f} after {result.seconds:.1f} s, {traffic}", flush=True)
        with options.results.open("a") as file:
            print(json.dumps(asdict(result)), file=file)
        return result

    tuned = {system: tune(system, options.steps, measure) for system in options.systems}
    entrants = list(tuned.items())
    if "hf-diloco" in tuned:
        entrants.append(("hf-diloco", tuned["hf-diloco"] | ABLATION))
    for index, seed in enumerate(options.seeds):
        for system, settings in entrants[:: -1 if index % 2 else 1]:
            measure(Entry(system, settings, options.steps, seed))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--seeds", nargs="*", type=int, default=SEEDS, help="without a value, only tune")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--peer-python", type=Path, help="a Python with torchft")
    parser.add_argument("--results", type=Path, default=Path("race_results.jsonl"))
    parser.add_argument("--report", action="store_true", help="do not train")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="plot the held-out loss against time")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if TUNING_SEED in options.seeds:
        parser.error(f"Seed {TUNING_SEED} is reserved for tuning. Choose other --seeds.")
    if not options.report:
        if "torchft" in options.systems and not options.peer_python:
            parser.error("torchft needs --peer-python. To leave it out, name the other --systems.")
        if not options.in_namespace:
            os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--in-namespace"])
        run_missing(options)
    results = read_results(options.results)
    results = [one for one in results if one.entry.steps == options.steps and one.entry.seed in options.seeds]
    print(table(results))
    if options.plot:
        plot(results, options.plot)


if __name__ == "__main__":
    main()
