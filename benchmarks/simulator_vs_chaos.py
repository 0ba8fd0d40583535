"""Compare the simulator's prediction with a real chaos test on this machine.

    python benchmarks/simulator_vs_chaos.py [--seeds 1 2 3] [--minutes 3] [--out runs/simulator-vs-chaos]

`hf-diloco chaos` trains three learners under all kinds of faults. The simulator is then given the target, time and
recovery time of each fault, and the duration of a healthy step. Both report the number of merges and the goodput:
merged tokens as a fraction of those that the learners would have trained without faults.

Each seed takes several minutes, so its run is cached in `seed-N`.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import subprocess
import sys
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from typing import Any

from hf_diloco.chaos.report import merged_tokens
from hf_diloco.cli.chaos import DEFAULT_SCRIPT
from hf_diloco.core.settings import config_from_dict
from hf_diloco.simulate.taped_run import TokenCounter
from hf_diloco.simulate.virtual_run import Speed, VirtualRun
from hf_diloco.syncer.disk.events import Line
from hf_diloco.syncer.disk.tape import read_tape

NUM_LEARNERS = 3
STEP_SECONDS = 1.0
TAIL_SECONDS = 60


def run_chaos_test(seed: int, minutes: float, path: Path) -> None:
    """Run the chaos test, unless its results already exist."""
    if (path / "report.json").exists():
        return
    steps = math.ceil((60 * minutes + TAIL_SECONDS) / STEP_SECONDS)
    command = [sys.executable, "-m", "hf_diloco.cli.main", "chaos", "--no-compare", "--num-learners", NUM_LEARNERS]
    command += ["--seed", seed, "--minutes", minutes, "--run-dir", path, DEFAULT_SCRIPT]
    subprocess.run([*map(str, command), "--max_steps", str(steps), "--step_seconds", str(STEP_SECONDS)], check=False)


def healthy_step_seconds(tape: list[Line], seconds: float) -> float:
    """Return the mean step time of all learners after the first merge, excluding steps affected by faults."""
    until = seconds + next(line["seconds"] for line in tape if line["kind"] == "round")
    applied: dict[str, dict[int, float]] = defaultdict(dict)  # by process, the time at each step count
    process: dict[int, str] = {}
    for line in tape:
        if line["kind"] == "join":
            process[line["learner_id"]] = line["incarnation"]
        elif line["kind"] == "applied" and line["seconds"] <= until:
            applied[process[line["learner_id"]]].setdefault(line["at_step"], line["seconds"])
    paces = [
        ((later - earlier) / (step - before), step - before)
        for times in applied.values()
        for (before, earlier), (step, later) in pairwise(times.items())
        if step > before
    ]
    usual = statistics.median(pace for pace, _ in paces)
    healthy = [(pace, steps) for pace, steps in paces if pace < 3 * usual]
    return sum(pace * steps for pace, steps in healthy) / sum(steps for _, steps in healthy)


def recovery_seconds(tape: list[Line], at: float, learner_id: int | None) -> float:
    """Return the number of seconds from a fault until the given learner rejoins.

    For a fault in the syncer or its listener, pass ``learner_id=None`` to get the time until any learner rejoins.
    """
    joins = [line for line in tape if line["kind"] == "join"]
    if learner_id is None:
        return next((line["seconds"] for line in joins if line["seconds"] > at), math.inf) - at
    own = [line for line in joins if line["learner_id"] == learner_id]
    dead = [line["incarnation"] for line in own if line["seconds"] <= at]
    return next((line["seconds"] for line in own if line["incarnation"] not in dead), math.inf) - at


def inject(run: VirtualRun, fault: dict[str, Any], tape: list[Line], at: float) -> None:
    """Apply a real run's fault to the simulated run. Faults that only cause an immediate reconnect are skipped."""
    (kind, victim), lasted, drawn = fault["fault"].split()[0].split(":"), fault["lasted_seconds"], fault["drawn"]
    learner_ids = range(NUM_LEARNERS)
    if kind == "late" or victim == "door" or (kind == "kill" and victim in ("syncer", "syncer+learner", "everything")):
        for learner_id in learner_ids:
            run.cut(learner_id, recovery_seconds(tape, at, None))
    if kind == "kill" and victim in ("learner", "rank", "syncer+learner", "everything"):
        for learner_id in learner_ids if victim == "everything" else [drawn]:
            run.crash(learner_id, recovery_seconds(tape, at, learner_id))
    elif kind == "stop" and victim == "syncer":
        for learner_id in learner_ids:
            run.cut(learner_id, lasted)
    elif (kind == "stop" and victim == "learner") or kind in ("cut", "one_way", "late"):
        run.cut(drawn, lasted)
        if kind == "stop":
            run.pause(drawn, lasted)


def simulate(tape: list[Line], faults: list[dict[str, Any]], step_seconds: float) -> list[Line]:
    """Return the tape of the simulated run."""
    config = config_from_dict(next(line["config"] for line in tape if line["kind"] == "start"))
    began_at = tape[0]["time"] - tape[0]["seconds"]
    first_merge = next(line["seconds"] for line in tape if line["kind"] == "round")
    predicted: list[Line] = []

    def record(kind: str, **fields: Any) -> None:
        if kind == "round" and not any(line["kind"] == "round" for line in predicted):
            for fault in faults:
                at = fault["time"] - began_at
                run.at(run.now + at - first_merge, lambda fault=fault, at=at: inject(run, fault, tape, at))
        predicted.append({"kind": kind, "seconds": run.now, **fields})

    layout = next(line for line in tape if line["kind"] == "layout")
    config = config_from_dict({**vars(config), "total_steps": layout["total_steps"]})
    models = [TokenCounter(config.num_fragments) for _ in range(NUM_LEARNERS)]
    run = VirtualRun(config, models, [Speed(step_seconds=step_seconds)] * NUM_LEARNERS, record)
    run.run()
    return [{"kind": "layout", "seconds": 0.0, "num_fragments": config.num_fragments}, *predicted]


def outcome(tape: list[Line], seconds: float, step_seconds: float) -> tuple[float, int]:
    """Return the goodput in percent and the number of merges in the period after the first merge."""
    rounds = [line for line in tape if line["kind"] == "round"]
    within = sum(line["seconds"] <= rounds[0]["seconds"] + seconds for line in rounds)
    one = rounds[0]["participants"][0]
    possible = NUM_LEARNERS * one["tokens"] / one["steps"] * seconds / step_seconds
    return 100 * merged_tokens(tape, seconds) / possible, within


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--minutes", type=float, default=3.0)
    parser.add_argument("--out", type=Path, default=Path("runs/simulator-vs-chaos"))
    options = parser.parse_args()
    print("seed  faults  s a step   goodput, %: simulated measured   merges: simulated measured")
    for seed in options.seeds:
        path = options.out.absolute() / f"seed-{seed}"
        run_chaos_test(seed, options.minutes, path)
        tape = read_tape(path / "storm" / "tape.jsonl")
        faults = [json.loads(line) for line in (path / "storm" / "faults.jsonl").read_text().splitlines()]
        pace = healthy_step_seconds(tape, 60 * options.minutes)
        predicted, measured = (outcome(one, 60 * options.minutes, pace) for one in (simulate(tape, faults, pace), tape))
        print(
            f"{seed:4d}  {len(faults):6d}  {pace:8.3f}  {predicted[0]:21.1f}  {measured[0]:8.1f}  "
            f"{predicted[1]:17d}  {measured[1]:8d}",
            flush=True,
        )


if __name__ == "__main__":
    main()
