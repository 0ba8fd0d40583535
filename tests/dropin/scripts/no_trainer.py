"""A language modeling script based on the Transformers `no_trainer` examples, with checkpointing and evaluation."""

import argparse
import math
import os

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from recording import TrainedBatches, record
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, default_data_collator, get_scheduler

parser = argparse.ArgumentParser()
parser.add_argument("--output_dir", default="out")
parser.add_argument("--num_train_epochs", type=int, default=2)
parser.add_argument("--gradient_accumulation_steps", type=int, default=2)
parser.add_argument("--checkpointing_steps", type=int, default=3)
args = parser.parse_args()

accelerator = Accelerator(gradient_accumulation_steps=args.gradient_accumulation_steps)
set_seed(0)
config = LlamaConfig(vocab_size=256, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)
model = LlamaForCausalLM(config)
rows = [dict.fromkeys(("input_ids", "labels"), (number, number % 7, number % 5)) for number in range(208)]
train_dataloader = DataLoader(rows[:192], batch_size=2, shuffle=True, collate_fn=default_data_collator)
eval_dataloader = DataLoader(rows[192:], batch_size=8, collate_fn=default_data_collator)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
steps_per_epoch = math.ceil(len(train_dataloader) / args.gradient_accumulation_steps)
lr_scheduler = get_scheduler("linear", optimizer, 0, args.num_train_epochs * steps_per_epoch)
model, optimizer, train_dataloader, eval_dataloader, lr_scheduler = accelerator.prepare(
    model, optimizer, train_dataloader, eval_dataloader, lr_scheduler
)
steps_per_epoch = math.ceil(len(train_dataloader) / args.gradient_accumulation_steps)
max_train_steps = args.num_train_epochs * steps_per_epoch


def evaluate():
    model.eval()
    losses = []
    for batch in eval_dataloader:
        with torch.no_grad():
            losses.append(accelerator.gather(model(**batch).loss[None]))
    return torch.cat(losses).mean().item()


os.makedirs(args.output_dir, exist_ok=True)
saved = [entry.name for entry in os.scandir(args.output_dir) if entry.name.startswith("step_")]
completed_steps = max((int(name.removeprefix("step_")) for name in saved), default=0)
if completed_steps:
    accelerator.print(f"Resuming from step {completed_steps}")
    accelerator.load_state(os.path.join(args.output_dir, f"step_{completed_steps}"))
starting_epoch, resume_step = divmod(completed_steps, steps_per_epoch)

record(accelerator, eval_loss=evaluate())
trained = TrainedBatches(accelerator, optimizer)
for epoch in range(starting_epoch, args.num_train_epochs):
    model.train()
    active_dataloader = train_dataloader
    if epoch == starting_epoch and resume_step:
        num_batches = resume_step * args.gradient_accumulation_steps
        active_dataloader = accelerator.skip_first_batches(train_dataloader, num_batches)
    for batch in active_dataloader:
        trained.add(examples=batch["input_ids"][:, 0].tolist(), rate=lr_scheduler.get_last_lr()[0])
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch).loss)
            optimizer.step()
            lr_scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            completed_steps += 1
            if completed_steps % args.checkpointing_steps == 0:
                accelerator.save_state(os.path.join(args.output_dir, f"step_{completed_steps}"))
        if completed_steps >= max_train_steps:
            break
    record(accelerator, eval_loss=evaluate())

accelerator.wait_for_everyone()
accelerator.unwrap_model(model).save_pretrained(args.output_dir, is_main_process=accelerator.is_main_process)
accelerator.end_training()
