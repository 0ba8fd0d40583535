"""Measure the pinned and total host memory that a learner on CUDA devices adds, in bytes per parameter.

    python benchmarks/learner/device_memory.py [--millions 400] [--num-ranks 2] [--num-workers 2]

Without GPUs, put `tests/cuda_emulator` before the script's name. The memory of the emulated devices is then subtracted.

Each rank holds the whole model, as with DDP, and forks DataLoader workers after joining. The learner starts a new run,
trains, pauses for an evaluation and finishes. It connects to the stub syncer from learner_memory.py. Host memory is the
growth of a rank's resident memory, sampled every 5 ms, plus the private memory of its workers. It includes the pinned
memory, which is measured as the size of PyTorch's pinned memory cache. The exit code is 1 if rank 0 exceeds a limit or
differs from `plan` by more than 10 %.
"""

import argparse
import contextlib
import os
import re
import secrets
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from learner_memory import NUM_TENSORS, ROW_SIZE, ZeroSyncer, resident_bytes

from hf_diloco import DiLoCoPlugin, SyncerConfig
from hf_diloco.learner.follower import Follower
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.ranks.agreement import ranks_of_this_learner
from hf_diloco.links.syncer_end import NetworkSyncerLinks
from hf_diloco.tools.simulate.plan import Needs

MAX_PINNED = 1.0
MAX_HOST = 6.0


class HostPeak(threading.Thread):
    """Samples how much this process's resident memory has grown."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self._baseline = self._sample()
        self.num_bytes = 0

    def run(self) -> None:
        while True:
            self.num_bytes = max(self.num_bytes, self._sample() - self._baseline)
            time.sleep(0.005)

    def _sample(self) -> int:
        if "cuda_emulator" not in sys.modules:
            return resident_bytes("VmRSS")
        before = torch.cuda.memory_allocated()
        return resident_bytes("VmRSS") - max(before, torch.cuda.memory_allocated())


def held_only_by(pids: list[int]) -> int:
    """Return the bytes of anonymous memory that the given child processes do not share with this process."""
    rollups = [Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in (*pids, "self")]
    proportional = sum(int(re.findall(r"Pss_Anon:\s+(\d+)", text)[0]) for text in rollups)
    return 1024 * (proportional - int(re.findall(r"Anonymous:\s+(\d+)", rollups[-1])[0]))


class ProcessIds(torch.utils.data.IterableDataset):
    """A dataset that yields the process id of the DataLoader worker that reads it."""

    def __iter__(self):
        return iter(os.getpid, None)


def run_rank(options: argparse.Namespace) -> bool:
    """Print this rank's memory and return whether it is within the limits."""
    rank, address, directory = int(options.rank[0]), options.rank[1], options.rank[2]
    dist.init_process_group("gloo", f"file://{directory}/store", rank=rank, world_size=options.num_ranks)
    torch.cuda.set_device(rank)
    shape = (round(options.millions * 1e6 / NUM_TENSORS / ROW_SIZE), ROW_SIZE)
    model = torch.nn.ParameterList(torch.empty(shape, device="cuda").zero_() for _ in range(NUM_TENSORS))
    num_parameters = sum(parameter.numel() for parameter in model.parameters())
    ranks = ranks_of_this_learner()
    parameters = ModelParameters(model, ranks.bulk)
    plugin = DiLoCoPlugin(syncer=address, token_file=f"{directory}/token", learner_id=0, join_timeout_seconds=600)
    peak = HostPeak()
    peak.start()
    if rank:
        learner = Follower(parameters, plugin, ranks=ranks, optimizer=None)
    else:
        learner = Leader(parameters, plugin, total_steps=options.num_steps, steps_from_epochs=True, ranks=ranks)
    with contextlib.closing(learner):
        assert learner.join()
        batches = iter(torch.utils.data.DataLoader(ProcessIds(), batch_size=None, num_workers=options.num_workers))
        workers = [next(batches) for _ in range(options.num_workers)]
        while learner.step(tokens=1):
            time.sleep(options.step_seconds)
            if learner.global_step == options.num_steps // 2:
                with learner.published():
                    time.sleep(2 * options.step_seconds)
        assert learner.finish()
        in_workers = held_only_by(workers) / num_parameters
    host = peak.num_bytes / num_parameters + in_workers
    pinned = torch.cuda.host_memory_stats()["allocated_bytes.current"] / num_parameters
    print(f"rank {rank}: host {host:.2f}, of which pinned {pinned:.2f} and in DataLoader workers {in_workers:.2f}")
    dist.destroy_process_group()
    if rank:
        return pinned <= MAX_PINNED
    needs = Needs(
        {name: parameter.shape for name, parameter in model.named_parameters()}, SyncerConfig(), 1, options.num_ranks
    )
    planned = (needs.learner_memory - needs.learner_network_memory) / num_parameters
    print(f"plan estimates {planned:.2f} for rank 0 ({planned / host - 1:+.0%})")
    return pinned <= MAX_PINNED and host <= MAX_HOST and abs(planned / host - 1) <= 0.1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=float, default=400, help="model size in millions of parameters")
    parser.add_argument("--num-ranks", type=int, default=2)
    parser.add_argument("--num-workers", type=int, default=2, help="DataLoader workers per rank")
    parser.add_argument("--num-steps", type=int, default=12)
    parser.add_argument("--step-seconds", type=float, default=0.5, help="duration of an inner step")
    parser.add_argument("--rank", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rank:
        sys.exit(not run_rank(options))
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        token_file = Path(directory, "token")
        token_file.touch(mode=0o600)
        token_file.write_text(secrets.token_hex(16))
        links = NetworkSyncerLinks("127.0.0.1", 0, token_file.read_text(), link_timeout_seconds=60, transport="rpc")
        stack.callback(links.close)
        links.open()
        syncer = ZeroSyncer(SyncerConfig(), links)
        children = []
        for rank in range(options.num_ranks):
            children.append(
                subprocess.Popen([sys.executable, *sys.argv, "--rank", str(rank), links.address, directory])
            )
            stack.callback(children[-1].kill)
        while any(child.poll() is None for child in children):
            syncer.poll()
    print(f"{syncer.num_merges} merges on {torch.cuda.get_device_name()}")
    sys.exit(any(child.returncode for child in children))


if __name__ == "__main__":
    main()
