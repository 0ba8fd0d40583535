"""Measure the time of a merge, in units of one copy of the fp32 fragment in memory.

    python benchmarks/syncer/merge_rate.py [--against b0a7560e] [--wire-format bf16 int4 int2] [--millions 21]

The syncer decodes, checks and accumulates the updates, takes the outer step, then encodes and hashes the result. A
learner encodes one update, then decodes and verifies the result and computes its correction, on one thread. Network and
disk are not included. Each commit runs in its own process, and they take turns, so that both see the same machine load.
Figures are medians of elapsed time, and need two idle cores. The copy runs on one thread. The ratio between two
commits is one of CPU time, which depends less on the load.

The lower bound is the memory traffic of reading each input once and writing each output once. The speed-up of
independent single-threaded processes shows how much the machine gains from more cores. It is measured for a merge, and
for matrix products that stay in the CPU cache.
"""

import argparse
import inspect
import json
import os
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import torch
from baseline import environments

from hf_diloco import SyncerConfig
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.memory import new_buffer
from hf_diloco.learner import exchange

try:
    from hf_diloco.algorithm import codec
    from hf_diloco.algorithm.merge import MergeAccumulator
    from hf_diloco.protocol.messages import Version
    from hf_diloco.storage.global_model.state import GlobalState
except ModuleNotFoundError:  # a commit before 0.6
    from hf_diloco.core.merge import MergeAccumulator
    from hf_diloco.core.messages import Version
    from hf_diloco.syncer.state import GlobalState

    from hf_diloco.core import codec

try:
    from hf_diloco.core.encodings import encoding_of
except ModuleNotFoundError:  # a commit before 0.11
    encoding_of = None

HAS_KERNELS = hasattr(exchange, "arithmetic_for")
INDEPENDENT_ACTIONS = ("merge", "multiply")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=float, default=21, help="parameters in the fragment")
    parser.add_argument("--width", type=int, default=2048, help="the hidden size, which each matrix has as one side")
    parser.add_argument("--embeddings", type=float, default=0, metavar="SHARE", help="of the parameters; often 0.2")
    parser.add_argument("--learners", type=int, default=8)
    parser.add_argument("--wire-format", nargs="+", default=["bf16", "int4", "int2"])
    parser.add_argument("--merge", help="the merge rule; by default, that of each commit")
    parser.add_argument("--threads", type=int, default=2, help="the thread count to compare with one thread")
    parser.add_argument("--merges", type=int, default=15)
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        serve(options)
        return
    size = layout_of(options).num_parameters
    print(f"{size / 1e6:.1f} M parameters, {options.learners} learners")
    for wire_format, results in measure(options):
        copy = statistics.median(seconds["copy"] for seconds in results.values())
        payload = codec.encoded_size(size, wire_format) / size
        # In bytes per parameter, a copy moves 8. A merge reads and writes the value, the published value and momentum.
        print(
            f"{wire_format}: one copy takes {1e3 * copy:.1f} ms; lower bounds: "
            f"merge {((options.learners + 1) * payload + 24) / 8:.1f} copies, "
            f"learner {(3 * payload + 20) / 8:.1f} copies"
        )
        for name, seconds in results.items():
            print(
                f"{name:>10}: merge {1e3 * seconds['merge']:.1f} ms, {seconds['merge'] / copy:.1f} copies "
                f"({seconds['add'] / options.learners / size * 1e9:.2f} ns per parameter of an update); "
                f"{options.threads} threads {seconds['merge'] / seconds['threaded']:.2f} times as fast; "
                f"learner {seconds['learner'] / copy:.1f} copies",
                flush=True,
            )
        current = results["current"]
        if options.against:
            for action in ("merge", "learner"):
                ratio = current[f"{action} cpu"] / results[options.against][f"{action} cpu"]
                print(f"A {action} takes {ratio:.3f} times the CPU time that it takes at {options.against}")
        merge, products = (current[action] / current[f"independent {action}"] for action in INDEPENDENT_ACTIONS)
        print(f"{options.threads} independent processes: {merge:.2f} times as fast, matrix products {products:.2f}")


