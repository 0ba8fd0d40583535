"""Measure the CPU time that the syncer's coordinator needs for a message, as the number of learners grows.

The learners run in virtual time on fast links and share one dataset. The model has 768 weights, so that arithmetic
costs almost nothing. The exit code is 1 if a message costs over 1.5 times as much in the last run as in the first.

    python benchmarks/syncer/many_learners.py 4 128
"""

import argparse
import sys
import time

import torch

from hf_diloco import SyncerConfig
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

MAX_GROWTH = 1.5
NUM_STEPS = 6
NUM_ROUNDS = 5  # A small run takes only milliseconds, and the speed of a core changes with the load on its neighbors.


class Noise:
    """A model that takes a random walk."""

    step_spec = StepSpec(8, 1, is_scalable=True)
    loss = 1.0

    def __init__(self):
        self.shapes = {f"w{index}": (32,) for index in range(24)}
        self.values = torch.ones(24, 32)

    def begin_step(self, global_step): ...
    def forget(self): ...

    def end_step(self):
        self.values += 1e-3 * torch.randn(24, 32)
        return 256

    def read(self, fragment):
        return self.values[fragment.index].clone()

    def add_(self, fragment, correction):
        self.values[fragment.index] += correction

    def write_(self, fragment, value):
        self.values[fragment.index] = value


class TimedRun(VirtualRun):
    """A run that times its coordinator."""

    cpu_seconds = num_messages = 0

    def receive(self, *message):
        began = time.thread_time()
        super().receive(*message)
        self.cpu_seconds += time.thread_time() - began
        self.num_messages += 1


def started_run(num_learners):
    """Return a run whose learners have joined and taken their first steps."""
    config = SyncerConfig(recipe_learners=num_learners, num_fragments=24, sync_every=24)
    data = DataSpec("text", "sequential", 10**7, 8, num_epochs=1)
    speeds = [Speed(jitter=0.05, link_seconds=0.01)] * num_learners
    run = TimedRun(config, [Noise() for _ in speeds], speeds, data=data)
    run.run(until=NUM_STEPS)
    run.cpu_seconds = run.num_messages = 0
    return run


def measure(num_learners: int) -> tuple[float, int]:
    """Return the CPU seconds and the number of messages of a run's next steps."""
    run = started_run(num_learners)
    run.run(until=2 * NUM_STEPS)
    return run.cpu_seconds, run.num_messages


def seconds_per_message(num_learners: int, measures: tuple[tuple[float, int], ...]) -> float:
    """Print and return the mean cost over all rounds."""
    cpu_seconds, num_messages = map(sum, zip(*measures, strict=True))
    per_step, per_message = cpu_seconds / (NUM_ROUNDS * NUM_STEPS), cpu_seconds / num_messages
    print(f"{num_learners} learners: {per_step:.3f} s per step, {1e3 * per_message:.2f} ms per message", flush=True)
    return per_message


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("num_learners", type=int, nargs="*", default=[4, 128])
    torch.set_num_threads(1)
    counts = parser.parse_args().num_learners
    rounds = [list(map(measure, counts)) for _ in range(NUM_ROUNDS)]
    costs = list(map(seconds_per_message, counts, zip(*rounds, strict=True), strict=True))
    sys.exit(costs[-1] > MAX_GROWTH * costs[0])


if __name__ == "__main__":
    main()
