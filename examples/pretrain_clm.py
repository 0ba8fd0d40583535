r"""Pre-train a causal language model with Trainer, either standalone or as a learner in a Decoupled DiLoCo run.

When run with `python`, this is an ordinary training script. When started by `hf-diloco launch`, it runs as a learner.
The only change to a standard script is ``DiLoCoCallback``, which also distributes the data across learners.

    python examples/pretrain_clm.py --output_dir out
    hf-diloco launch --num-learners 2 examples/pretrain_clm.py --output_dir out \
        --per_device_train_batch_size 2 --gradient_accumulation_steps 2

By default, it trains a byte-level Llama with 0.9M parameters on the source code of Python's standard library.
"""

import hashlib
import math
import sys
import sysconfig
from dataclasses import dataclass, field
from pathlib import Path

import torch
from datasets import Dataset, DatasetDict, load_dataset
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    HfArgumentParser,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerBase,
    PreTrainedTokenizerFast,
    Trainer,
    TrainingArguments,
    default_data_collator,
    set_seed,
)

from hf_diloco import DiLoCoCallback, last_checkpoint

END_OF_TEXT = "<|endoftext|>"


@dataclass
class ScriptArguments:
    """Model and data arguments."""

    model_name_or_path: str | None = field(default=None, metadata={"help": "Default: a new, tiny Llama."})
    tokenizer_name: str | None = field(default=None, metadata={"help": "Default: the model's, or one token per byte."})
    train_file: str | None = field(default=None, metadata={"help": "A text file. Default: Python's own sources."})
    dataset_name: str | None = field(default=None, metadata={"help": "A Hub dataset with a `text` column."})
    dataset_config_name: str | None = field(default=None, metadata={"help": "The dataset's configuration."})
    block_size: int = field(default=128, metadata={"help": "Tokens per example."})
    max_text_mb: float = field(default=3.0, metadata={"help": "How many MB of Python's sources to use."})
    eval_share: float = field(default=0.05, metadata={"help": "Share of the texts that is held out."})
    max_eval_blocks: int = field(default=256, metadata={"help": "How many held-out examples are evaluated."})


@dataclass
class Arguments(TrainingArguments):
    """Training arguments, with defaults that take about a minute on two CPU cores."""

    output_dir: str = field(default="pretrain-clm", metadata={"help": "Directory for models and checkpoints."})
    max_steps: int = field(default=300, metadata={"help": "Optimizer steps."})
    per_device_train_batch_size: int = field(default=4, metadata={"help": "Examples per step."})
    per_device_eval_batch_size: int = field(default=16, metadata={"help": "Examples per evaluation batch."})
    learning_rate: float = field(default=1e-3, metadata={"help": "Peak learning rate of AdamW."})
    lr_scheduler_type: str = field(default="cosine", metadata={"help": "Learning rate schedule."})
    warmup_steps: float = field(default=20, metadata={"help": "Warm-up steps."})
    logging_steps: float = field(default=20, metadata={"help": "Steps between log lines."})
    save_steps: float = field(default=50, metadata={"help": "Steps between checkpoints."})
    save_total_limit: int | None = field(default=2, metadata={"help": "Checkpoints to keep."})
    report_to: str = field(default="none", metadata={"help": "Trackers."})

    def __post_init__(self) -> None:
        self.use_cpu = self.use_cpu or not torch.accelerator.is_available()
        super().__post_init__()


def python_sources(max_bytes: int) -> list[str]:
    """Read up to `max_bytes` of standard library source files, sorted by hash so that no single package dominates."""
    texts, size = [], 0
    paths = sorted(Path(sysconfig.get_path("stdlib")).rglob("*.py"), key=lambda path: _hash(path.name))
    for path in paths:
        if "site-packages" in path.parts or "test" in path.parts:
            continue
        text = path.read_text(encoding="utf-8", errors="replace")
        if size + len(text) > max_bytes:
            break
        texts.append(text)
        size += len(text)
    return texts


