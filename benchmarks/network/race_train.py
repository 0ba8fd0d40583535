"""Training script for race.py: the model and text of examples/pretrain_clm.py, with each system's loop.

DDP, PowerSGD, LocalSGD and hf-diloco share one Accelerate loop. torchft has no Accelerate integration.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import json
import socket
import sysconfig
import time
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, get_linear_schedule_with_warmup

BLOCK_SIZE, BATCH_SIZE, NUM_MACHINES = 128, 4, 2
WARMUP_STEPS = SNAPSHOT_STEPS = 20
_NUM_HELD_OUT = 64
_TEXT_BYTES = 2_000_000
_NUM_TORCHFT_FRAGMENTS = 2


def load_blocks() -> tuple[Tensor, Tensor]:
    """Return training and held-out blocks of bytes from the standard library's source. They share no file."""
    paths = Path(sysconfig.get_path("stdlib")).glob("*.py")
    texts = [path.read_bytes() for path in sorted(paths, key=lambda path: hashlib.sha256(path.name.encode()).digest())]
    parts = b"".join(text for index, text in enumerate(texts) if index % 5)[:_TEXT_BYTES], b"".join(texts[::5])
    training, held_out = (torch.tensor(bytearray(part)).unfold(0, BLOCK_SIZE, BLOCK_SIZE) for part in parts)
    return training, held_out[:: len(held_out) // _NUM_HELD_OUT][:_NUM_HELD_OUT]


def make_model(seed: int) -> LlamaForCausalLM:
    torch.manual_seed(seed)
    config = LlamaConfig(
        vocab_size=256, hidden_size=128, intermediate_size=384, num_hidden_layers=4, num_attention_heads=4,
        tie_word_embeddings=True, use_cache=False,
    )  # fmt: skip
    return LlamaForCausalLM(config)


class Machine:
    """The model and data of one machine. Machine 0 writes the snapshots that race.py evaluates afterwards."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.model = make_model(options.seed)
        learning_rate = options.settings["learning_rate"]
        self.optimizer = torch.optim.AdamW(self.model.parameters(), learning_rate, weight_decay=0.0, fused=True)
        blocks, _ = load_blocks()
        self.blocks = blocks[torch.randperm(len(blocks))]
        self.learning_rates: list[float] = []  # of each step so far

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        """Run the forward pass, after a snapshot if one is due."""
        if len(self.learning_rates) % SNAPSHOT_STEPS == 0:
            self.snapshot()
        self.learning_rates.append(self.optimizer.param_groups[0]["lr"])
        return model(input_ids=batch, labels=batch).loss

    def snapshot(self) -> None:
        if self.options.machine == 0:
            torch.save(nn.utils.parameters_to_vector(self.model.parameters()), f"{time.time()}.snapshot")


def train_with_accelerate(machine: Machine, settings: dict[str, Any]) -> None:
    from accelerate import Accelerator, DDPCommunicationHookType, DistributedDataParallelKwargs
    from accelerate.local_sgd import LocalSGD

    system, handlers = machine.options.system, []
    if system == "PowerSGD":
        state = {"matrix_approximation_rank": settings["rank"], "start_powerSGD_iter": 2}
        hook = DDPCommunicationHookType.POWER_SGD
        handlers = [DistributedDataParallelKwargs(comm_hook=hook, comm_state_option=state, bucket_cap_mb=100)]
    accelerator = Accelerator(cpu=True, kwargs_handlers=handlers)
    loader = DataLoader(machine.blocks[: machine.options.steps * NUM_MACHINES * BATCH_SIZE], BATCH_SIZE)
    num_warmup_steps = WARMUP_STEPS * NUM_MACHINES  # a prepared scheduler counts the batches of all machines
    scheduler = get_linear_schedule_with_warmup(machine.optimizer, num_warmup_steps, len(loader))
    model, optimizer, scheduler, loader = accelerator.prepare(machine.model, machine.optimizer, scheduler, loader)
    if system == "DDP bf16":
        # PyTorch refuses a hook of this name without NCCL, although gloo can sum bf16 too.
        model.register_comm_hook(None, lambda group, bucket: bf16_compress_hook(group, bucket))
    with LocalSGD(accelerator, model, settings["interval"]) if system == "LocalSGD" else nullcontext() as local_sgd:
        for batch in loader:
            accelerator.backward(machine.loss(model, batch))
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            if local_sgd:
                local_sgd.step()


def train_with_torchft(machine: Machine, settings: dict[str, Any]) -> None:
    from torch.distributed import TCPStore
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    model, optimizer, options = machine.model, machine.optimizer, machine.options
    layers = model.model.layers
    parts = [nn.ModuleList([model.model.embed_tokens, *layers[:2]]), nn.ModuleList([*layers[2:], model.model.norm])]
    outer = [torch.optim.SGD(part.parameters(), 1.0, settings["momentum"], nesterov=True) for part in parts]

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    store = TCPStore(socket.gethostname(), 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=30)), load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=1, use_async_quorum=False, timeout=timedelta(seconds=60), rank=0, world_size=1,
        store_addr=socket.gethostname(), store_port=store.port,
        replica_id=f"replica_{options.machine}", init_sync=False,
    )  # fmt: skip
    Path(f"ready-{options.machine}").touch()
    while not Path(f"ready-{1 - options.machine}").exists():  # torchft would start with the first replica alone
        time.sleep(0.01)
    steps_per_sync = settings["interval"] // _NUM_TORCHFT_FRAGMENTS
    batches = machine.blocks.split(BATCH_SIZE)[options.machine :: NUM_MACHINES]
    overlap = {"fragment_sync_delay": settings["delay"], "fragment_update_alpha": settings["alpha"]}
    with DiLoCo(manager, parts, optimizer, outer, settings["interval"], use_bucketization=True, **overlap):
        for offset in itertools.cycle(range(steps_per_sync)):
            # The schedule and the end follow the batches of all replicas, so a lost replica does not reduce the tokens.
            step = manager.batches_committed() * steps_per_sync / NUM_MACHINES + offset
            if step >= options.steps and offset == 0:
                break
            factor = min(step / WARMUP_STEPS, (options.steps - step) / max(options.steps - WARMUP_STEPS, 1))
            optimizer.param_groups[0]["lr"] = settings["learning_rate"] * max(factor, 0)
            machine.loss(model, batches[manager.current_step() * steps_per_sync + offset]).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("system")
    parser.add_argument("settings", type=json.loads)
    for name in ("machine", "steps", "seed"):
        parser.add_argument(f"--{name}", type=int, required=True)
    options = parser.parse_args()
    machine = Machine(options)
    (train_with_torchft if options.system == "torchft" else train_with_accelerate)(machine, options.settings)
    machine.snapshot()
    path = Path(f"rates-{options.machine}.partial")
    path.write_text(json.dumps(machine.learning_rates))
    path.rename(path.with_suffix(".json"))


if __name__ == "__main__":
    main()
