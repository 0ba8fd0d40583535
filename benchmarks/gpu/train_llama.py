"""An ordinary Trainer script that pre-trains a Llama, and logs its own timings. It knows nothing of hf-diloco."""

import json
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
from corpus import Blocks, held_out_sample
from transformers import (
    AutoModelForCausalLM,
    HfArgumentParser,
    LlamaConfig,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

_NUM_EVALUATED_EXAMPLES = 64


class Shape(NamedTuple):
    """The dimensions of a Llama."""

    width: int
    num_layers: int
    mlp_width: int
    num_heads: int
    vocab_size: int = 16384
    ties_embeddings: bool = False


SHAPES = {
    "tiny": Shape(64, 1, 128, 2, vocab_size=512),
    "100M": Shape(768, 12, 2048, 12, ties_embeddings=True),
    "1B": Shape(2048, 20, 5504, 16),
    "7B": Shape(4096, 32, 11008, 32),
}


@dataclass
class Job:
    """The arguments beside Trainer's."""

    corpus: str
    size: str = "100M"
    context: int = 1024
    lora_rank: int = 0  # With an adapter, the frozen weights are in bf16.


class EventLog(TrainerCallback):
    """Writes one line for each event of this process to the working directory."""

    def __init__(self) -> None:
        self._path = Path(f"events-{os.getpid()}.jsonl")

    def write(self, kind: str, **fields: Any) -> None:
        with self._path.open("a", encoding="utf-8") as file:
            print(json.dumps({"kind": kind, "time": time.time(), **fields}), file=file)

    def on_optimizer_step(self, args, state, control, **kwargs) -> None:
        self.write("step", step=state.global_step)

    def on_evaluate(self, args, state, control, metrics, **kwargs) -> None:
        self.write("evaluation", step=state.global_step, loss=metrics["eval_loss"])


def build_model(job: Job, device: torch.device) -> torch.nn.Module:
    shape = SHAPES[job.size]
    config = LlamaConfig(
        vocab_size=shape.vocab_size,
        hidden_size=shape.width,
        num_hidden_layers=shape.num_layers,
        intermediate_size=shape.mlp_width,
        num_attention_heads=shape.num_heads,
        tie_word_embeddings=shape.ties_embeddings,
        use_cache=False,
    )
    with device:
        model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16 if job.lora_rank else torch.float32)
    if not job.lora_rank:
        return model
    from peft import LoraConfig, get_peft_model

    adapter = LoraConfig(r=job.lora_rank, lora_alpha=2 * job.lora_rank, target_modules="all-linear")
    return get_peft_model(model, adapter)


def main() -> None:
    job, args = HfArgumentParser((Job, TrainingArguments)).parse_args_into_dataclasses()
    set_seed(args.seed)
    log = EventLog()
    trainer = Trainer(
        build_model(job, args.device),
        args,
        train_dataset=Blocks(Path(job.corpus, "train.npy"), job.context),
        eval_dataset=held_out_sample(Path(job.corpus), job.context, _NUM_EVALUATED_EXAMPLES),
        callbacks=[log],
    )
    log.write("train")
    trainer.train()
    log.write("trained", allocated=torch.cuda.max_memory_allocated(), reserved=torch.cuda.max_memory_reserved())
    trainer.save_model()
    log.write("saved")


if __name__ == "__main__":
    main()
