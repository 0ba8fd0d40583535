"""A plain training script that fine-tunes a Hub language model on the Python language reference."""

from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, HfArgumentParser, Trainer, TrainingArguments

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
BLOCK_SIZE = 64
NUM_HELD_OUT = 32


def is_emulated():
    return "emulated" in torch.cuda.get_device_name()


def load_model():
    """Load the model. The emulator computes on the CPU, so it trains only one layer."""
    if not is_emulated():
        return AutoModelForCausalLM.from_pretrained(NAME, dtype=torch.float32)
    model = AutoModelForCausalLM.from_pretrained(NAME, dtype=torch.float32, num_hidden_layers=1)
    model.get_input_embeddings().requires_grad_(False)
    return model


def load_blocks():
    """Return the training blocks and the held-out blocks."""
    paragraphs = dict.fromkeys("\n\n".join(topics.values()).split("\n\n"))  # some topics repeat others
    ids = torch.tensor(AutoTokenizer.from_pretrained(NAME)("\n\n".join(paragraphs))["input_ids"])
    blocks = ids.unfold(0, BLOCK_SIZE, BLOCK_SIZE)
    blocks = blocks[torch.randperm(len(blocks), generator=torch.Generator().manual_seed(0))]
    return blocks[NUM_HELD_OUT:], blocks[:NUM_HELD_OUT]


if __name__ == "__main__":
    (args,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses()
    blocks, _ = load_blocks()
    rows = [{"input_ids": block, "labels": block} for block in blocks.tolist()]
    trainer = Trainer(load_model(), args, train_dataset=rows)
    trainer.train()
    trainer.save_model()
