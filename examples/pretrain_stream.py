r"""Pre-train a Llama model on a streamed corpus of Parquet or JSONL files.

This is an ordinary Trainer script. The launcher adds the callback, and a restarted learner resumes its optimizer:

    python examples/make_corpus.py corpus
    hf-diloco launch --num-learners 2 examples/pretrain_stream.py --dataset_name corpus \
        --per_device_train_batch_size 2 --gradient_accumulation_steps 2

The defaults suit a CPU. Every option of `TrainingArguments` is accepted.
"""

import math
from dataclasses import dataclass, field

import torch
from datasets import Dataset, IterableDataset, load_dataset
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    HfArgumentParser,
    LlamaConfig,
    PreTrainedTokenizerBase,
    Trainer,
    TrainingArguments,
    default_data_collator,
    set_seed,
)

from hf_diloco import last_checkpoint


@dataclass
class ScriptArguments:
    """Model and data arguments."""

    dataset_name: str = field(metadata={"help": "A Hub dataset or directory with `train` and `validation` splits."})
    dataset_config_name: str | None = field(default=None, metadata={"help": "The dataset's configuration."})
    tokenizer_name: str = field(default="openai-community/gpt2", metadata={"help": "A Hub tokenizer or a directory."})
    block_size: int = field(default=128, metadata={"help": "Tokens per example."})
    hidden_size: int = field(default=64, metadata={"help": "Width of the model, a multiple of 32."})
    num_layers: int = field(default=2, metadata={"help": "Depth of the model."})
    decay_share: float = field(default=0.2, metadata={"help": "Share of the steps over which the rate decays."})
    max_eval_blocks: int = field(default=32, metadata={"help": "How many held-out examples are evaluated."})


@dataclass
class Arguments(TrainingArguments):
    """Training arguments. A stream has no length, so `max_steps` sets the length of the run."""

    output_dir: str = field(default="pretrain-stream", metadata={"help": "Directory for models and checkpoints."})
    max_steps: int = field(default=300, metadata={"help": "Optimizer steps."})
    per_device_train_batch_size: int = field(default=4, metadata={"help": "Examples per step."})
    learning_rate: float = field(default=3e-3, metadata={"help": "Learning rate of the stable phase."})
    lr_scheduler_type: str = field(default="warmup_stable_decay", metadata={"help": "Learning rate schedule."})
    warmup_steps: float = field(default=20, metadata={"help": "Warm-up steps."})
    logging_steps: float = field(default=20, metadata={"help": "Steps between log lines."})
    eval_strategy: str = field(default="steps", metadata={"help": "When to evaluate."})
    eval_steps: float | None = field(default=100, metadata={"help": "Steps between evaluations."})
    report_to: str = field(default="none", metadata={"help": "Trackers."})

    def __post_init__(self) -> None:
        self.use_cpu = self.use_cpu or not torch.accelerator.is_available()
        super().__post_init__()


def pack(texts: IterableDataset, tokenizer: PreTrainedTokenizerBase, block_size: int) -> IterableDataset:
    """Concatenate the tokenized texts and split them into fixed-size blocks."""

    def tokenize_and_cut(batch: dict[str, list[str]]) -> dict[str, list[list[int]]]:
        rows = tokenizer(batch["text"], add_special_tokens=False, return_attention_mask=False, verbose=False)
        tokens = [token for row in rows["input_ids"] for token in (*row, tokenizer.eos_token_id)]
        blocks = [tokens[first : first + block_size] for first in range(0, len(tokens) - block_size + 1, block_size)]
        return {"input_ids": blocks, "labels": blocks}

    return texts.select_columns("text").map(tokenize_and_cut, batched=True, remove_columns="text")


def main() -> None:
    script, args = HfArgumentParser((ScriptArguments, Arguments)).parse_args_into_dataclasses()
    if args.lr_scheduler_type == "warmup_stable_decay" and not args.lr_scheduler_kwargs:
        args.lr_scheduler_kwargs = {"num_decay_steps": int(script.decay_share * args.max_steps)}
    set_seed(args.seed)

    tokenizer = AutoTokenizer.from_pretrained(script.tokenizer_name)
    corpus = load_dataset(script.dataset_name, script.dataset_config_name, streaming=True)
    train_blocks = pack(corpus["train"].shuffle(seed=args.seed, buffer_size=10_000), tokenizer, script.block_size)
    eval_blocks = pack(corpus["validation"], tokenizer, script.block_size).take(script.max_eval_blocks)
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=script.hidden_size,
        intermediate_size=3 * script.hidden_size,
        num_hidden_layers=script.num_layers,
        num_attention_heads=script.hidden_size // 32,
        max_position_embeddings=script.block_size,
        bos_token_id=tokenizer.eos_token_id,
        eos_token_id=tokenizer.eos_token_id,
        tie_word_embeddings=True,
    )
    trainer = Trainer(
        model=AutoModelForCausalLM.from_config(config),
        args=args,
        train_dataset=train_blocks,
        eval_dataset=Dataset.from_list(list(eval_blocks)),
        processing_class=tokenizer,
        data_collator=default_data_collator,
    )
    trainer.train(resume_from_checkpoint=last_checkpoint(trainer.args.output_dir))
    trainer.save_state()  # marks training as finished, so that the next run does not resume from this directory
    metrics = trainer.evaluate()  # in a run, this evaluates the global model
    metrics["perplexity"] = math.exp(min(metrics["eval_loss"], 50))
    trainer.log_metrics("eval", metrics)
    trainer.save_metrics("eval", metrics)
    trainer.save_model()


if __name__ == "__main__":
    main()
