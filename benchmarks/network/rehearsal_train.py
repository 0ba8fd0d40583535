"""Training script for rehearsal.py, which continues the pre-training of a Hub model on a streamed mixture.

This is an ordinary Trainer script that knows nothing of hf-diloco. It pads each micro-batch with sleep, so that a step
takes as long as on a large model, and it logs its steps, so that the benchmark can count them independently.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

import torch
from datasets import IterableDataset, interleave_datasets, load_dataset
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    PreTrainedTokenizerBase,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    default_data_collator,
)
from transformers.trainer_utils import get_last_checkpoint

SOURCES = {"code": 0.7, "prose": 0.3}
BLOCK_SIZE, NUM_MICRO_BATCHES = 48, 2
TOKENS_PER_STEP = BLOCK_SIZE * NUM_MICRO_BATCHES


def blocks(corpus: Path, split: str, tokenizer: PreTrainedTokenizerBase) -> IterableDataset:
    """Return the mixture of the sources, packed into blocks of tokens."""

    def pack(batch: dict[str, list[str]]) -> dict[str, list[list[int]]]:
        tokens = [token for row in tokenizer(batch["text"])["input_ids"] for token in row]
        cut = [tokens[first : first + BLOCK_SIZE] for first in range(0, len(tokens) - BLOCK_SIZE + 1, BLOCK_SIZE)]
        return {"input_ids": cut, "labels": cut}

    streams = [load_dataset(str(corpus / name), split=split, streaming=True).shuffle(seed=0) for name in SOURCES]
    packed = [stream.map(pack, batched=True, remove_columns="text") for stream in streams]
    return interleave_datasets(packed, list(SOURCES.values()), seed=0)


class SlowSteps(TrainerCallback):
    """Pads the micro-batches, and appends the start and end time of each completed step to a file."""

    def __init__(self, step_seconds: float, log: Path) -> None:
        self._seconds = step_seconds / NUM_MICRO_BATCHES
        self._log = log
        self._began_at = self._padded_until = self._optimizer_seconds = 0.0

    def on_step_begin(self, *args, **kwargs) -> None:
        self._began_at = time.time()
        self._padded_until = self._began_at - self._optimizer_seconds

    def on_substep_end(self, *args, **kwargs) -> None:
        time.sleep(max(self._padded_until + self._seconds - time.time(), 0))
        self._padded_until = time.time()

    on_pre_optimizer_step = on_substep_end

    def on_optimizer_step(self, *args, **kwargs) -> None:
        self._optimizer_seconds = time.time() - self._padded_until
        with self._log.open("a") as file:
            print(self._began_at, time.time(), file=file)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("output_dir", type=Path)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--step-seconds", type=float, default=0.0)
    options = parser.parse_args()
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    arguments = TrainingArguments(
        str(options.output_dir), max_steps=options.steps, per_device_train_batch_size=1,
        gradient_accumulation_steps=NUM_MICRO_BATCHES, learning_rate=1e-4, warmup_steps=5, logging_steps=1,
        save_total_limit=1, use_cpu=True, report_to="none", disable_tqdm=True,
    )  # fmt: skip
    trainer = Trainer(
        model=AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32),
        args=arguments,
        train_dataset=blocks(Path("corpus"), "train", tokenizer),
        processing_class=tokenizer,
        data_collator=default_data_collator,
        callbacks=[SlowSteps(options.step_seconds, options.output_dir.with_suffix(".steps"))],
    )
    trainer.train(resume_from_checkpoint=get_last_checkpoint(arguments.output_dir))
    trainer.save_model()


if __name__ == "__main__":
    main()
