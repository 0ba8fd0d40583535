"""Compare the estimates of `hf-diloco plan` with a real run on this machine.

    python benchmarks/planning/plan.py [--layers 48] [--steps 140] [--learners 2] [--syncer-shards 1]
        [--wire-format bf16]

The model has one matrix of 1 M parameters per layer. Gradients are random, and steps are padded with sleep to a fixed
duration, as on an accelerator.

Memory is the sampled peak of a process and its RPC processes. Shared pages are counted once. Memory-mapped files are
excluded because the kernel can evict them. A learner's peak also uses the kernel's high-water mark, and its size before
joining is subtracted. The largest learner and the largest shard are shown. The write rate is measured on the
coordinator between its first and last periodic checkpoints, after the more frequent merges at the start of the run.
Disk use reaches its peak only in a run that replaces a periodic checkpoint, so the run should last at least two more
checkpoint intervals than --keep-checkpoints.

The exit code is 1 if an estimate is off by more than 10 %. Check a change of the estimates with these options:

    --layers 36 --learners 4 --early-merges --steps 70 --step-seconds 3
    --layers 60 --learners 3 --syncer-shards 2 --wire-format fp32 --steps 70 --step-seconds 3
    --layers 72 --learners 3 --syncer-shards 2 --wire-format int8 --steps 105 --step-seconds 2
    --layers 288 --syncer-shards 3 --early-merges --steps 34 --step-seconds 8
"""

import argparse
import contextlib
import os
import re
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import psutil
import torch

from hf_diloco import Run, SyncerConfig
from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.tools.simulate.plan import Needs, Site

TOLERANCE = 0.1
WIDTH = 1024
SAMPLE_SECONDS = 0.1
MEMORY_SAMPLE_SECONDS = 0.5  # reading it walks the page tables


class Model(torch.nn.Sequential):
    """A model whose forward pass skips all layers, because it is only needed for counting tokens."""

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        return batch.mean()


def train(options: argparse.Namespace) -> None:
    from accelerate import Accelerator

    from hf_diloco import DiLoCo

    torch.manual_seed(0)
    model = Model(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(options.layers)))
    loader = torch.utils.data.DataLoader(torch.rand(2 * options.learners * options.steps, 8), shuffle=True)
    accelerator = Accelerator(cpu=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=1e-4), loader)
    gradient = torch.zeros(WIDTH, WIDTH)
    Path("/proc/self/clear_refs").write_text("5")  # resets the high-water mark
    (options.learner / f"{os.getpid()}.baseline").write_text(str(memory_bytes(os.getpid())))
    with DiLoCo(accelerator, model, optimizer, dataloader=loader, total_steps=options.steps) as diloco:
        torch.manual_seed(os.getpid())
        end = time.monotonic()
        for batch in loader:
            loss = model(batch)
            gradient.normal_()
            for weight in model.parameters():
                weight.grad = gradient
            optimizer.step()
            time.sleep(max(end + options.step_seconds - time.monotonic(), 0))
            end = time.monotonic()
            diloco.step(loss)


def memory_bytes(pid: int) -> int:
    text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return 1024 * sum(map(int, re.findall(r"Pss_(?:Anon|Shmem): +(\d+)", text)))


def released_bytes(pid: int) -> int:
    """Return the difference between the peak and the current resident memory of a process.

    This is needed because the peak may be too brief to be caught by sampling.
    """
    peak, current = map(int, re.findall(r"Vm(?:HWM|RSS):\s+(\d+)", Path(f"/proc/{pid}/status").read_text()) or (0, 0))
    return 1024 * (peak - current)


def tree_memory_bytes(process: psutil.Process) -> int:
    return sum(memory_bytes(member.pid) for member in [process, *process.children(recursive=True)])


def disk_bytes(directory: Path) -> int:
    """Return the size of one shard's files, counting hard links once."""
    sizes = {}
    for parent, directories, names in os.walk(directory):
        directories[:] = set(directories) - {"shards"}
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                stat = os.stat(os.path.join(parent, name))
                sizes[stat.st_ino] = stat.st_size
    return sum(sizes.values())


