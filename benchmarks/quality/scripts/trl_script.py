"""A TRL script that does not mention hf-diloco. trl_trainers.py runs it alone and under `hf-diloco launch`.

Usage: trl_script.py METHOD BASE_MODEL OUTPUT_DIR SEED PROMPTS_PER_STEP
The variable STEP_SECONDS sets the least duration of a step.
"""

import os
import random
import re
import sys
import time
from pydoc_data.topics import topics

import trl
from datasets import Dataset
from transformers import TrainerCallback

TEXT = " ".join(re.findall(r"[a-z]+", " ".join(topics.values()).lower()))  # Python's language reference
NUM_STEPS = 80
PROMPT_LENGTH = 8
COMPLETION_LENGTH = 16
GENERATED_LENGTH = 2
NUM_GENERATIONS = 8


class PaddedSteps(TrainerCallback):
    """Stands in for a larger model, whose steps take equally long on all learners even if the CPU is busy."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._ends_at = 0.0

    def on_optimizer_step(self, *_: object, **__: object) -> None:
        time.sleep(max(self._ends_at - time.monotonic(), 0.0))
        self._ends_at = time.monotonic() + self._seconds


def count_vowels(text: str) -> int:
    return sum(map(text.count, "aeiou"))


def reward(completions: list[str], **_: object) -> list[float]:
    return [count_vowels(completion) / GENERATED_LENGTH for completion in completions]


def examples(num_rows: int, seed: int | str) -> Dataset:
    """Return prompts with a reversed passage for SFT, and two passages for DPO, which prefers more vowels."""
    generator = random.Random(seed)

    def passage(length: int) -> str:
        start = generator.randrange(len(TEXT) - length)
        return TEXT[start : start + length]

    rows = []
    for _ in range(num_rows):
        prompt = passage(PROMPT_LENGTH)
        rejected, chosen = sorted([passage(COMPLETION_LENGTH), passage(COMPLETION_LENGTH)], key=count_vowels)
        rows.append({"prompt": prompt, "completion": chosen[::-1], "chosen": chosen, "rejected": rejected})
    return Dataset.from_list(rows)


def train(method: str, base: str, output_dir: str, seed: int, batch_size: int) -> None:
    data = examples(16 * NUM_STEPS, seed)
    common = {
        "output_dir": output_dir,
        "max_steps": NUM_STEPS,
        "per_device_train_batch_size": batch_size * (NUM_GENERATIONS if method == "grpo" else 1),
        "seed": seed,
        "use_cpu": True,
        "bf16": False,
        "gradient_checkpointing": False,
        "save_strategy": "no",
        "disable_tqdm": True,
    }
    if method == "sft":
        args = trl.SFTConfig(learning_rate=1e-4, **common)
        trainer = trl.SFTTrainer(base, args=args, train_dataset=data.select_columns(["prompt", "completion"]))
    elif method == "dpo":
        args = trl.DPOConfig(learning_rate=5e-5, **common)
        trainer = trl.DPOTrainer(base, args=args, train_dataset=data.remove_columns("completion"))
    else:
        args = trl.GRPOConfig(
            learning_rate=1.5e-4, num_generations=NUM_GENERATIONS, max_completion_length=GENERATED_LENGTH, **common
        )
        trainer = trl.GRPOTrainer(base, reward, args=args, train_dataset=data.select_columns("prompt"))
    trainer.add_callback(PaddedSteps(float(os.environ.get("STEP_SECONDS", "0"))))
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    train(*sys.argv[1:4], *map(int, sys.argv[4:]))
