"""Train with nanoGPT's CPU recipe for Tiny Shakespeare, whose published validation loss is 1.88.

    python benchmarks/quality/nanogpt.py input.txt
    hf-diloco launch --num-learners 2 --run-dir runs/nanogpt benchmarks/quality/nanogpt.py input.txt --batch-size 6

The text is data/tinyshakespeare/input.txt of github.com/karpathy/char-rnn. The loss covers the whole last tenth of it,
whereas nanoGPT samples 20 batches from that part.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from torch.utils.data import StackDataset
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

CONTEXT = 64


def build_model(vocab_size: int) -> GPT2LMHeadModel:
    config = GPT2Config(
        vocab_size=vocab_size,
        n_positions=CONTEXT + 1,  # the last token is only a label
        n_embd=128,
        n_layer=4,
        n_head=4,
        activation_function="gelu",
        resid_pdrop=0.0,
        embd_pdrop=0.0,
        attn_pdrop=0.0,
        bos_token_id=None,
        eos_token_id=None,
        use_cache=False,
    )
    model = GPT2LMHeadModel(config)
    for name, weight in model.named_parameters():
        weight.requires_grad = not name.endswith(".bias")  # the recipe has no biases, so they stay zero
    return model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path)
    parser.add_argument("--batch-size", type=int, default=12, help="per process; the recipe has 12 in total")
    parser.add_argument("--max-steps", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=1337)
    parser.add_argument("--output-dir", default="out/nanogpt")
    options = parser.parse_args()

    characters, tokens = torch.tensor(list(options.text.read_bytes())).unique(return_inverse=True)
    split = int(0.9 * len(tokens))
    training = tokens[:split].unfold(0, CONTEXT + 1, 1)
    validation = tokens[split:].unfold(0, CONTEXT + 1, CONTEXT)
    set_seed(options.seed)
    args = TrainingArguments(
        output_dir=options.output_dir,
        max_steps=options.max_steps,
        per_device_train_batch_size=options.batch_size,
        learning_rate=1e-3,
        lr_scheduler_type="cosine_with_min_lr",
        lr_scheduler_kwargs={"min_lr_rate": 0.1},
        warmup_steps=100,
        adam_beta2=0.99,
        weight_decay=0.1,
        seed=options.seed,
        use_cpu=True,
        save_strategy="no",
        disable_tqdm=True,
    )
    model = build_model(len(characters))
    trainer = Trainer(model, args, train_dataset=StackDataset(input_ids=training, labels=training))
    trainer.train()
    metrics = trainer.evaluate(StackDataset(input_ids=validation, labels=validation))
    print(f"validation loss: {metrics['eval_loss']:.4f}")


if __name__ == "__main__":
    main()
