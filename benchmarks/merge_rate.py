"""Measure the CPU time of a merge, in units of one copy of the fragment in memory.

    python benchmarks/merge_rate.py [--against 2546aff] [--millions 9.1] [--width 4096] [--wire-format bf16]

The syncer decodes, checks and accumulates the updates, takes the outer step, then encodes and hashes the result. A
learner encodes one update, then decodes and verifies the result. Network and disk are not included. Each variant runs
in its own process, and the processes take turns, so that all see the same machine load. Figures are medians.
"""

from __future__ import annotations

import argparse
import inspect
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import torch

from hf_diloco import SyncerConfig
from hf_diloco.core import messages as ms
from hf_diloco.core.codec import decode, decoded_slabs, digest, encode
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.local_fragment import Arrival, Shipped
from hf_diloco.core.merge import MergeAccumulator
from hf_diloco.learner.exchange import decoded
from hf_diloco.syncer.state import GlobalState

ROOT = Path(__file__).resolve().parents[1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=float, default=9.1, help="parameters in the fragment")
    parser.add_argument("--width", type=int, default=4096, help="columns of each matrix")
    parser.add_argument("--learners", type=int, default=4)
    parser.add_argument("--wire-format", default="bf16")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--merges", type=int, default=15)
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit, with the rda rule")
    parser.add_argument("--worker", metavar="RULE", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        serve(options)
        return
    variants = {rule: (ROOT, rule) for rule in ("rda", "orthogonal")}
    with tempfile.TemporaryDirectory() as directory:
        if options.against:
            archive = subprocess.check_output(["git", "archive", options.against, "src"], cwd=ROOT)
            subprocess.run(["tar", "x"], input=archive, cwd=directory, check=True)
            variants = {options.against: (Path(directory), "rda"), **variants}
        seconds = measure(variants, options.merges)
    copy = statistics.median(copied for _, _, copied in seconds.values())
    first = next(iter(seconds))
    print(f"{options.millions} M parameters, {options.learners} learners, one copy takes {1e3 * copy:.1f} ms")
    for name, (merged, learner, _) in seconds.items():
        print(
            f"{name:>10}: merge {1e3 * merged:.0f} ms, {merged / copy:.1f} copies, "
            f"{merged / seconds[first][0]:.2f} times {first}; learner {learner / copy:.1f} copies"
        )


def measure(variants: dict[str, tuple[Path, str]], num_merges: int) -> dict[str, list[float]]:
    """Return each variant's CPU seconds for a merge, for a learner's work and for a copy."""
    samples: dict[str, list[list[float]]] = {name: [] for name in variants}
    with ExitStack() as stack:
        workers = {}
        for name, (tree, rule) in variants.items():
            command = [sys.executable, __file__, *sys.argv[1:], "--worker", rule]
            env = os.environ | {"PYTHONPATH": str(tree / "src")}
            worker = subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            workers[name] = stack.enter_context(worker)
        for _ in range(1 + num_merges):  # the first merge allocates buffers
            for name, worker in workers.items():
                print(file=worker.stdin, flush=True)
                if not (line := worker.stdout.readline()):
                    raise SystemExit(f"The process that measures {name} failed.")
                samples[name].append([float(word) for word in line.split()])
    return {name: [*map(statistics.median, zip(*rows[1:], strict=True))] for name, rows in samples.items()}


def serve(options: argparse.Namespace) -> None:
    """Print one measurement for each line of standard input."""
    torch.set_num_threads(options.threads)
    shape = (max(1, round(options.millions * 1e6 / options.width / 2)), options.width)
    layout = FragmentLayout.build({"first": shape, "second": shape}, 1)
    size, wire_format = layout.num_parameters, options.wire_format
    state = GlobalState(layout, SyncerConfig(wire_format=wire_format, merge=options.worker))
    payloads = [encode(torch.randn(size) * 1e-3, wire_format) for _ in range(options.learners)]
    source, room = torch.randn(size), torch.empty(size)
    state.set_initial(0, source)
    # The syncer passes this option, which older commits lack.
    in_place = {"in_place": True} if "in_place" in inspect.signature(MergeAccumulator.add).parameters else {}

    def merge() -> None:
        accumulator = state.new_accumulator(0, room)
        for payload in payloads:
            accumulator.add(partial(decoded_slabs, payload, wire_format, size), 1.0, **in_place)
        state.merge(0, accumulator.result(), ms.Version(1, 1), dict.fromkeys(range(options.learners), "update"))

    actions = (merge, background(source, wire_format), partial(room.copy_, source))
    for _ in sys.stdin:
        print(*map(cpu_seconds, actions), flush=True)


def cpu_seconds(action: Callable[[], object]) -> float:
    started = time.process_time()
    action()
    return time.process_time() - started


def background(anchor: torch.Tensor, wire_format: str) -> Callable[[], object]:
    """What a learner does besides training for one update and one publication."""
    live, first = anchor * 1.001, ms.Version(1, 0)
    update = ms.Update(
        round=ms.RoundId(1, 1),
        fragment_index=0,
        update_id="a/1.1",
        steps=24,
        tokens=24_000,
        anchor=first,
        wire_format=wire_format,
        held_seconds=0.0,
    )
    payload = encode(anchor, wire_format, minus=live)
    publication = ms.Publication(
        fragment_index=0,
        version=ms.Version(1, 1),
        base=first,
        merged_updates=(),
        closed_round=None,
        wire_format=wire_format,
        digest=digest(decode(payload, wire_format, anchor.shape).add_(anchor)),
    )

    def work() -> None:
        encode(anchor, wire_format, minus=live)
        value, _ = decoded(Arrival(publication, anchor, Shipped(update, payload)), payload, len(anchor), carries=True)
        assert value is not None

    return work


if __name__ == "__main__":
    main()