class Sampler:
    """Tracks the peak memory and disk use of a run, and the coordinator's writes."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._memory_due_at = 0.0
        self.peaks: dict[str, float] = defaultdict(float)
        self.written: dict[int, tuple[float, int]] = {}  # time and total bytes, by the step of a checkpoint

    def sample(self) -> None:
        directory, now = self._run.run_dir, time.monotonic()
        if not (status := self._run.status()):
            return
        self._note("coordinator disk", disk_bytes(directory))
        for shard in directory.glob("shards/*"):
            self._note("shard disk", disk_bytes(shard))
        coordinator = psutil.Process(status.pid)
        for step in checkpoints_by_step(directory / "checkpoints"):
            self.written.setdefault(step, (now, coordinator.io_counters().write_bytes))
        if now < self._memory_due_at:
            return
        self._memory_due_at = now + MEMORY_SAMPLE_SECONDS
        for process in psutil.Process().children(recursive=True):
            if (baseline := directory.parent / f"{process.pid}.baseline").exists() and baseline.stat().st_size:
                released = released_bytes(process.pid)
                peak = tree_memory_bytes(process) + min(released, released_bytes(process.pid))
                self._note("learner memory", peak - int(baseline.read_text()))
            elif process == coordinator or process.cmdline()[2:4] == ["hf_diloco.cli.main", "shard"]:
                self._note("syncer memory", tree_memory_bytes(process))

    def _note(self, name: str, value: float) -> None:
        self.peaks[name] = max(self.peaks[name], value)


def measure(directory: Path, config: SyncerConfig, steady_steps: range) -> dict[str, float]:
    command = [__file__, "--learner", directory, *sys.argv[1:]]
    with Run(command, num_learners=config.expected_learners, run_dir=directory / "run", config=config) as run:
        sampler = Sampler(run)
        while True:
            with contextlib.suppress(TimeoutError):
                result = run.wait(SAMPLE_SECONDS)
                break
            with contextlib.suppress(OSError, psutil.Error):  # processes and files come and go
                sampler.sample()
    if not result.ok:
        raise SystemExit("The run failed.")
    measured = {
        "received": run.status().bytes_received,
        "sent": run.status().bytes_sent,
        "tape": (run.run_dir / "tape.jsonl").stat().st_size,
        **sampler.peaks,
    }
    match [sample for step, sample in sampler.written.items() if step in steady_steps]:
        case [(start, first), *_, (end, last)] if last > first:  # tmpfs counts no writes
            measured["writes per second"] = (last - first) / (end - start)
    return measured


def estimate(needs: Needs, site: Site, num_steps: int) -> dict[str, float]:
    traffic = site.num_learners * needs.traffic(needs.num_merges(site, num_steps))
    early = needs.early_merges(site)[:num_steps]
    return {
        "received": needs.join + traffic * needs.uploads / needs.merges,
        "sent": traffic,
        "syncer memory": needs.memory,
        "learner memory": needs.learner_memory,
        "coordinator disk": needs.disk(site.step_seconds, early, finishes=True),
        "shard disk": needs.shard_disk(site.step_seconds, early, finishes=True),
        "writes per second": sum(needs.disk_bytes_per_second(site.step_seconds)),
        "tape": needs.tape(site, num_steps),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layers", type=int, default=48)
    parser.add_argument("--steps", type=int, default=140)
    parser.add_argument("--step-seconds", type=float, default=1.5)
    parser.add_argument("--learners", type=int, default=2)
    parser.add_argument("--syncer-shards", type=int, default=1)
    parser.add_argument("--wire-format", default="bf16")
    parser.add_argument("--keep-checkpoints", type=int, default=1)
    parser.add_argument("--checkpoint-every-seconds", type=float, default=60)
    parser.add_argument("--early-merges", action="store_true", help="use the default schedule, not a constant H of 24")
    parser.add_argument("--learner", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.learner:
        train(options)
        return
    config = SyncerConfig(
        expected_learners=options.learners,
        min_quorum=options.learners,
        syncer_shards=options.syncer_shards,
        wire_format=options.wire_format,
        keep_checkpoints=options.keep_checkpoints,
        rollback_window_seconds=0,  # the run is too short to fill it
        checkpoint_every_seconds=options.checkpoint_every_seconds,
        **({} if options.early_merges else {"sync_every": 24}),
    )
    site = Site(num_learners=options.learners, step_seconds=options.step_seconds, learner_mbit=1e4, syncer_mbit=1e4)
    needs = Needs({f"{index}.weight": (WIDTH, WIDTH) for index in range(options.layers)}, config, site.num_learners)
    with tempfile.TemporaryDirectory() as path:
        measured = measure(Path(path), config, range(len(needs.early_merges(site)) + 1, options.steps))
    planned = {name: value for name, value in estimate(needs, site, options.steps).items() if name in measured}
    print(f"{needs.layout.num_parameters:,} parameters\n{'MB':18}   planned  measured  ratio")
    for name, value in planned.items():
        print(f"{name:18}{value / 1e6:10.3f}{measured[name] / 1e6:10.3f}{value / measured[name]:7.2f}")
    sys.exit(any(abs(value / measured[name] - 1) > TOLERANCE for name, value in planned.items()))


if __name__ == "__main__":
    main()
