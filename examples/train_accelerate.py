r"""Pre-train a causal language model with Accelerate, either standalone or as a learner in a Decoupled DiLoCo run.

This script uses the same data and models as ``pretrain_clm.py``, but has its own training loop instead of Trainer.
``DiLoCoPlugin`` lets it run as a learner under any launcher. The plugin is optional with ``hf-diloco launch``.

    python examples/train_accelerate.py --output_dir out
    hf-diloco launch --num-learners 2 examples/train_accelerate.py --output_dir out \
        --batch_size 2 --gradient_accumulation_steps 2
"""

import json
import math
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.utils import DataLoaderConfiguration
from pretrain_clm import ScriptArguments, byte_tokenizer, load_texts, make_model, pack
from torch import nn
from torch.utils.data import DataLoader
from transformers import AutoTokenizer, HfArgumentParser, default_data_collator, get_scheduler, set_seed

from hf_diloco import DiLoCoPlugin


@dataclass
class LoopArguments:
    """Training arguments."""

    output_dir: str = field(default="train-accelerate", metadata={"help": "Directory for models and checkpoints."})
    max_steps: int = field(default=300, metadata={"help": "Optimizer steps."})
    batch_size: int = field(default=4, metadata={"help": "Examples per micro-batch and process."})
    gradient_accumulation_steps: int = field(default=1, metadata={"help": "Micro-batches per step."})
    learning_rate: float = field(default=1e-3, metadata={"help": "Peak learning rate of AdamW."})
    warmup_steps: int = field(default=20, metadata={"help": "Warm-up steps before the cosine decay."})
    logging_steps: int = field(default=20, metadata={"help": "Steps between log lines."})
    save_steps: int = field(default=100, metadata={"help": "Steps between checkpoints."})
    log_with: str | None = field(default=None, metadata={"help": "An Accelerate tracker."})
    seed: int = field(default=42, metadata={"help": "Seed of the model and the data order."})


def evaluate(accelerator: Accelerator, model: nn.Module, loader: Any) -> dict[str, float]:
    model.eval()
    with torch.no_grad():
        losses = torch.stack([model(**batch).loss for batch in loader])
    model.train()
    loss = accelerator.gather_for_metrics(losses).mean().item()
    return {"eval_loss": loss, "perplexity": math.exp(min(loss, 50))}


def main() -> None:
    script, args = HfArgumentParser((ScriptArguments, LoopArguments)).parse_args_into_dataclasses()
    output_dir = Path(args.output_dir)
    set_seed(args.seed)
    accelerator = Accelerator(
        cpu=not torch.accelerator.is_available(),
        gradient_accumulation_steps=args.gradient_accumulation_steps,
        dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True, data_seed=args.seed),
        log_with=args.log_with,
        project_dir=output_dir,
    )
    DiLoCoPlugin(total_steps=args.max_steps).attach(accelerator)
    accelerator.init_trackers("train-accelerate")

    name = script.tokenizer_name or script.model_name_or_path
    tokenizer = AutoTokenizer.from_pretrained(name) if name else byte_tokenizer()
    blocks = pack(load_texts(script), tokenizer, script.block_size)
    held_out = blocks["eval"].select(range(min(script.max_eval_blocks, len(blocks["eval"]))))
    model = make_model(script, tokenizer)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.learning_rate)
    # Accelerate's scheduler steps once per process.
    steps = (args.warmup_steps * accelerator.num_processes, args.max_steps * accelerator.num_processes)
    scheduler = get_scheduler("cosine", optimizer, *steps)
    train_set, collate = blocks["train"], default_data_collator
    model, optimizer, scheduler, loader, eval_loader = accelerator.prepare(
        model,
        optimizer,
        scheduler,
        DataLoader(train_set, args.batch_size, shuffle=True, collate_fn=collate),
        DataLoader(held_out, 16, collate_fn=collate),
    )
    num_updates = 0
    if saved := [int(path.name.removeprefix("step-")) for path in output_dir.glob("step-*")]:
        num_updates = max(saved)
        accelerator.load_state(str(output_dir / f"step-{num_updates}"))

    model.train()
    while num_updates < args.max_steps:
        for batch in loader:
            with accelerator.accumulate(model):
                loss = model(**batch).loss
                accelerator.backward(loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if not accelerator.sync_gradients:
                continue
            num_updates += 1
            if num_updates % args.logging_steps == 0:
                values = {"loss": loss.item(), "learning_rate": scheduler.get_last_lr()[0]}
                accelerator.log(values, step=num_updates)
                accelerator.print({name: f"{value:.4g}" for name, value in values.items()}, flush=True)
            if num_updates == args.max_steps:
                break
            if num_updates % args.save_steps == 0:
                accelerator.save_state(str(output_dir / f"step-{num_updates}"))

    metrics = evaluate(accelerator, model, eval_loader)  # in a run, this evaluates the global model
    accelerator.print(metrics)
    accelerator.end_training()
    if accelerator.is_main_process:
        accelerator.unwrap_model(model).save_pretrained(output_dir)
        tokenizer.save_pretrained(output_dir)
        (output_dir / "all_results.json").write_text(json.dumps(metrics, indent=2))


if __name__ == "__main__":
    main()
