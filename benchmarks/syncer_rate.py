"""Measure how many merges per second a real syncer completes, and compare that with the estimate of `plan`.

    python benchmarks/syncer_rate.py [--against 58eaa23] [--layers 12] [--learners 8] [--wire-format int4]

The syncer runs its protocol, journal, tape and checkpoints, and uses all cores. The learners are scripted in the same
process and always have an update ready, so the network and its CPU time are left out, also from the estimate. Each
layer has a Llama's shapes and 16.8 M parameters. The rate is read from the tape, after each fragment's first merge.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from baseline import environments
from scripted_learners import ScriptedLearners

from hf_diloco import SyncerConfig
from hf_diloco.syncer.disk.run_directory import RunDirectory
from hf_diloco.syncer.service import Syncer

NUM_FRAGMENTS = 24


def shapes_of(options: argparse.Namespace) -> dict[str, tuple[int, ...]]:
    width = options.width
    layer = {
        **dict.fromkeys(("q", "k", "v", "o"), (width, width)),
        **dict.fromkeys(("gate", "up"), (4 * width, width)),
        "down": (width, 4 * width),
        "norm": (width,),
    }
    return {f"{index}.{name}": shape for index in range(options.layers) for name, shape in layer.items()}


def config_of(options: argparse.Namespace) -> SyncerConfig:
    return SyncerConfig(
        expected_learners=options.learners,
        min_quorum=options.learners,
        wire_format=options.wire_format,
        num_fragments=NUM_FRAGMENTS,
        sync_every=NUM_FRAGMENTS,
    )


class Measured(BaseException):
    """Ends the syncer without its final checkpoint and export."""


def serve(options: argparse.Namespace) -> None:
    def stop() -> None:
        raise Measured

    # Two steps per merge keep the next fragment due, so that the syncer never waits.
    learners = ScriptedLearners(shapes_of(options), options.learners, NUM_FRAGMENTS + options.merges, steps_per_merge=2)
    learners.stop = stop
    try:
        Syncer(config_of(options), learners, RunDirectory(options.worker)).run()
    except Measured:
        return


def estimate(options: argparse.Namespace) -> float:
    from hf_diloco.simulate.merge_cost import SyncerCpu
    from hf_diloco.simulate.plan import Needs

    needs = Needs(shapes_of(options), config_of(options), options.learners)
    return 1 / needs.cpu_seconds(SyncerCpu()).merging


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layers", type=int, default=12)
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--learners", type=int, default=8)
    parser.add_argument("--wire-format", default="int4")
    parser.add_argument("--merges", type=int, default=48)
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--worker", type=Path, metavar="RUN_DIR", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        serve(options)
        return
    rates = {}
    with environments(options.against) as trees:
        for name, environment in trees.items():
            environment.pop("OMP_NUM_THREADS", None)
            with tempfile.TemporaryDirectory() as directory:
                command = [sys.executable, __file__, *sys.argv[1:], "--worker", directory]
                subprocess.run(command, env=environment, check=True)
                lines = [json.loads(line) for line in Path(directory, "tape.jsonl").read_text().splitlines()]
            size = next(line["num_parameters"] for line in lines if line["kind"] == "layout")
            merges = [line for line in lines if line["kind"] == "round"][NUM_FRAGMENTS - 1 :]
            rates[name] = (len(merges) - 1) / (merges[-1]["seconds"] - merges[0]["seconds"])
            print(
                f"{name}: {rates[name]:.2f} merges per second of {size / 1e6:.0f} M parameters, "
                f"{rates[name] / next(iter(rates.values())):.2f} times {next(iter(rates))}; "
                f"outer step {1e3 * statistics.median(line['merge_seconds'] for line in merges):.0f} ms",
                flush=True,
            )
    planned = estimate(options)
    print(f"plan: {planned:.2f} merges per second, {planned / rates['current']:.2f} times the measured rate")


if __name__ == "__main__":
    main()
