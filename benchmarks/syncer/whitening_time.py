"""Times a damped outer step on a Llama layer, with 8-bit products and in fp32.

    python benchmarks/syncer/whitening_time.py --width 2048

The times on one and two threads are measured, and need idle cores. Those on more threads are computed: each stage of
the step gives its measured tasks to the first free thread, and what runs between the stages stays serial. That leaves
out the limits of the memory's bandwidth and of Python's lock.
tools/simulate/merge_cost.py takes its constants from here.
"""

import argparse
import heapq
import math
import time
from collections.abc import Callable, Iterator, Sequence

import torch

from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.kernels.fused import FusedArithmetic
from hf_diloco.algorithm.kernels.pool import Pool
from hf_diloco.algorithm.rules.default import MIN_RATE_FACTOR
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Shares, Version
from hf_diloco.storage.global_model.state import GlobalState


class RecordingPool(Pool):
    """Runs the tasks of ``num_threads`` threads in turn, and records how long each takes."""

    def __init__(self, num_threads: int) -> None:
        super().__init__(num_threads)
        self.stages: list[list[float]] = []

    def map(self, function: Callable, items: Sequence) -> Iterator:
        self.stages.append([])
        for item in items:
            started = time.thread_time()
            result = function(item)
            self.stages[-1].append(time.thread_time() - started)
            yield result

    def saved_seconds(self) -> float:
        """Return how much sooner the recorded stages would end on the threads, and forget them."""
        saved = 0.0
        while self.stages:
            tasks, ends = self.stages.pop(), [0.0] * self.num_threads
            for seconds in tasks:
                heapq.heapreplace(ends, ends[0] + seconds)
            saved += sum(tasks) - max(ends)
        return saved


def llama_layer(width: int) -> FragmentLayout:
    """Return a layer without grouped queries, whose four square matrices are the most costly ones."""
    inner = width * 11 // 4
    shapes = dict.fromkeys(["query", "key", "value", "output"], (width, width))
    return FragmentLayout.build(shapes | {"gate": (inner, width), "up": (inner, width), "down": (width, inner)}, 1)


def timer(layout: FragmentLayout, pool: Pool, block_rows: int, *, may_quantize: bool = True) -> Callable[[], float]:
    """Return a function that takes one damped step, and returns its nanoseconds per parameter."""
    # Work on one thread is timed by its CPU time, which leaves out the turns of other processes.
    clock = time.thread_time if pool.num_threads == 1 or isinstance(pool, RecordingPool) else time.perf_counter

    def measure() -> float:
        state = GlobalState(layout, SyncerConfig())
        state.arithmetic = FusedArithmetic(pool, may_quantize=may_quantize)
        update = torch.randn(layout.num_parameters)
        state.set_initial(0, update)
        state.merge(0, update.clone(), Version(1, 24), {0: ""}, Shares(4))  # It allocates the momentum.
        if isinstance(pool, RecordingPool):
            pool.stages.clear()
        started = clock()
        state.merge(0, update, Version(1, 240), {0: ""}, Shares(4), damping=Damping(MIN_RATE_FACTOR, block_rows))
        seconds = clock() - started
        if isinstance(pool, RecordingPool):
            seconds -= pool.saved_seconds()
        return 1e9 * seconds / layout.num_parameters

    return measure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=2048)
    parser.add_argument("--repeats", type=int, default=3, help="The fastest one counts.")
    options = parser.parse_args()
    width, layout = options.width, llama_layer(options.width)
    torch.set_num_threads(1)
    timers = {
        "1 thread": timer(layout, Pool(1), width),
        "fp32, 1 thread": timer(layout, Pool(1), width, may_quantize=False),
        "2 threads": timer(layout, Pool(2), width),
        **{f"{count} threads, computed": timer(layout, RecordingPool(count), width) for count in (2, 4, 8, 16)},
        **{f"1 thread, {count} blocks": timer(layout, Pool(1), math.ceil(width / count)) for count in (2, 4)},
    }
    # The cases alternate, so that a change in the machine's speed affects them alike.
    repeats = [{name: measure() for name, measure in timers.items()} for _ in range(options.repeats)]
    fastest = {name: min(repeat[name] for repeat in repeats) for name in timers}
    for name, nanoseconds in fastest.items():
        print(f"{name}: {nanoseconds:.1f} ns per parameter, {fastest['1 thread'] / nanoseconds:.2f} times as fast")
    print(f"One thread is {fastest['fp32, 1 thread'] / fastest['1 thread']:.2f} times as fast as in fp32.")


if __name__ == "__main__":
    main()
