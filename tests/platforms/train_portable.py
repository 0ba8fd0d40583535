"""Usage: train_portable.py trainer|loop OUTPUT. Halfway, training waits until the file `go` exists."""

import sys
import time
from pathlib import Path

import torch
from accelerate import Accelerator
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

from hf_diloco import DiLoCo, DiLoCoCallback

NUM_STEPS = 80


def pace(step):
    time.sleep(0.3)
    while step > NUM_STEPS // 2 and not Path("go").exists():
        time.sleep(0.1)


class Pace(TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, **kwargs):
        pace(state.global_step)


def train_with_trainer(model, rows, output):
    args = TrainingArguments(
        output, max_steps=NUM_STEPS, save_steps=20, save_total_limit=1, use_cpu=True, report_to=[], disable_tqdm=True
    )
    trainer = Trainer(model=model, args=args, train_dataset=rows, callbacks=[DiLoCoCallback(), Pace()])
    trainer.train()
    trainer.save_model()


def train_in_loop(model, rows, output):
    accelerator = Accelerator(cpu=True)
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=5e-5))
    with DiLoCo(accelerator, model, optimizer, total_steps=NUM_STEPS, distribute_data=False) as diloco:
        for batch in torch.utils.data.DataLoader(rows, batch_size=8, shuffle=True):
            pace(diloco.global_step)
            accelerator.backward(model(**batch).loss)
            optimizer.step()
            optimizer.zero_grad()
            if not diloco.step():
                break
    model.save_pretrained(output)


if __name__ == "__main__":
    torch.manual_seed(0)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(256, (2048, 4))]
    config = LlamaConfig(vocab_size=256, hidden_size=256, intermediate_size=512, num_hidden_layers=1)
    train = {"trainer": train_with_trainer, "loop": train_in_loop}[sys.argv[1]]
    train(LlamaForCausalLM(config), rows, sys.argv[2])
