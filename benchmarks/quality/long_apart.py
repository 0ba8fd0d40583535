"""Measures when averaging two models stops paying, which `hf_diloco.algorithm.divergence.is_too_far_apart` decides.

One small Llama trains for a number of steps, and then as two copies on different data. For the rest of the schedule,
one machine continues either from the first copy or from their average. It takes about 40 CPU seconds.

    python benchmarks/quality/long_apart.py
"""

from __future__ import annotations

import argparse

import torch
from quality_tasks import Learner, Task, batches

from hf_diloco.algorithm.divergence import is_too_far_apart

# The steps together, apart and left.
ROWS = [
    (1200, 400, 0),
    (800, 800, 0),
    (500, 1100, 0),
    (150, 1450, 0),
    (150, 1400, 50),
    (150, 1200, 250),
    (150, 900, 550),
    (30, 150, 0),
    (30, 300, 0),
]


def train(learner: Learner, first_step: int, last_step: int) -> None:
    for step in range(first_step, last_step):
        learner.begin_step(step)
        learner.end_step()


def final_losses(num_together: int, num_apart: int, num_left: int, lr: float, seed: int) -> list[float]:
    """Return the held-out loss after continuing from one model, and from the average of two."""
    rejoined_at = num_together + num_apart
    task = Task(num_steps=rejoined_at + num_left, first_lr=lr, text="*.py", llama=(2, 32, 96), weight_decay=0.1)
    shared, other = (list(batches(task, seed, [shard], 2)) for shard in (0, 1))
    other = shared[:num_together] + other[num_together:rejoined_at] + shared[rejoined_at:]
    alone, averaged = learners = [Learner(task, iter(data), seed=seed, lr=lr) for data in (shared, other)]
    for learner in learners:
        train(learner, 0, rejoined_at)
    for name, weight in averaged.weights.items():
        weight.data.lerp_(alone.weights[name].data, 0.5)
    for learner in learners:
        train(learner, rejoined_at, task.num_steps)
    return [learner.held_out_loss() for learner in learners]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--lr", type=float, default=3e-3)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    torch.set_num_threads(1)
    print("| Steps together | Apart | Left | One model | Average | Change | A run keeps |")
    print("| --: | --: | --: | --: | --: | --: | --- |")
    for row in ROWS:
        one, average = final_losses(*row, options.lr, options.seed)
        kept = "one model" if is_too_far_apart(*row) else "the average"
        steps = " | ".join(f"{number:,}" for number in row)
        print(f"| {steps} | {one:.3f} | {average:.3f} | {100 * (average / one - 1):+.1f} % | {kept} |", flush=True)


if __name__ == "__main__":
    main()
