"""Simulate how long learners wait for readers that preprocess the start of a file only to discard it.

    python benchmarks/data/shared_files.py

The real protocol runs in virtual time. Four learners with 32 readers each train on files of about 700 M tokens, like
FineWeb-Edu's 100BT sample. A step takes 1 M tokens and 3 s, and a reader preprocesses 1 M tokens per second. One
simulated step stands for 50 real ones, and is charged the waits of all its readers, one after the other. Exits with 1
if waits add more than 2 %.
"""

import argparse
import random
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2] / "tests" / "data"))
from data_world import World, sharded

NUM_LEARNERS = 4
NUM_READERS = 32  # of each learner; each supplies one simulated example per step
STEP_SECONDS = 50 * 3.0
FILE_LENGTH = 700 * NUM_READERS // 50


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--num-files", type=int, default=140)
    parser.add_argument("--num-passes", type=int, default=1)
    args = parser.parse_args()
    rng = random.Random(0)
    files = {f"file-{number}": int(FILE_LENGTH * rng.uniform(0.95, 1.05)) for number in range(args.num_files)}
    spec = sharded(files, step_size=NUM_READERS, num_readers=NUM_READERS)
    world = World(spec, total_steps=10**6, expected_learners=NUM_LEARNERS)
    world.files = files
    world.deadline = float("inf")
    world.tick_seconds = STEP_SECONDS
    world.waits_for_readers = True
    for learner_id in range(NUM_LEARNERS):
        world.start(learner_id, STEP_SECONDS * (1 + learner_id / 100))
    learners = world.learners.values()
    size = sum(files.values())
    shares = []
    for num_passes in range(1, args.num_passes + 1):
        while sum(len(learner.batches) for learner in learners) * NUM_READERS < num_passes * size:
            world.run(world.now + STEP_SECONDS)
        waits = [seconds for learner in learners for seconds in learner.pauses.values()]
        shares.append(sum(waits) / sum(len(learner.batches) * learner.step_seconds for learner in learners))
        num_early = sum(epoch >= num_passes for epoch, _ in world.reads())
        print(f"After the examples of {num_passes} passes, waits have added {shares[-1]:.1%}.")
        print(f"  {num_early / size:.1%} of the corpus has been read in a later pass, and as much is still left.")
        print(f"  Status: source {world.data.coverage()[0].sources[0]}")
    return 0 if max(shares) <= 0.02 else 1


if __name__ == "__main__":
    sys.exit(main())
