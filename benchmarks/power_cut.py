"""Measure the effect on the final loss of killing all processes of a run at once and resuming it.

    python benchmarks/power_cut.py [--cuts 3] [--seed 0] [--max_steps 300] [--out runs/power-cut]

Two learners run `examples/pretrain_clm.py` with default settings, first without interruption. The run is then killed at
random steps, and each killed run is resumed in two ways: with `hf-diloco launch --resume`, and by starting the syncer
and the learners separately.

Prints each evaluation loss, its difference from the uninterrupted run, and the reported loss of progress. Exits with 1
if a loss is more than 2 % higher.
"""

from __future__ import annotations

import argparse
import random
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import psutil
from two_learners import SCRIPT, eval_loss

from hf_diloco.launcher.commands import clean_environment
from hf_diloco.syncer.disk.run_directory import RunDirectory

COMMAND = [sys.executable, "-m", "hf_diloco.cli.main"]
MOST_WORSE = 0.02


def start(command: list[str], log: Path, **variables: str) -> psutil.Popen:
    environment = {**clean_environment(), "OMP_NUM_THREADS": "1", **variables}
    return psutil.Popen(command, env=environment, stdout=log.open("a"), stderr=subprocess.STDOUT)


def end(process: psutil.Popen, log: Path) -> None:
    if code := process.wait():
        sys.exit(f"ended with exit code {code}:\n{log.read_text()[-3000:]}")


def launch(path: Path, training: list[str], *options: str) -> psutil.Popen:
    script = [str(SCRIPT), *training, "--output_dir", str(path / "out")]
    options = ("--num-learners", "2", "--run-dir", str(path / "run"), *options)
    return start([*COMMAND, "launch", *options, *script], path / "log")


def resume_manually(path: Path, training: list[str]) -> None:
    """Start the syncer and two learners separately, as on three machines."""
    run = path / "run"
    (run / "address").unlink(missing_ok=True)
    syncer = start([*COMMAND, "syncer", "--listen", "127.0.0.1:0", "--run-dir", str(run)], path / "log")
    while not (run / "address").exists():
        time.sleep(0.1)
    learners = [
        start(
            [sys.executable, str(SCRIPT), *training, "--output_dir", str(path / "out")], path / f"learner-{who}.log",
            HF_DILOCO_SYNCER=(run / "address").read_text().strip(), HF_DILOCO_TOKEN_FILE=str(run / "token"),
            HF_DILOCO_LEARNER_ID=str(who), HF_DILOCO_NUM_SHARDS="2",
        )
        for who in (0, 1)
    ]  # fmt: skip
    for who, learner in enumerate(learners):
        end(learner, path / f"learner-{who}.log")
    end(syncer, path / "log")


def cut(process: psutil.Popen) -> None:
    """Kill all processes, suspending them first so that none notices another's exit."""
    processes = [process, *process.children(recursive=True)]
    for one in processes:
        one.suspend()
    for one in processes:
        one.kill()
    psutil.wait_procs(processes)


def report(path: Path, name: str, without_cut: float | None = None) -> float:
    loss = eval_loss(path / "out" / "learner-0")
    difference = "" if without_cut is None else f"  {loss / without_cut - 1:+.2%}"
    print(f"{name:34} {loss:.4f}{difference}", flush=True)
    return loss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cuts", type=int, default=3)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--max_steps", type=int, default=300)
    parser.add_argument("--out", type=Path, default=Path("runs/power-cut"))
    options = parser.parse_args()
    out = options.out.absolute()
    generator = random.Random(options.seed)
    training = [f"--max_steps={options.max_steps}"]
    shutil.rmtree(out, ignore_errors=True)
    (whole := out / "whole").mkdir(parents=True)
    end(launch(whole, training), whole / "log")
    without_cut = report(whole, "without a cut")
    worst = 0.0
    for number in range(options.cuts):
        path = out / f"cut-{number}"
        path.mkdir()
        process, at = launch(path, training), generator.randint(options.max_steps // 10, options.max_steps * 9 // 10)
        while RunDirectory(path / "run").read_status().get("outer_step", 0) < at:
            if process.poll() is not None:
                sys.exit(f"The run ended before step {at}. See {path / 'log'}.")
            time.sleep(0.05)
        cut(process)
        shutil.copytree(path, copy := out / f"cut-{number}-by-hand")
        end(launch(path, training, "--resume"), path / "log")
        resume_manually(copy, training)
        for there, how in ((path, "launch --resume"), (copy, "by hand")):
            worst = max(worst, report(there, f"cut at {at}, {how}", without_cut) / without_cut - 1)
            said = [
                line
                for line in (there / "log").read_text().splitlines()
                if re.search(r"Resumed|Lost|unmerged tokens", line)
            ]
            print("\n".join(f"    {line}" for line in said))
    sys.exit(worst > MOST_WORSE)


if __name__ == "__main__":
    main()
