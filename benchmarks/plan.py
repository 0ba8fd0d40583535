"""Compare the estimates of `hf-diloco plan` with a real run of two learners on this machine.

    python benchmarks/plan.py [--layers 48] [--steps 48]

The model is a stack of linear layers with 1 M parameters each. Steps are padded with sleep to a fixed duration, as on
an accelerator. Memory is the proportional set size of the syncer and its child processes. The exit code is 1 if an
estimate is off by more than 10 %.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
import time
from pathlib import Path

import psutil
import torch

from hf_diloco import Run, SyncerConfig
from hf_diloco.simulate.plan import Needs, Site

TOLERANCE = 0.1
WIDTH = 1024
SITE = Site(num_learners=2, step_seconds=1.5, learner_mbit=1e4, syncer_mbit=1e4)
CONFIG = SyncerConfig(sync_every=24, min_quorum=2, expected_learners=2, keep_checkpoints=1, checkpoint_every_seconds=20)


def train(num_layers: int, num_steps: int) -> None:
    from accelerate import Accelerator

    from hf_diloco import DiLoCo

    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(num_layers)))
    for weight in model.parameters():
        torch.nn.init.normal_(weight, std=WIDTH**-0.5)
    loader = torch.utils.data.DataLoader(torch.randn(4 * num_steps, WIDTH), shuffle=True)
    accelerator = Accelerator(cpu=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=1e-4), loader)
    with DiLoCo(accelerator, model, optimizer, dataloader=loader, total_steps=num_steps) as diloco:
        for batch in loader:
            end = time.monotonic() + SITE.step_seconds
            loss = model(batch).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(max(end - time.monotonic(), 0))
            diloco.step(loss)


def memory_bytes(syncer: psutil.Process) -> int:
    """Return the memory of a process and its descendants."""
    total = 0
    for process in [syncer, *syncer.children(recursive=True)]:
        with contextlib.suppress(psutil.Error):
            total += process.memory_full_info().pss
    return total


def disk_bytes(directory: Path) -> int:
    """Return the size of all files, counting hard links once."""
    files = {}
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            if path.is_file():
                files[path.stat().st_ino] = path.stat().st_size
    return sum(files.values())


def measure(directory: Path) -> dict[str, float]:
    memory = disk = 0
    command = [__file__, "--learner", *sys.argv[1:]]
    with Run(command, num_learners=SITE.num_learners, run_dir=directory, config=CONFIG) as run:
        while True:
            with contextlib.suppress(TimeoutError):
                result = run.wait(0.25)
                break
            with contextlib.suppress(OSError, psutil.Error):  # processes and files come and go
                if status := run.status():
                    memory = max(memory, memory_bytes(psutil.Process(status.pid)))
                disk = max(disk, disk_bytes(directory))
    if not result.ok:
        raise SystemExit("The run failed.")
    return {
        "received": run.status().bytes_received,
        "sent": run.status().bytes_sent,
        "memory": memory,
        "disk": disk,
        "tape": (directory / "tape.jsonl").stat().st_size,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layers", type=int, default=48)
    parser.add_argument("--steps", type=int, default=48)
    parser.add_argument("--learner", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.learner:
        train(options.layers, options.steps)
        return
    needs = Needs({f"{index}.weight": (WIDTH, WIDTH) for index in range(options.layers)}, CONFIG, SITE.num_learners)
    traffic = SITE.num_learners * needs.traffic(needs.num_merges(SITE, options.steps))
    planned = {
        "received": needs.join + traffic,
        "sent": traffic,
        "memory": needs.memory,
        "disk": needs.disk(SITE.step_seconds),
        "tape": needs.tape(SITE, options.steps),
    }
    with tempfile.TemporaryDirectory() as path:
        measured = measure(Path(path) / "run")
    print(f"{needs.layout.num_parameters:,} parameters\nsyncer, MB   planned  measured  ratio")
    for name, value in planned.items():
        print(f"{name:10}{value / 1e6:10.2f}{measured[name] / 1e6:10.2f}{value / measured[name]:7.2f}")
    sys.exit(any(abs(value / measured[name] - 1) > TOLERANCE for name, value in planned.items()))


if __name__ == "__main__":
    main()
