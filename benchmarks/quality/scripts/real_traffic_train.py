"""Trains all weights of distilgpt2 on Python's standard library, as one machine of real_traffic.py."""

import sys

import torch
from replacements_train import Pace
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

from hf_diloco import DiLoCoCallback

NUM_HELD_OUT = 64

if __name__ == "__main__":
    model_path, data_path, num_steps, lr = sys.argv[1:]
    rows = [{"input_ids": row, "labels": row} for row in torch.load(data_path)]
    arguments = TrainingArguments(
        "out",
        max_steps=int(num_steps),
        learning_rate=float(lr),
        per_device_train_batch_size=1,
        gradient_accumulation_steps=2,
        use_cpu=True,
        save_strategy="no",
        disable_tqdm=True,
    )
    # Dropout would add noise to the comparison of two runs.
    model = AutoModelForCausalLM.from_pretrained(model_path, attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0)
    trainer = Trainer(model, arguments, train_dataset=rows[NUM_HELD_OUT:], callbacks=[DiLoCoCallback(), Pace()])
    trainer.train()
    trainer.save_metrics("eval", trainer.evaluate(rows[:NUM_HELD_OUT]))
