"""Measure goodput and loss in 10-minute chaos tests, compared with runs of the same length without faults.

    python benchmarks/chaos_goodput.py [--seeds 1 2 3] [--minutes 10] [--out runs/chaos-goodput]

Three learners train a small Llama with steps of at least half a second. On average, a fault occurs every 20 s. All
kinds are equally likely, including syncer faults. Pauses and disconnects last 10 to 30 s, and killed processes restart
immediately. A seed takes about 25 minutes. Seeds that already have a `seed-N/report.json` are not run again.

Prints one line per seed, and means with 95 % confidence intervals. Exits with 1 if a token is unaccounted for.
"""

from __future__ import annotations

import argparse
import json
import math
import shutil
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

from hf_diloco.cli.chaos import DEFAULT_SCRIPT

STEP_SECONDS, TAIL_SECONDS = 0.5, 60  # training continues after the last fault, so that all processes can recover
T_95 = {1: 12.71, 2: 4.30, 3: 3.18, 4: 2.78, 5: 2.57, 6: 2.45, 7: 2.36, 8: 2.31, 9: 2.26}


def report_of(seed: int, minutes: float, out: Path) -> dict[str, Any]:
    """Return the report for a seed, running the chaos test first if the report does not exist yet."""
    path = out / f"seed-{seed}"
    if not (path / "report.json").exists():
        shutil.rmtree(path, ignore_errors=True)  # left by an interrupted run
        steps = math.ceil((60 * minutes + TAIL_SECONDS) / STEP_SECONDS)
        command = [sys.executable, "-m", "hf_diloco.cli.main", "chaos", "--seed", seed, "--minutes", minutes]
        command += ["--run-dir", path, DEFAULT_SCRIPT, "--max_steps", steps, "--step_seconds", STEP_SECONDS]
        subprocess.run([*map(str, command)], check=False)
    report = json.loads((path / "report.json").read_text())
    losses = [json.loads((path / name / "eval.json").read_text())["eval_loss"] for name in ("storm", "calm")]
    return {**report, "loss_ratio": losses[0] / losses[1]}


def confidence(values: list[float]) -> str:
    """Return the mean and the half-width of its 95 % confidence interval (Student's t)."""
    half = math.nan
    if len(values) > 1:
        half = T_95.get(len(values) - 1, 1.96) * statistics.stdev(values) / math.sqrt(len(values))
    return f"{statistics.mean(values):.4f} +- {half:.4f} (95 %, {len(values)} seeds)"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--out", type=Path, default=Path("runs/chaos-goodput"))
    options = parser.parse_args()
    reports = [report_of(seed, options.minutes, options.out.absolute()) for seed in options.seeds]
    print("seed  faults  goodput  longest between merges  eval loss ratio  tokens lost  problems")
    for seed, report in zip(options.seeds, reports, strict=True):
        lost, longest = report["tokens"]["lost"] / report["tokens"]["trained"], report["seconds_between_merges"]
        print(
            f"{seed:4d}  {len(report['faults']):6d}  {report['goodput']:7.4f}  {longest:20.1f} s"
            f"  {report['loss_ratio']:15.4f}  {100 * lost:9.2f} %  {len(report['problems'])}"
        )
    print("goodput:", confidence([report["goodput"] for report in reports]))
    print("eval loss ratio:", confidence([report["loss_ratio"] for report in reports]))
    sys.exit(any(report["problems"] for report in reports))


if __name__ == "__main__":
    main()
