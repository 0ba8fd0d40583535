"""Training script for race.py: the model of examples/pretrain_clm.py, with each system's loop.

DDP and hf-diloco share one Accelerate loop. torchft has no Accelerate integration.
"""

from __future__ import annotations

import argparse
import hashlib
import importlib
import itertools
import json
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, get_linear_schedule_with_warmup

BLOCK_SIZE, BATCH_SIZE, NUM_MACHINES = 64, 4, 2
WARMUP_STEPS = 20
_NUM_HELD_OUT = 256
_TEXT_BYTES = 2_000_000
_NUM_TORCHFT_FRAGMENTS = 2


def load_blocks() -> tuple[Tensor, Tensor]:
    """Return training and held-out blocks of bytes from the source of `torch.nn`. They share no file."""
    files = [path.read_bytes() for path in Path(nn.__file__).parent.rglob("*.py")]
    texts = sorted(files, key=lambda text: hashlib.sha256(text).digest())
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
    """The model and data of one machine."""

    def __init__(self, seed: int, learning_rate: float, batch_seconds: float = 0.0) -> None:
        self.model = make_model(seed)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), learning_rate, weight_decay=0.0, fused=True)
        blocks, self._held_out = load_blocks()
        self.blocks = blocks[torch.randperm(len(blocks))]
        self.batch_times: list[float] = []
        self._batch_seconds = batch_seconds

    @contextmanager
    def padded_batch(self) -> Iterator[None]:
        """Prolong the forward and backward pass. Any communication in them overlaps with the padding."""
        self.batch_times.append(time.monotonic())
        yield
        time.sleep(max(self.batch_times[-1] + self._batch_seconds - time.monotonic(), 0))

    @torch.no_grad()
    def held_out_loss(self) -> float:
        return round(float(self.model.eval()(input_ids=self._held_out, labels=self._held_out).loss), 4)


def train_alone(machine: Machine, num_steps: int) -> None:
    """Train on the combined batch of all machines."""
    scheduler = get_linear_schedule_with_warmup(machine.optimizer, WARMUP_STEPS, num_steps)
    for batch in machine.blocks.split(NUM_MACHINES * BATCH_SIZE)[:num_steps]:
        machine.model(input_ids=batch, labels=batch).loss.backward()
        nn.utils.clip_grad_norm_(machine.model.parameters(), 1.0)
        machine.optimizer.step()
        scheduler.step()
        machine.optimizer.zero_grad()


def train_with_accelerate(machine: Machine, options: argparse.Namespace) -> None:
    accelerator = Accelerator(cpu=True)
    loader = DataLoader(machine.blocks[: options.steps * NUM_MACHINES * BATCH_SIZE], BATCH_SIZE)
    num_warmup_steps = WARMUP_STEPS * NUM_MACHINES  # a prepared scheduler counts the batches of all machines
    scheduler = get_linear_schedule_with_warmup(machine.optimizer, num_warmup_steps, len(loader))
    model, optimizer, scheduler, loader = accelerator.prepare(machine.model, machine.optimizer, scheduler, loader)
    if options.system == "DDP":
        # PyTorch refuses a hook of this name without NCCL, although gloo can sum bf16 too.
        model.register_comm_hook(None, lambda group, bucket: bf16_compress_hook(group, bucket))
    for batch in loader:
        with machine.padded_batch():
            accelerator.backward(model(input_ids=batch, labels=batch).loss)
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()


def train_with_torchft(machine: Machine, options: argparse.Namespace) -> None:
    from torch.distributed import TCPStore
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    model, optimizer, settings = machine.model, machine.optimizer, options.settings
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
    wait_for_other("manager", options.machine)  # torchft would start with the first replica alone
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
            batch = batches[manager.current_step() * steps_per_sync + offset]
            with machine.padded_batch():
                model(input_ids=batch, labels=batch).loss.backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()


def wait_for_other(stage: str, own_index: int) -> None:
    Path(f"{stage}-{own_index}").touch()
    while not Path(f"{stage}-{1 - own_index}").exists():
        time.sleep(0.01)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("system")
    parser.add_argument("settings", type=json.loads)
    for name in ("machine", "steps", "seed"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--batch-seconds", type=float, required=True)
    options = parser.parse_args()
    machine = Machine(options.seed, options.settings["learning_rate"], options.batch_seconds)
    if options.system == "torchft":
        importlib.import_module("torchft")  # before the clock starts, like the other libraries
    wait_for_other("loaded", options.machine)
    began_at = time.monotonic()
    (train_with_torchft if options.system == "torchft" else train_with_accelerate)(machine, options)
    torch.save(machine.model.state_dict(), f"model-{options.machine}.pt")
    report = {
        "seconds": round(time.monotonic() - began_at, 2),
        "start_seconds": round(machine.batch_times[0] - began_at, 2),
        "num_batches": len(machine.batch_times),
        "loss": machine.held_out_loss(),
    }
    path = Path(f"report-{options.machine}.partial")
    path.write_text(json.dumps(report))
    path.rename(path.with_suffix(".json"))


if __name__ == "__main__":
    main()
