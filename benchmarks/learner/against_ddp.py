"""Run examples/pretrain_clm.py as two DDP ranks and as two learners on this host, with the same arguments.

    python benchmarks/learner/against_ddp.py [--steps 200] [--seeds 1 2 3 4 5] [-- FLAGS OF hf-diloco launch]

Each seed is one pair of runs, and the order within a pair alternates. Speed and CPU time cover the `train_runtime` that
Trainer reports, and need two idle cores. CPU time is that of all processes, including the launcher and the syncer.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "pretrain_clm.py"
TOKENS_PER_STEP = 2 * 4 * 128  # of both ranks, with the example's batch and block sizes
TORCHRUN = (
    "-m torch.distributed.run --nproc-per-node 2 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:0 --local-addr 127.0.0.1"
)
LAUNCH = "-m hf_diloco.cli.main launch --num-learners 2 --run-dir run"


class Result(NamedTuple):
    """The measurements of one run."""

    loss: float
    tokens_per_second: float
    cpu_seconds_per_token: float


def run_sampled(arguments: list[str], directory: Path) -> list[tuple[float, float]]:
    """Run Python to its end, and return samples of the wall clock and of the CPU seconds of its process tree."""
    samples, seconds_by_pid = [], {}
    with (directory / "log").open("w") as log:
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        job = psutil.Popen([sys.executable, *arguments], cwd=directory, env=environment, stdout=log, stderr=log)
        while job.poll() is None:
            with suppress(psutil.Error):
                seconds_by_pid |= {one.pid: sum(one.cpu_times()[:2]) for one in (job, *job.children(recursive=True))}
            samples.append((time.time(), sum(seconds_by_pid.values())))
            time.sleep(0.5)
    # Gloo sometimes aborts a DDP rank at exit. A run of learners, which has a run directory, must always succeed.
    is_ddp_done = not (directory / "run").exists() and (directory / "out" / "eval_results.json").exists()
    if job.returncode and not is_ddp_done:
        raise SystemExit(f"{arguments} failed:\n{(directory / 'log').read_text()[-3000:]}")
    return samples


def measure(arguments: list[str], num_steps: int) -> Result:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        times, cpu_seconds = np.transpose(run_sampled(arguments, directory))
        training = directory / "out" / "train_results.json"
        seconds = json.loads(training.read_text())["train_runtime"]
        before, after = np.interp(training.stat().st_mtime - np.array([seconds, 0]), times, cpu_seconds)
        num_tokens = num_steps * TOKENS_PER_STEP
        if (status := directory / "run" / "status.json").exists():
            num_tokens = sum(learner["tokens_merged"] for learner in json.loads(status.read_text())["learners"])
        loss = json.loads((directory / "out" / "eval_results.json").read_text())["eval_loss"]
    return Result(loss, num_tokens / seconds, (after - before) / num_tokens)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3, 4, 5])
    parser.add_argument("flags", nargs="*", help="flags of hf-diloco launch")
    options = parser.parse_args()
    pairs = []
    for index, seed in enumerate(options.seeds):
        script = [str(EXAMPLE), *f"--max_steps {options.steps} --seed {seed} --output_dir out".split()]
        script += ["--save_strategy", "no", "--max_text_mb", "1"]
        commands = {
            "DDP": [*TORCHRUN.split(), *script, "--ddp_backend", "gloo", "--ddp_find_unused_parameters", "false"],
            "learners": [*LAUNCH.split(), *options.flags, *script],
        }
        results = {name: measure(commands[name], options.steps) for name in sorted(commands, reverse=index % 2 == 1)}
        for name, result in sorted(results.items()):
            print(f"seed {seed}, {name}: loss {result.loss:.3f}, {result.tokens_per_second:.0f} tokens/s", flush=True)
        pairs.append((results["learners"], results["DDP"]))
    ours, theirs = (statistics.mean(result.loss for result in results) for results in zip(*pairs, strict=True))
    _, speed, cpu = np.median([np.divide(*pair) for pair in pairs], axis=0)
    print(f"mean loss {ours:.3f} against {theirs:.3f} of DDP, {100 * (ours / theirs - 1):+.1f} %")
    print(f"medians: {speed:.2f} of DDP's tokens per second, {cpu:.2f} of its CPU time per token")


if __name__ == "__main__":
    main()
