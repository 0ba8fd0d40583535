"""Varies the number of fragments of a small model and of an adapter, on three learners with links of 1 Mbit/s.

    python benchmarks/quality/few_fragments.py

Both stand for 0.8 M trainable parameters and take steps of 0.6 s in virtual time, like the model of the race. The
default for that size is four fragments. Needs gcc and dict-gcide.
"""

from __future__ import annotations

import argparse
import statistics

from quality_runs import Setup, train, use_one_thread

# Each task has a learning rate, and the size that its whole model stands for.
TASKS = {"short": (0.004, 800_000), "lora": (0.016, 143_000_000)}
LINKS = {"step_seconds": (0.6,) * 3, "link_seconds": 0.025, "bytes_per_second": 1e6 / 8}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", nargs="+", type=int, default=[41, 42, 43])
    seeds = parser.parse_args().seeds
    use_one_thread()
    for task, (lr, size) in TASKS.items():
        for count in (1, 4):
            setup = Setup(task, 3, {"num_fragments": count}, num_parameters=size, **LINKS)
            runs = [train(setup, lr, seed) for seed in seeds]
            losses = [run.loss for run in runs]
            print(
                f"{task}, {count} fragments: loss {statistics.fmean(losses):.3f}, "
                f"range {max(losses) - min(losses):.3f}, interval {runs[0].mean_interval:.1f}",
                flush=True,
            )


if __name__ == "__main__":
    main()