def measure(options: argparse.Namespace) -> Iterator[tuple[str, dict[str, dict[str, float]]]]:
    """Yield each wire format with the median seconds by commit and action."""
    with ExitStack() as stack:
        command = [sys.executable, __file__, *sys.argv[1:], "--worker"]
        start = partial(subprocess.Popen, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        trees = stack.enter_context(environments(options.against))
        workers = {name: stack.enter_context(start(env=environment)) for name, environment in trees.items()}
        others = [stack.enter_context(start(env=trees["current"])) for _ in range(options.threads - 1)]
        for wire_format in options.wire_format:
            samples = defaultdict(list)
            for _ in range(1 + options.merges):  # the first merge allocates buffers and compiles kernels
                for name, worker in workers.items():
                    samples[name].append(request([worker], wire_format, "threaded copy merge learner multiply")[0])
                for action in INDEPENDENT_ACTIONS:
                    results = request([workers["current"], *others], wire_format, action)
                    samples["current"][-1][f"independent {action}"] = 1 / sum(1 / one[action] for one in results)
            yield wire_format, {name: medians(rows[1:]) for name, rows in samples.items()}


def request(workers: list[subprocess.Popen[str]], wire_format: str, actions: str) -> list[dict[str, float]]:
    """Run the actions in all workers at the same time, and return each worker's seconds by action."""
    for worker in workers:
        print(wire_format, actions, file=worker.stdin, flush=True)
    lines = [worker.stdout.readline() for worker in workers]
    if not all(lines):
        raise SystemExit("A worker process failed.")
    return [json.loads(line) for line in lines]


def medians(rows: list[dict[str, float]]) -> dict[str, float]:
    return {action: statistics.median(row[action] for row in rows) for action in rows[0]}


def layout_of(options: argparse.Namespace) -> FragmentLayout:
    """Return one fragment with a tall, a wide and a square matrix at the default size, and any embeddings."""
    num_rows = options.millions * 1e6 / options.width
    side = max(1, round(num_rows * (1 - options.embeddings) / 5 / 32) * 32)
    shapes = {"up": (2 * side, options.width), "down": (options.width, 2 * side), "out": (side, options.width)}
    if options.embeddings:
        shapes["embed_tokens"] = (round(num_rows * options.embeddings), options.width)
    return FragmentLayout.build(shapes, 1)


def serve(options: argparse.Namespace) -> None:
    """For each line of standard input, which names a wire format and actions, print the seconds by action."""
    os.environ["HF_DILOCO_LEARNER_THREADS"] = "1"
    work = None
    for wire_format, *actions in map(str.split, sys.stdin):
        if work is None or wire_format != work.wire_format:
            work = Work(options, wire_format)
        seconds = {}
        for action in actions:
            work.set_threads(options.threads if action == "threaded" else 1)
            cpu_seconds = time.process_time()
            seconds[action] = elapsed(work.merge if action == "threaded" else getattr(work, action))
            seconds[f"{action} cpu"] = time.process_time() - cpu_seconds
        print(json.dumps(seconds | {"add": work.add_seconds}), flush=True)


class Work:
    """The measured actions. They use the interfaces of whichever commit is imported."""

    def __init__(self, options: argparse.Namespace, wire_format: str) -> None:
        layout = layout_of(options)
        self.size = layout.num_parameters
        rule = {"merge": options.merge} if options.merge else {}
        config = SyncerConfig(wire_format=wire_format, **rule)
        self.wire_format = wire_format
        self.encoding = encoding_of(wire_format, config) if encoding_of else wire_format
        self.anchor = new_buffer(self.size).normal_(std=0.02)
        self.live = new_buffer(self.size).normal_(std=1e-3)
        self.payloads = [codec.encode(self.live, self.encoding)]
        shifts = (shift * codec.encoded_size(128, wire_format) for shift in range(1, options.learners))
        self.payloads += [self.payloads[0].roll(shift) for shift in shifts]  # other updates, by whole blocks
        self.live += self.anchor
        self.buffer = new_buffer(self.size)
        self.state = GlobalState(layout, config)
        self.state.set_initial(0, self.anchor)
        self.digest = codec.digest(codec.decode(self.payloads[0], self.encoding, (self.size,)).add_(self.anchor))
        self.add_seconds = 0.0
        recycler = getattr(exchange, "BufferRecycler", None)
        self.decode_options = {"buffers": recycler(max_spares=2)} if recycler else {}  # as in `Exchange`

    def set_threads(self, num_threads: int) -> None:
        torch.set_num_threads(num_threads)
        if HAS_KERNELS:
            os.environ["HF_DILOCO_SYNCER_THREADS"] = str(num_threads)
            self.state.arithmetic = exchange.arithmetic_for("syncer", self.size)

    def copy(self) -> None:
        self.buffer.copy_(self.live)

    def multiply(self) -> None:
        left, right, product = torch.ones(3, 128, 128)
        for _ in range(self.size // 10_000):
            torch.mm(left, right, out=product)

    def merge(self) -> None:
        accumulator = self.state.new_accumulator(0, self.buffer)
        wrap = codec.Encoded if HAS_KERNELS else partial(partial, codec.decoded_slabs)
        in_place = {"in_place": True} if "in_place" in inspect.signature(MergeAccumulator.add).parameters else {}
        updates = [wrap(payload, self.encoding, self.size) for payload in self.payloads]
        self.add_seconds = elapsed(lambda: [accumulator.add(update, 1.0, **in_place) for update in updates])
        self.state.merge(0, accumulator.result(), Version(1, 1), dict.fromkeys(range(len(updates)), "update"))

    def learner(self) -> None:
        if HAS_KERNELS:
            own = exchange.arithmetic_for("learner", self.size).encode_difference(self.anchor, self.live, self.encoding)
        else:
            own = codec.encode(self.anchor, self.encoding, minus=self.live)
        arrival = SimpleNamespace(
            publication=SimpleNamespace(
                base=Version(1, 0), is_difference=True, wire_format=self.encoding, digest=self.digest
            ),
            anchor=self.anchor,
            merged=SimpleNamespace(payload=own, update=SimpleNamespace(wire_format=self.encoding)),
        )
        value, _ = exchange.decoded(arrival, self.payloads[0], self.size, carries=True, **self.decode_options)
        assert value is not None


def elapsed(action: Callable[[], object]) -> float:
    started_at = time.perf_counter()
    action()
    return time.perf_counter() - started_at


if __name__ == "__main__":
    main()
