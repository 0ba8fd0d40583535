"""Synthetic data and argument parsing shared by the scripts in this directory, none of which imports hf-diloco."""

import os

from transformers import HfArgumentParser, set_seed
from transformers.trainer_utils import get_last_checkpoint

QUESTIONS = [f"What follows {number}?" for number in range(64)]
ANSWERS = [f"It is {number + 1}." for number in range(64)]


def parse(kind):
    (args,) = HfArgumentParser(kind).parse_args_into_dataclasses()
    set_seed(args.seed)
    checkpoint = get_last_checkpoint(args.output_dir) if os.path.isdir(args.output_dir) else None
    print("Resuming from", checkpoint)
    return args, checkpoint


def train_only(model, *modules):
    """Freeze all parameters except those in ``modules``, so that two learners and a syncer fit on a small machine."""
    model.requires_grad_(False)
    for module in modules:
        module.requires_grad_(True)
