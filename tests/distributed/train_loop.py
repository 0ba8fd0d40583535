"""A minimal Accelerate loop for one or several processes."""

import argparse
import contextlib
import time
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator, PartialState
from accelerate.utils import DeepSpeedPlugin, DistributedType, FullyShardedDataParallelPlugin
from torch.utils.data import DataLoader, Subset
from train_ranks import end_of_ranks, show_processes, use_deepspeed
from train_ranks import values as full_values
from train_tiny import dataset, model
from transformers import default_data_collator, get_scheduler

from hf_diloco import DiLoCo, DiLoCoPlugin
from hf_diloco.integrations.loop.empty_steps.counting import LoopCount
from hf_diloco.protocol.learner.step_budget import Pace, StepBudget


def accelerator_of(kind: str) -> Accelerator:
    """Create a CPU Accelerator for the given kind of learner."""
    if kind == "fsdp2":
        # Accelerate silently ignores FSDP on CPUs
        PartialState(cpu=True)._shared_state["distributed_type"] = DistributedType.MULTI_GPU
        plugin = FullyShardedDataParallelPlugin(fsdp_version=2, auto_wrap_policy="transformer_based_wrap")
        return Accelerator(cpu=True, gradient_accumulation_steps=2, fsdp_plugin=plugin)
    if kind == "zero2":
        config = {**use_deepspeed(2), "gradient_accumulation_steps": 2}
        show_processes(PartialState())
        # Many users define the optimizer and scheduler in the DeepSpeed config.
        names = ("warmup_min_lr", "warmup_max_lr", "warmup_num_steps", "total_num_steps")
        config["scheduler"] = {"type": "WarmupDecayLR", "params": dict.fromkeys(names, "auto")}
        params = {"lr": "auto", "weight_decay": "auto", "torch_adam": True}
        config["optimizer"] = {"type": "AdamW", "params": params}
        return Accelerator(deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=config), gradient_accumulation_steps=2)
    return Accelerator(cpu=True, gradient_accumulation_steps=2)


def pretend_to_lag() -> None:
    """Make the loop take two empty steps after each one that trains, until it has counted the steps of its epoch."""
    Pace.num_due = lambda *_: 2
    LoopCount.may_lag = lambda _: True
    StepBudget.share_with_reserve = lambda *_: 1.0


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir", type=Path, required=True)
    parser.add_argument("--result", type=Path, required=True)
    parser.add_argument("--kind", choices=["plain", "fsdp2", "zero2"], default="plain")
    parser.add_argument("--data_seed", type=int, default=0)
    parser.add_argument("--max_steps", type=int, default=60)
    parser.add_argument("--step_seconds", type=float, default=0.0)
    parser.add_argument("--api", choices=["explicit", "attached", "lagging"], default="explicit")
    options = parser.parse_args()
    torch.set_num_threads(1)
    accelerator = accelerator_of(options.kind)
    network = model(options.data_seed, 16)  # learners begin with different weights
    optimizer: Any = torch.optim.AdamW(network.parameters(), lr=1e-3)
    size = accelerator.num_processes
    scheduler: Any = get_scheduler("cosine", optimizer, 4 * size, options.max_steps * size)
    if options.kind == "zero2":
        from accelerate.utils import DummyOptim, DummyScheduler  # available only with DeepSpeed

        optimizer = DummyOptim(network.parameters(), lr=1e-3)
        scheduler = DummyScheduler(optimizer, options.max_steps * size, 4)
    rows = dataset(options.data_seed)
    if options.api == "lagging":  # It trains one epoch.
        rows = Subset(rows, range(options.max_steps * size * 8))
    loader = DataLoader(rows, batch_size=4, collate_fn=default_data_collator)
    start = {name: parameter.detach().clone() for name, parameter in network.named_parameters()}
    prepared = accelerator.prepare(network, optimizer, loader, scheduler)
    wrapped, optimizer, loader, scheduler = prepared
    rates = []
    num_updates = 0
    num_tokens = 0
    checkpoint = options.output_dir / "checkpoint"
    diloco = None
    if options.api == "attached":
        DiLoCoPlugin(total_steps=options.max_steps).attach(accelerator)
    elif options.api == "lagging":
        pretend_to_lag()
        DiLoCoPlugin(num_epochs=1).attach(accelerator)
    else:
        diloco = DiLoCo(
            accelerator, wrapped, optimizer, scheduler, total_steps=options.max_steps,
            save_checkpoint=lambda: accelerator.save_state(str(checkpoint)),
        )  # fmt: skip
    if checkpoint.exists():
        accelerator.load_state(str(checkpoint))
    with diloco or contextlib.nullcontext():
        for batch in loader:
            with accelerator.accumulate(wrapped):
                accelerator.backward(wrapped(**batch).loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            num_tokens += batch["input_ids"].numel()
            continues = diloco is None or diloco.step()
            if accelerator.sync_gradients:
                num_updates += 1
                rates.append(scheduler.get_last_lr()[0])
            time.sleep(options.step_seconds)
            if not continues or (num_updates == options.max_steps and options.api != "lagging"):
                break
    values = full_values(accelerator.unwrap_model(wrapped))
    state = accelerator.get_state_dict(wrapped)  # what scripts save; sharded models return it only on rank 0
    result = {
        "values": values, "state": state, "start": start, "rates": rates, "updates": num_updates, "tokens": num_tokens,
    }  # fmt: skip
    torch.save(result, options.result.with_suffix(f".{accelerator.process_index}.pt"))
    if accelerator.num_processes > 1:
        end_of_ranks()


if __name__ == "__main__":
    main()
