"""Training script for whole_job.py, which fine-tunes a model with TRL.

It knows nothing of hf-diloco. It pads its steps with sleep, as if each host had its own device, and logs its times.
"""

import argparse
import time
from pathlib import Path

import torch
from datasets import load_dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, TrainerCallback
from trl import SFTConfig, SFTTrainer

OPTIMIZER_SHARE = 0.02  # of a step with all of its batches

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("model")
parser.add_argument("name")
parser.add_argument("--step-seconds", type=float, required=True)
parser.add_argument("--learning-rate", type=float, required=True)
parser.add_argument("--batch-size", type=int, required=True)
parser.add_argument("--accumulation", type=int, required=True)
parser.add_argument("--lora-rank", type=int, required=True, help="0 trains all weights")
parser.add_argument("--epochs", type=float, default=1)
options = parser.parse_args()


def log(event, moment=None):
    with Path(f"{options.name}.times").open("a") as file:
        print(event, moment or time.time(), file=file)


class Pace(TrainerCallback):
    """Logs each step, and pads it according to its number of batches."""

    def on_train_begin(self, *args, model, **kwargs):
        model.get_input_embeddings().register_forward_pre_hook(self.on_batch)

    def on_batch(self, *args):
        self.ends_at += (1 - OPTIMIZER_SHARE) * options.step_seconds / options.accumulation

    def on_step_begin(self, *args, **kwargs):
        self.began_at = time.time()
        self.ends_at = self.began_at + OPTIMIZER_SHARE * options.step_seconds

    def on_optimizer_step(self, *args, **kwargs):
        time.sleep(max(self.ends_at - time.time(), 0))
        log("begin", self.began_at)  # An empty step has no such event.
        log("end")
        self.on_step_begin()  # A learner that holds its count does not send it.


arguments = SFTConfig(
    options.name, num_train_epochs=options.epochs, per_device_train_batch_size=options.batch_size,
    gradient_accumulation_steps=options.accumulation, learning_rate=options.learning_rate, bf16=False,
    gradient_checkpointing=False, save_strategy="no", use_cpu=True, report_to="none", disable_tqdm=True,
)  # fmt: skip
trainer = SFTTrainer(
    model=AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32),
    args=arguments,
    train_dataset=load_dataset("json", data_files="train.jsonl", split="train", cache_dir=f"{options.name}-data"),
    peft_config=LoraConfig("CAUSAL_LM", r=options.lora_rank, lora_alpha=16) if options.lora_rank else None,
    callbacks=[Pace()],
)
log("ready")
while not Path(f"{options.name}.go").exists():  # so that the time of the imports does not decide who starts first
    time.sleep(0.02)
log("called")
try:
    trainer.train()
finally:
    log("returned")
trainer.save_model()
