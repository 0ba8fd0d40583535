"""An unedited Trainer script that tokenizes a stream in its workers, and records the rows of each completed step.

Usage: ``train_full_node.py TOKENIZER``, in a directory that contains ``data/*.jsonl``.
"""

import json
import os
import signal
import sys
from pathlib import Path

import torch
from accelerate.utils import DistributedType
from datasets import load_dataset
from support.children import wait_until
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

NUM_STEPS = 50
PREEMPTED_AT = 36
BATCH_SIZE = 16
ACCUMULATION = 2
NUM_WORKERS = 4
VOCABULARY_SIZE = 256


def read_steps(path):
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []


class Recorder(TrainerCallback):
    """Records each step. It also preempts the large learner, and keeps the small one from finishing the run alone."""

    def __init__(self):
        self.rows = []
        self.num_tokens = self.num_steps = 0

    def on_step_begin(self, args, state, control, **kwargs):
        if args.world_size == 1:
            wanted = min(self.num_steps, NUM_STEPS - 5)
            wait_until(lambda: len(read_steps(Path("steps-0-0.jsonl"))) >= wanted, "the large learner", 3000)

    def on_optimizer_step(self, args, state, control, optimizer, **kwargs):
        adam_step = int(next(iter(optimizer.state.values()))["step"])
        record = {"pid": os.getpid(), "adam_step": adam_step, "rows": self.rows, "num_tokens": self.num_tokens}
        with open(f"steps-{os.environ['HF_DILOCO_LEARNER_ID']}-{args.process_index}.jsonl", "a") as file:
            print(json.dumps(record), file=file)
        self.rows, self.num_tokens = [], 0
        self.num_steps += 1
        if adam_step == PREEMPTED_AT and args.process_index == 1:
            os.kill(os.getpid(), signal.SIGTERM)


def main():
    tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
    recorder = Recorder()

    def collate(rows):
        batch = dict(tokenizer.pad(rows, return_tensors="pt"))
        ids = batch["input_ids"] % VOCABULARY_SIZE  # keeps the model small
        return {**batch, "input_ids": ids, "labels": ids}

    class RecordingTrainer(Trainer):
        def compute_loss(self, model, inputs, *args, **kwargs):
            assert isinstance(model, torch.distributed.fsdp.FSDPModule) == is_sharded
            recorder.rows += inputs.pop("row").tolist()
            recorder.num_tokens += int(inputs["attention_mask"].sum())
            return super().compute_loss(model, inputs, *args, **kwargs)

    is_sharded = "WORLD_SIZE" in os.environ
    sharding = {"fsdp": True, "fsdp_config": {"version": 2}} if is_sharded else {}
    args = TrainingArguments(
        "out", max_steps=NUM_STEPS, per_device_train_batch_size=BATCH_SIZE, gradient_accumulation_steps=ACCUMULATION,
        dataloader_num_workers=NUM_WORKERS, remove_unused_columns=False, use_cpu=True, report_to="none", **sharding,
    )  # fmt: skip
    if is_sharded:  # Accelerate ignores FSDP on CPUs
        args.distributed_state._shared_state["distributed_type"] = DistributedType.MULTI_GPU
    stream = load_dataset("json", data_files="data/*.jsonl", split="train", streaming=True)
    stream = stream.map(lambda rows: tokenizer(rows["text"]), batched=True, remove_columns="text")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY_SIZE, **sizes))
    trainer = RecordingTrainer(model, args, collate, stream.shuffle(seed=0, buffer_size=8), callbacks=[recorder])
    trainer.train(resume_from_checkpoint=get_last_checkpoint("out") if os.path.isdir("out") else None)
    trainer.save_model()


if __name__ == "__main__":
    main()
