"""Runs the two commands of the README, without flags, for two learners on fast links and one on a slow link.

Each process is on an emulated host, and the slow learner connects first. Exits with 1 unless at least 97 % of each
learner's tokens are merged and training waits for at most 1 % of the time. Needs root, gcc and iproute2.

    python benchmarks/network/slow_learner.py NEW_DIRECTORY
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
from collections import Counter, defaultdict
from pathlib import Path

from emulated_hosts import CLI, Hosts, emulated_hosts
from emulated_path import Link, far_address

from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_tape

WIDTH, NUM_LAYERS = 1024, 4
SLOW, SYNCER = 0, 3  # hosts
_SPARE_SECONDS = 900


def train(hosts: Hosts, run: RunDirectory, options: argparse.Namespace) -> dict[int, float]:
    """Run to the end, and return the share of the time that each learner's training thread has waited."""
    script = Path(__file__).absolute().with_name("slow_learner_train.py")
    join = [*CLI, "join", f"{far_address(SYNCER)}:29600", "--token-file", "run/token", script]
    join += [WIDTH, NUM_LAYERS, options.steps, options.step_seconds]
    hosts.start(SYNCER, [*CLI, "syncer", "--listen", "0.0.0.0:29600", "--run-dir", "run"])
    hosts.wait_until(run.tape.exists, "the syncer", _SPARE_SECONDS)
    hosts.start(SLOW, [*join, f"learner-{SLOW}"])
    hosts.wait_until(lambda: '"join"' in run.tape.read_text(), "the slow learner", _SPARE_SECONDS)
    for host in (1, 2):
        hosts.start(host, [*join, f"learner-{host}"])
    waits = defaultdict(list)

    def observe() -> bool:
        for row in _rows(run):
            if row["state"] == "training" and row["computing"] is not None:
                waits[row["learner_id"]].append(1 - row["computing"])
        return hosts.have_finished()

    hosts.wait_until(observe, "the end of the run", options.steps * options.step_seconds + _SPARE_SECONDS)
    return {learner_id: statistics.fmean(samples) for learner_id, samples in waits.items()}


def _rows(run: RunDirectory) -> list[dict]:
    return json.loads((run.path / "status.json").read_text())["learners"]


def report(run: RunDirectory, waits: dict[int, float]) -> bool:
    tape = read_tape(run.tape)
    updates = [one for line in tape if line["kind"] == "round" for one in line["participants"]]
    print("initial upload by learner", next(line["learner_id"] for line in tape if line["kind"] == "values"))
    passes = True
    for row in _rows(run):
        formats = Counter(one["wire_format"] for one in updates if one["learner_id"] == row["learner_id"])
        merged = row["tokens_merged"] / max(row["tokens_trained"], 1)
        waiting = waits.get(row["learner_id"], 1.0)
        print(
            f"learner {row['learner_id']}: {row['steps']} steps, {merged:.1%} of the tokens merged, "
            f"waited {waiting:.2%} of the time, updates {dict(formats)}"
        )
        passes = passes and merged >= 0.97 and waiting <= 0.01
    return passes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--step-seconds", type=float, default=0.5)
    parser.add_argument("--upload-steps", type=float, default=220, help="of the slow learner, for the model in bf16")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    directory = options.directory.absolute()
    if directory.exists():
        parser.error(f"{directory} already exists. Name a new directory.")
    if not options.in_namespace:
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--in-namespace"])
    directory.mkdir(parents=True)
    upload_mbps = 16e-6 * NUM_LAYERS * WIDTH**2 / (options.upload_steps * options.step_seconds)
    slow = Link(mbps=5 * upload_mbps, upload_mbps=upload_mbps, round_trip_ms=40)
    run = RunDirectory(directory / "run")
    with emulated_hosts([slow, None, None, None], directory) as hosts:
        waits = train(hosts, run, options)
    sys.exit(not report(run, waits))


if __name__ == "__main__":
    main()
