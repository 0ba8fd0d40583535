"""Measure how much sooner than one machine DDP, torchft's DiLoCo and hf-diloco give a model of equal quality.

    python benchmarks/network/race.py --peer-python VENV/bin/python --results new.jsonl

Two machines pre-train a byte-level Llama on equal tokens. Each is a network namespace with one training thread, behind
its own link of 100 Mbit/s. So is the third host, which runs the syncer or torchft's lighthouse. A round trip between
any two hosts takes 50 ms. Batches are padded, so that all three hosts fit on two cores. Needs root, gcc, iproute2 and
idle cores. VENV has this project's libraries, torchft 0.2.0, and OpenTelemetry 1.39, which it can still import. Runs
that are in the results are not repeated.

All systems use the learning rate that is best for one machine on seed 0. torchft also gets the best of several settings
on that seed, while hf-diloco uses its defaults. DDP sends its gradients in bf16.

The clock starts when both machines have loaded the model and the data, and stops when the first has saved the final
model. The order of the systems alternates between seeds.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

from race_runs import ALONE, TUNING_SEED, Entry, Result, run

sys.path.append(str(Path(__file__).parents[1] / "quality"))
from equal_quality import equivalent_share

Settings = dict[str, Any]
Measure = Callable[[Entry], Result]

RESULTS = Path(__file__).with_name("race_results.jsonl")
SYSTEMS = ["DDP", "torchft", "hf-diloco"]
SEEDS = [1, 2]
NUM_STEPS = 200
LEARNING_RATES = (5e-4, 1e-3, 2e-3, 4e-3)
TORCHFT_SETTINGS = [
    {"interval": 16, "delay": 2, "alpha": 0.5, "momentum": 0.5},
    {"interval": 16, "delay": 2, "alpha": 0.5, "momentum": 0.2},
    {"interval": 16, "delay": 0, "alpha": 0.0, "momentum": 0.5},
]


def read_results(path: Path) -> list[Result]:
    records = map(json.loads, path.read_text().splitlines() if path.exists() else [])
    return [Result(**record | {"entry": Entry(**record["entry"])}) for record in records]


def recorded_run(path: Path, peer_python: Path | None, entry: Entry) -> Result:
    """Return the result of a run, after making and recording it if it is missing."""
    for result in read_results(path):
        if result.entry == entry:
            return result
    result = run(entry, peer_python)
    traffic = f"{result.num_bytes / 1e6:.0f} MB, {result.num_batches} batches"
    print(f"{entry}: loss {result.loss:.3f} after {result.seconds:.1f} s, {traffic}", flush=True)
    with path.open("a") as file:
        print(json.dumps(asdict(result)), file=file)
    return result


def tune(system: str, steps: int, measure: Measure) -> Settings:
    """Return the settings that a system races with."""

    def best(tuned: str, candidates: list[Settings]) -> Settings:
        return min(candidates, key=lambda settings: measure(Entry(tuned, settings, steps, TUNING_SEED)).loss)

    recipe = best(ALONE, [{"learning_rate": rate} for rate in LEARNING_RATES])
    return best(system, [recipe | own for own in TORCHFT_SETTINGS]) if system == "torchft" else recipe


def speedup(result: Result, measure: Measure) -> float:
    """Return the speedup at equal quality over one machine with the same seed."""
    alone = replace(result.entry, system=ALONE, settings=tune(ALONE, result.entry.steps, measure))
    share = equivalent_share(result.loss, lambda part: measure(replace(alone, steps=round(part * alone.steps))).loss)
    return share * measure(alone).seconds / result.seconds


def race(systems: list[str], steps: int, seeds: list[int], measure: Measure) -> str:
    """Run the systems, and return a Markdown table with the results of each seed."""
    settings = {system: tune(system, steps, measure) for system in (ALONE, *systems)}
    results: dict[str, list[Result]] = {system: [] for system in settings}
    for index, seed in enumerate(seeds):
        for system in list(settings)[:: -1 if index % 2 else 1]:
            results[system].append(measure(Entry(system, settings[system], steps, seed)))
    columns: dict[str, Callable[[Result], str]] = {
        "Seconds": lambda one: f"{one.seconds:.0f}",
        "Of which starting": lambda one: f"{one.start_seconds:.0f}",
        "MB": lambda one: f"{one.num_bytes / 1e6:.0f}",
        "Loss": lambda one: f"{one.loss:.3f}",
        "Speedup at equal quality": lambda one: f"{speedup(one, measure):.2f}",
    }
    rows = [["System", *columns], ["---", *["--:"] * len(columns)]]
    for system, runs in results.items():
        rows.append([system, *(", ".join(map(cell, runs)) for cell in columns.values())])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    parser.add_argument("--seeds", nargs="*", type=int, default=SEEDS, help="without a value, only tune")
    parser.add_argument("--steps", type=int, default=NUM_STEPS)
    parser.add_argument("--peer-python", type=Path, help="a Python with torchft")
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if TUNING_SEED in options.seeds:
        parser.error(f"Seed {TUNING_SEED} is reserved for tuning. Choose other --seeds.")
    if "torchft" in options.systems and not options.peer_python:
        parser.error("torchft needs --peer-python. To leave it out, name the other --systems.")
    if not options.in_namespace:
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--in-namespace"])
    measure = partial(recorded_run, options.results, options.peer_python and options.peer_python.absolute())
    print(race(options.systems, options.steps, options.seeds, measure))


if __name__ == "__main__":
    main()
