"""DDP under elastic torchrun, for race.py. This file is also the training script.

The survivors of a kill divide the same batch, so the model is that of one machine. Gradients travel in bf16.
Checkpoints cost neither time nor traffic, as if they were written in the background to ideal shared storage. The best
interval is therefore one step.
"""

import json
import signal
import sys
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from emulated_hosts import Hosts
from emulated_path import far_address
from race_machine import Machine, backward, save
from race_machine import read_retained as read_retained
from race_scenario import BATCHES_PER_STEP, MACHINES, PORT, SERVER, SERVER_ADDRESS, Entry
from torch.distributed import run as torchrun
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.nn.parallel import DistributedDataParallel

_CHECKPOINT = "checkpoint.pt"


def _serve_rendezvous() -> None:
    _store = dist.TCPStore(far_address(SERVER), PORT, is_master=True, wait_for_workers=False)
    Path("listening").touch()
    signal.pause()


def prepare(hosts: Hosts, entry: Entry) -> None:
    hosts.fork(SERVER, _serve_rendezvous)
    hosts.wait_until((hosts.directory / "listening").exists, "the rendezvous store", 60)


def start_machine(hosts: Hosts, index: int, entry: Entry) -> None:
    options = [f"--nnodes={len(MACHINES) - 1}:{len(MACHINES)}", "--max-restarts=20", "--log-dir=torchrun"]
    options += ["--rdzv-backend=c10d", f"--rdzv-endpoint={SERVER_ADDRESS}", f"--local-addr={far_address(index)}"]
    options += [f"--rdzv-conf=is_host=0,{entry.settings['rendezvous']}", "--start-method=fork"]
    launch = partial(torchrun.main, [*options, "--run-path", __file__, entry.as_argument()])
    # By default, the survivors keep the address of the first rank 0's store, even if that machine is gone.
    hosts.fork(index, launch, GLOO_SOCKET_IFNAME="far", TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1)


def train(entry: Entry) -> None:
    # A forked worker inherits torchrun's handler, which would delay its end during a collective.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    machine = Machine(entry)
    dist.init_process_group("gloo", timeout=timedelta(seconds=entry.settings["timeout_seconds"]))
    first_step = 0
    if Path(_CHECKPOINT).exists():
        first_step, state = torch.load(_CHECKPOINT)
        machine.load_state_dict(state)
    model = DistributedDataParallel(machine.model, broadcast_buffers=False, init_sync=False)
    # PyTorch refuses a hook of this name without NCCL, although gloo can sum bf16 too.
    model.register_comm_hook(None, lambda group, bucket: bf16_compress_hook(group, bucket))

    def save_checkpoint(step: int) -> None:
        if dist.get_rank() == 0 and step % entry.settings["checkpoint_steps"] == 0:
            save((step, machine.state_dict()), _CHECKPOINT)
            machine.record_retained(step * BATCHES_PER_STEP)

    for step in range(first_step, entry.steps):
        blocks = machine.blocks_of(step, dist.get_rank(), dist.get_world_size())
        with machine.slowed(blocks, meanwhile=partial(save_checkpoint, step)):
            backward(model, blocks)
        machine.step(step)
    machine.finish()


if __name__ == "__main__":
    train(Entry(**json.loads(sys.argv[1])))
