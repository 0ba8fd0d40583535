"""A Trainer script in which one rank fails after its second step. Usage: `failing.py FAULT RANK FULL_DISK`."""

import os
import signal
import sys

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

fault, rank, full_disk = sys.argv[1:]


class Fault(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step != 2 or args.process_index != int(rank):
            return
        if fault == "kill":  # as the kernel does when it is out of memory
            os.kill(os.getpid(), signal.SIGKILL)
        elif fault == "save":
            torch.save(torch.zeros(10**6), os.path.join(full_disk, "optimizer.pt"))
        else:
            raise ValueError(f"bad batch at step {state.global_step}")


model = GPT2LMHeadModel(
    GPT2Config(vocab_size=32, n_positions=8, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
)
data = [dict.fromkeys(["input_ids", "labels"], (row % 32, row // 32)) for row in range(1024)]
args = TrainingArguments("out", max_steps=50, use_cpu=True, save_strategy="no", report_to="none")
Trainer(model, args, train_dataset=data, callbacks=[Fault()]).train()
