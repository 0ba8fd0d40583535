"""The default script of ``hf-diloco chaos``: a small byte-level Llama, trained on Python's standard library.

Each step takes at least ``--step_seconds``. Otherwise a killed learner would free CPU time for the others and inflate
the measured goodput.
"""

import argparse
import json
import os
import sysconfig
import time
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

from hf_diloco.data.partition.datasets import shard_dataset
from hf_diloco.integrations.transformers import DiLoCoCallback

_TOKENS = 64  # per example
_BATCH = 4
_HELD_OUT_EXAMPLES = 512


class Pace(TrainerCallback):
    """A callback that enforces a minimum duration for each training step."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._began_at = self._until = 0.0

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        """Sleep if needed so that the previous step lasts at least the minimum step time."""
        time.sleep(max(self._until - time.monotonic(), 0.0))
        self._began_at = time.monotonic()

    def on_optimizer_step(self, *_: Any, **__: Any) -> None:
        """Set the end of the step. Empty steps have no such event, and take no time."""
        self._until = self._began_at + self._seconds


def examples() -> list[dict[str, list[int]]]:
    """Build training examples from the source code of Python's standard library, in a deterministic order."""
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    data = b"".join(path.read_bytes() for path in paths)[: 4 << 20]
    pieces = [list(data[start : start + _TOKENS]) for start in range(0, len(data) - _TOKENS, _TOKENS)]
    order = torch.randperm(len(pieces), generator=torch.Generator().manual_seed(0)).tolist()
    return [{"input_ids": pieces[index], "labels": pieces[index]} for index in order]


def model(seed: int) -> LlamaForCausalLM:
    """Build a Llama with 0.2 million parameters."""
    torch.manual_seed(seed)
    config = LlamaConfig(
        vocab_size=256,
        hidden_size=64,
        intermediate_size=192,
        num_hidden_layers=3,
        num_attention_heads=4,
        num_key_value_heads=4,
        max_position_embeddings=_TOKENS,
        bos_token_id=None,
        eos_token_id=None,
    )
    return LlamaForCausalLM(config)


def main() -> None:
    """Train, then evaluate the global model."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--max_steps", type=int, required=True)
    parser.add_argument("--step_seconds", type=float, default=0.5)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--output_dir", help="Default: RUN_DIR/out.")
    options = parser.parse_args()
    torch.set_num_threads(1)
    run = Path(os.environ["HF_DILOCO_TOKEN_FILE"]).parent
    data = examples()
    arguments = TrainingArguments(
        output_dir=options.output_dir or str(run / "out"),
        max_steps=options.max_steps,
        per_device_train_batch_size=_BATCH,
        per_device_eval_batch_size=32,
        learning_rate=1e-3,
        lr_scheduler_type="constant",
        use_cpu=True,
        report_to="none",
        logging_steps=20,
        save_strategy="no",
        disable_tqdm=True,
        seed=options.seed,
    )
    trainer = Trainer(
        model=model(options.seed),
        args=arguments,
        train_dataset=shard_dataset(data[_HELD_OUT_EXAMPLES:]),
        eval_dataset=data[:_HELD_OUT_EXAMPLES],
        callbacks=[Pace(options.step_seconds), DiLoCoCallback()],
    )
    trainer.train()
    metrics = trainer.evaluate()  # every learner now holds the global model
    (run / f"eval-{os.getpid()}").write_text(json.dumps(metrics))
    (run / f"eval-{os.getpid()}").replace(run / "eval.json")


if __name__ == "__main__":
    main()
