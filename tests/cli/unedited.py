"""A plain Trainer script that does not import hf-diloco. Usage: `unedited.py STEPS [--fail]`."""

import os
import sys
import time

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments


class Pace(TrainerCallback):
    def on_optimizer_step(self, *args, **kwargs):
        time.sleep(0.3)


print(f"world size {os.environ.get('WORLD_SIZE', 1)}")
torch.manual_seed(0)
model = GPT2LMHeadModel(
    GPT2Config(vocab_size=32, n_positions=8, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
)
data = [{"input_ids": row, "labels": row} for row in torch.randint(0, 32, (256, 8)).tolist()]
args = TrainingArguments("out", max_steps=int(sys.argv[1]), use_cpu=True, save_strategy="no", report_to="none")
Trainer(model, args, train_dataset=data, callbacks=[Pace()]).train()
if "--fail" in sys.argv:
    raise OSError("the model cannot be saved")
