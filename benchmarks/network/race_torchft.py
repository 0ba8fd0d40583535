"""torchft for race.py, with DiLoCo if the settings have an interval, and otherwise synchronized at every step.

A replacement gets the model and the optimizer's state from a survivor. Gradients travel in bf16, as with DDP. DiLoCo
sends fp32, because its only other format needs Triton.
"""

import itertools
import os
import signal
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
from emulated_hosts import Hosts
from emulated_path import far_address
from race_machine import Machine, backward
from race_machine import read_retained as read_retained
from race_scenario import BATCHES_PER_STEP, MACHINES, SERVER, SERVER_ADDRESS, Entry
from torch import nn
from torch.distributed import TCPStore

# torchft decides at import time whether to send telemetry.
os.environ["TORCHFT_USE_OTEL"] = "false"
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

_QUORUM_TIMEOUT = timedelta(seconds=60)  # This is the default.


def _serve_lighthouse(entry: Entry) -> None:
    min_replicas = len(MACHINES) - 1 if entry.num_kills else len(MACHINES)
    _lighthouse = LighthouseServer(SERVER_ADDRESS, min_replicas, **entry.settings["lighthouse"])
    Path("listening").touch()
    signal.pause()


def prepare(hosts: Hosts, entry: Entry) -> None:
    hosts.fork(SERVER, partial(_serve_lighthouse, entry))
    hosts.wait_until((hosts.directory / "listening").exists, "the lighthouse", 60)


def start_machine(hosts: Hosts, index: int, entry: Entry) -> None:
    hosts.fork(index, partial(_train, index, entry), GLOO_SOCKET_IFNAME="far")


def _train(index: int, entry: Entry) -> None:
    machine, address = Machine(entry), far_address(index)
    uses_diloco = "interval" in entry.settings
    timeout = timedelta(seconds=entry.settings["timeout_seconds"])
    store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(timeout), machine.load_state_dict, machine.state_dict, min_replica_size=len(MACHINES) - 1,
        use_async_quorum=not uses_diloco, timeout=timeout, rank=0, world_size=1, replica_id=f"replica_{index}",
        hostname=address, store_addr=address, store_port=store.port, lighthouse_addr=f"http://{SERVER_ADDRESS}",
        init_sync=False, quorum_timeout=max(timeout, _QUORUM_TIMEOUT),
    )  # fmt: skip
    if uses_diloco:
        _train_with_diloco(machine, manager, index, entry)
    else:
        _train_synchronously(machine, manager, entry)
    machine.finish()


def _average_gradients(model: nn.Module, manager: Manager) -> None:
    """Stand in for torchft's DDP wrapper, which fails an assertion on the survivors when gloo loses a peer."""
    gradients = [parameter.grad for parameter in model.parameters()]
    flat = nn.utils.parameters_to_vector(gradients).bfloat16()
    manager.allreduce(flat).wait()
    nn.utils.vector_to_parameters(flat.float(), gradients)


def _train_synchronously(machine: Machine, manager: Manager, entry: Entry) -> None:
    while manager.current_step() < entry.steps:
        manager.start_quorum()
        # The participants divide the recipe's batch. A recovering replica has no rank, and its gradient is ignored.
        rank = manager.participating_rank() or 0
        step = manager.current_step()
        blocks = machine.blocks_of(step, rank, manager.num_participants())
        with machine.slowed(blocks):
            machine.model(input_ids=blocks, labels=blocks).loss.backward()
            _average_gradients(machine.model, manager)
            nn.utils.clip_grad_norm_(machine.model.parameters(), 1.0)
        if manager.should_commit():
            machine.step(step)
            machine.record_retained(manager.current_step() * BATCHES_PER_STEP)
        else:
            machine.optimizer.zero_grad()


def _train_with_diloco(machine: Machine, manager: Manager, index: int, entry: Entry) -> None:
    llama, settings = machine.model.model, entry.settings
    # The two fragments have nearly the same size.
    parts = [llama.embed_tokens, nn.ModuleList([llama.layers, llama.norm])]
    outer = [
        torch.optim.SGD(part.parameters(), settings["outer_lr"], settings["momentum"], nesterov=True) for part in parts
    ]
    steps_per_sync = settings["interval"] // len(parts)
    overlap = {"fragment_sync_delay": settings["delay"], "fragment_update_alpha": settings["alpha"]}
    with DiLoCo(manager, parts, machine.optimizer, outer, settings["interval"], use_bucketization=True, **overlap):
        for offset in itertools.cycle(range(steps_per_sync)):
            # The schedule and the end follow the batches of all replicas, so a lost replica does not reduce the tokens.
            position = manager.batches_committed() * steps_per_sync / len(MACHINES) + offset
            if offset == 0:
                machine.record_retained(position * BATCHES_PER_STEP)
                if position >= entry.steps:
                    break
            blocks = machine.blocks_of(manager.current_step() * steps_per_sync + offset, index, len(MACHINES))
            with machine.slowed(blocks):
                backward(machine.model, blocks)
            machine.step(position)