def _hash(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big")


def load_texts(script: ScriptArguments) -> DatasetDict:
    """Load the texts and split them into train and eval sets by hash, so that all learners use the same split."""
    if script.dataset_name:
        texts = load_dataset(script.dataset_name, script.dataset_config_name, split="train").select_columns("text")
    elif script.train_file:
        texts = load_dataset("text", data_files=script.train_file, sample_by="paragraph", split="train")
    else:
        texts = Dataset.from_dict({"text": python_sources(int(script.max_text_mb * 1e6))})
    held_out = [_hash(text) / 2**64 < script.eval_share for text in texts["text"]]
    if not any(held_out):
        held_out[-1] = True
    return DatasetDict(
        train=texts.select([i for i, out in enumerate(held_out) if not out]),
        eval=texts.select([i for i, out in enumerate(held_out) if out]),
    )


def byte_tokenizer() -> PreTrainedTokenizerFast:
    """Build a tokenizer with one token per byte and an end-of-text token."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE(vocab={symbol: index for index, symbol in enumerate(alphabet)}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=END_OF_TEXT, pad_token=END_OF_TEXT)


def pack(texts: DatasetDict, tokenizer: PreTrainedTokenizerBase, block_size: int) -> DatasetDict:
    """Concatenate the tokenized texts and split them into fixed-size blocks."""

    def tokenize_and_cut(batch: dict[str, list[str]]) -> dict[str, list[list[int]]]:
        rows = tokenizer(batch["text"], add_special_tokens=False, return_attention_mask=False, verbose=False)
        tokens = [token for row in rows["input_ids"] for token in (*row, tokenizer.eos_token_id)]
        whole = range(0, len(tokens) - block_size + 1, block_size)
        blocks = [tokens[first : first + block_size] for first in whole]
        return {"input_ids": blocks, "labels": blocks}

    return texts.map(tokenize_and_cut, batched=True, batch_size=100, remove_columns=["text"], desc="Packing")


def make_model(script: ScriptArguments, tokenizer: PreTrainedTokenizerBase) -> LlamaForCausalLM:
    """Load or create the model. In a DiLoCo run, all learners start from the weights of the first learner."""
    if script.model_name_or_path:
        # Otherwise a bf16 checkpoint gives bf16 weights, which lose most small updates.
        return AutoModelForCausalLM.from_pretrained(script.model_name_or_path, dtype=torch.float32)
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=128,
        intermediate_size=384,
        num_hidden_layers=4,
        num_attention_heads=4,
        max_position_embeddings=max(script.block_size, 128),
        bos_token_id=tokenizer.eos_token_id,
        eos_token_id=tokenizer.eos_token_id,
        pad_token_id=tokenizer.pad_token_id,
        tie_word_embeddings=True,
    )
    return LlamaForCausalLM(config)


def main() -> None:
    script, args = HfArgumentParser((ScriptArguments, Arguments)).parse_args_into_dataclasses()
    set_seed(args.seed)
    name = script.tokenizer_name or script.model_name_or_path
    tokenizer = AutoTokenizer.from_pretrained(name) if name else byte_tokenizer()
    blocks = pack(load_texts(script), tokenizer, script.block_size)
    if not all(blocks.values()):
        sys.exit(f"Too little text: training and evaluation each need a block of {script.block_size} tokens.")
    trainer = Trainer(
        model=make_model(script, tokenizer),
        args=args,
        train_dataset=blocks["train"],
        eval_dataset=blocks["eval"].select(range(min(script.max_eval_blocks, len(blocks["eval"])))),
        processing_class=tokenizer,
        data_collator=default_data_collator,
        callbacks=[DiLoCoCallback()],
    )
    result = trainer.train(resume_from_checkpoint=last_checkpoint(trainer.args.output_dir))
    trainer.save_state()  # marks training as finished, so that the next run does not resume from this directory
    trainer.save_metrics("train", result.metrics)
    metrics = trainer.evaluate()  # in a run, this evaluates the global model
    metrics["perplexity"] = math.exp(min(metrics["eval_loss"], 50))
    trainer.log_metrics("eval", metrics)
    trainer.save_metrics("eval", metrics)
    trainer.save_model()


if __name__ == "__main__":
    sys.exit(main())
