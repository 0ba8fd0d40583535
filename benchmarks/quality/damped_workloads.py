"""Compares the default rule with the same rule without damping, on workloads of quality.py with a width of 64.

    python benchmarks/quality/damped_workloads.py            # trains what is missing, and prints the table
    python benchmarks/quality/damped_workloads.py --only DPO --seeds 41 --results new.jsonl

Damping acts most on large updates, so the runs merge only every 24 steps unless a row says otherwise. The models stand
for 50 M parameters, which gives them int4 and whole matrices. Needs gcc and dict-gcide.
"""

from __future__ import annotations

import argparse
import statistics
from dataclasses import replace
from pathlib import Path

from quality_results import Results, markdown
from quality_runs import Result, Setup, use_one_thread

RESULTS = Path(__file__).with_name("damped_workloads_results.jsonl")


def _setup(task: str, num_learners: int = 4, interval: int = 24) -> Setup:
    return Setup(task, num_learners, {"sync_every": interval, "num_fragments": 6}, num_parameters=50_000_000)


WORKLOADS = {
    "SFT": (_setup("sft"), 0.008),
    "DPO": (_setup("dpo"), 0.001),
    "GRPO": (_setup("grpo"), 0.004),
    "Classifier": (_setup("reward"), 0.002),
    "LoRA": (_setup("lora"), 0.032),
    "SFT, low rate": (_setup("sft"), 0.0008),
    "DPO, low rate": (_setup("dpo"), 0.0001),
    "SFT, interval 6": (_setup("sft", interval=6), 0.008),
    "SFT, 2 learners": (_setup("sft", 2), 0.004),
    "SFT, 16 learners": (_setup("sft", 16), 0.008),
    "Pre-training": (_setup("adamw"), 0.004),
    "Pre-training, Muon": (_setup("muon"), 0.008),
}


def _cell(runs: list[Result], name: str) -> str:
    """Format the mean of a measure, and its range over the seeds."""
    values = [getattr(run, name) for run in runs]
    return "" if None in values else f"{statistics.fmean(values):.3f} ({max(values) - min(values):.3f})"


def compare(results: Results, label: str, seeds: list[int]) -> dict[str, str]:
    """Train a workload with and without damping, and return its row."""
    setup, lr = WORKLOADS[label]
    sides = []
    for one in replace(setup, settings=setup.settings | {"outer_boost": 1.0}), setup:
        for seed in sorted(set(seeds) - {run.seed for run in results.at(one, lr)}):
            results.measure(one, lr, seed)
        sides.append([run for run in results.at(one, lr) if run.seed in seeds])
    undamped, default = sides
    return {
        "Workload": label,
        "Rate": f"{lr:g}",
        "Damped merges": f"{100 * statistics.fmean(run.damped_share for run in default):.0f} %",
        "Loss, undamped": _cell(undamped, "loss"),
        "Loss, default": _cell(default, "loss"),
        "Forgetting, undamped": _cell(undamped, "forgetting"),
        "Forgetting, default": _cell(default, "forgetting"),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), metavar="WORKLOAD")
    parser.add_argument("--seeds", nargs="+", type=int, default=[41, 42, 43])
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    use_one_thread()
    results = Results(options.results)
    print(markdown([compare(results, label, options.seeds) for label in options.only]))


if __name__ == "__main__":
    main()
