"""Example training script for the platform tests, which trains a tiny Llama model to count."""

import argparse
import os
import socket
import time
from pathlib import Path

import datasets
import torch
from transformers import AutoModelForCausalLM, LlamaConfig, Trainer, TrainerCallback, TrainingArguments, set_seed

from hf_diloco import DiLoCoCallback

VOCABULARY_SIZE = 32
SEQUENCES = (torch.arange(1024)[:, None] + torch.arange(8)) % VOCABULARY_SIZE
SLOW_EXIT_SECONDS = 35  # longer than torchrun waits by default


class RemoteControl(TrainerCallback):
    """Reports progress, and slows down while the files `slow-steps` or `slow-exit` exist."""

    num_steps = 0

    def on_optimizer_step(self, args, state, control, **kwargs):
        self.num_steps += 1
        if self.num_steps == 5:
            print(f"rank {args.process_index} of {args.world_size} is training on {socket.gethostname()}", flush=True)
        if Path("slow-steps").exists():
            time.sleep(1)


def train(max_steps: int) -> None:
    # The script's own group is gloo here. Configure it as NCCL would be, and leave hf-diloco's groups unconfigured.
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    args = TrainingArguments(
        "out", max_steps=max_steps, learning_rate=1e-2, use_cpu=True, report_to="none", disable_tqdm=True
    )
    del os.environ["GLOO_SOCKET_IFNAME"]
    set_seed(0)
    config = LlamaConfig(
        vocab_size=VOCABULARY_SIZE,
        hidden_size=32,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
        tie_word_embeddings=True,
    )
    dataset = datasets.Dataset.from_dict({"input_ids": SEQUENCES.tolist(), "labels": SEQUENCES.tolist()})
    model = AutoModelForCausalLM.from_config(config)
    trainer = Trainer(model, args, train_dataset=dataset, callbacks=[DiLoCoCallback(), RemoteControl()])
    try:
        trainer.train()
    finally:
        if Path("slow-exit").exists():
            time.sleep(SLOW_EXIT_SECONDS)
            print(f"rank {args.process_index} completed a slow exit", flush=True)
    trainer.save_model()


def verify(directory: str) -> None:
    predicted = AutoModelForCausalLM.from_pretrained(directory)(SEQUENCES[:, :-1]).logits.argmax(-1)
    accuracy = (predicted == SEQUENCES[:, 1:]).float().mean().item()
    print(f"next-token accuracy of {directory}: {accuracy:.3f}")
    assert accuracy > 0.95


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--max-steps", type=int, default=100)
    parser.add_argument("--verify", metavar="MODEL_DIR")
    options = parser.parse_args()
    if options.verify:
        verify(options.verify)
    else:
        train(options.max_steps)
