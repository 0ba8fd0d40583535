"""Does the simulator foretell what a storm does to a run on this machine?

    python benchmarks/simulator_vs_chaos.py [--seeds 1 2 3] [--minutes 3] [--out runs/foretold]

`hf-diloco chaos` trains three learners while all kinds of faults happen to them and to their syncer. Then the simulator
is given the list of these faults: whom each hit, when, and after how many seconds process or line were back. All else
it knows of this machine is how long a step takes where nothing is wrong. Both say how many merges there were during the
storm, and the goodput: tokens merged, of those that learners without faults would have trained in that time.

Takes some minutes a seed, and leaves the run in `seed-N`, which is not done again.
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
from hf_diloco.simulate.taped_run import Counted
from hf_diloco.simulate.virtual_run import Speed, VirtualRun
from hf_diloco.syncer.disk.events import Line
from hf_diloco.syncer.disk.tape import read_tape

NUM_LEARNERS = 3
STEP_SECONDS = 1.0
TAIL_SECONDS = 60


def storm(seed: int, minutes: float, path: Path) -> None:
    """Let it happen, if it has not before."""
    if (path / "report.json").exists():
        return
    steps = math.ceil((60 * minutes + TAIL_SECONDS) / STEP_SECONDS)
    command = [sys.executable, "-m", "hf_diloco.cli.main", "chaos", "--no-compare", "--num-learners", NUM_LEARNERS]
    command += ["--seed", seed, "--minutes", minutes, "--run-dir", path, DEFAULT_SCRIPT]
    subprocess.run([*map(str, command), "--max_steps", str(steps), "--step_seconds", str(STEP_SECONDS)], check=False)


def healthy_step_seconds(tape: list[Line], seconds: float) -> float:
    """Mean over all learners, from the first merge on for so long, without the steps in which something happened."""
    until = seconds + next(line["seconds"] for line in tape if line["kind"] == "round")
    applied: dict[str, dict[int, float]] = defaultdict(dict)  # of each process: when it had made so many steps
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


def back_after(tape: list[Line], at: float, learner_id: int | None) -> float:
    """Seconds until the next process of this learner has joined; of syncer or door (None), until anybody has joined."""
    joins = [line for line in tape if line["kind"] == "join"]
    if learner_id is None:
        return next((line["seconds"] for line in joins if line["seconds"] > at), math.inf) - at
    own = [line for line in joins if line["learner_id"] == learner_id]
    dead = [line["incarnation"] for line in own if line["seconds"] <= at]
    return next((line["seconds"] for line in own if line["incarnation"] not in dead), math.inf) - at


def strike(run: VirtualRun, fault: dict[str, Any], tape: list[Line], at: float) -> None:
    """Do to the simulated run what was done to the real one. What is over at once for a link is left out."""
    (kind, victim), lasted, drawn = fault["fault"].split()[0].split(":"), fault["lasted_seconds"], fault["drawn"]
    everybody = range(NUM_LEARNERS)
    if kind == "late" or victim == "door" or (kind == "kill" and victim in ("syncer", "syncer+learner", "everything")):
        for learner_id in everybody:
            run.cut(learner_id, back_after(tape, at, None))
    if kind == "kill" and victim in ("learner", "rank", "syncer+learner", "everything"):
        for learner_id in everybody if victim == "everything" else [drawn]:
            run.crash(learner_id, back_after(tape, at, learner_id))
    elif kind == "stop" and victim == "syncer":
        for learner_id in everybody:
            run.cut(learner_id, lasted)
    elif (kind == "stop" and victim == "learner") or kind in ("cut", "one_way", "late"):
        run.cut(drawn, lasted)
        if kind == "stop":
            run.pause(drawn, lasted)


def foretell(tape: list[Line], faults: list[dict[str, Any]], step_seconds: float) -> list[Line]:
    """The tape of the simulated run."""
    config = config_from_dict(next(line["config"] for line in tape if line["kind"] == "start"))
    began_at = tape[0]["time"] - tape[0]["seconds"]
    first_merge = next(line["seconds"] for line in tape if line["kind"] == "round")
    foretold: list[Line] = []

    def record(kind: str, **fields: Any) -> None:
        if kind == "round" and not any(line["kind"] == "round" for line in foretold):
            for fault in faults:
                at = fault["time"] - began_at
                run.at(run.now + at - first_merge, lambda fault=fault, at=at: strike(run, fault, tape, at))
        foretold.append({"kind": kind, "seconds": run.now, **fields})

    layout = next(line for line in tape if line["kind"] == "layout")
    config = config_from_dict({**vars(config), "total_steps": layout["total_steps"]})
    models = [Counted(config.num_fragments) for _ in range(NUM_LEARNERS)]
    run = VirtualRun(config, models, [Speed(step_seconds=step_seconds)] * NUM_LEARNERS, record)
    run.run()
    return [{"kind": "layout", "seconds": 0.0, "num_fragments": config.num_fragments}, *foretold]


def outcome(tape: list[Line], seconds: float, step_seconds: float) -> tuple[float, int]:
    """Goodput in percent and number of merges, from the first merge on for so long."""
    rounds = [line for line in tape if line["kind"] == "round"]
    within = sum(line["seconds"] <= rounds[0]["seconds"] + seconds for line in rounds)
    one = rounds[0]["participants"][0]
    possible = NUM_LEARNERS * one["tokens"] / one["steps"] * seconds / step_seconds
    return 100 * merged_tokens(tape, seconds) / possible, within


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--minutes", type=float, default=3.0)
    parser.add_argument("--out", type=Path, default=Path("runs/foretold"))
    options = parser.parse_args()
    print("seed  faults  s a step   goodput, %: foretold  measured   merges: foretold  measured")
    for seed in options.seeds:
        path = options.out.absolute() / f"seed-{seed}"
        storm(seed, options.minutes, path)
        tape = read_tape(path / "storm" / "tape.jsonl")
        faults = [json.loads(line) for line in (path / "storm" / "faults.jsonl").read_text().splitlines()]
        pace = healthy_step_seconds(tape, 60 * options.minutes)
        foretold, measured = (outcome(one, 60 * options.minutes, pace) for one in (foretell(tape, faults, pace), tape))
        print(
            f"{seed:4d}  {len(faults):6d}  {pace:8.3f}  {foretold[0]:21.1f}  {measured[0]:8.1f}  "
            f"{foretold[1]:17d}  {measured[1]:8d}",
            flush=True,
        )


if __name__ == "__main__":
    main()
