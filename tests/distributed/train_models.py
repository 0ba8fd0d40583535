"""A script that trains one of several architectures, for test_models.py."""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from support.model_kinds import make_trainer
from train_ranks import end_of_ranks
from train_tiny import Pace

from hf_diloco import DiLoCoCallback, shard_dataset
from hf_diloco.learner.model.parameters import ModelParameters


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir", type=Path, required=True)
    parser.add_argument("--result", type=Path, required=True)
    parser.add_argument("--kind", required=True)
    parser.add_argument("--base", type=Path)
    parser.add_argument("--data_seed", type=int, default=0)
    options = parser.parse_args()
    torch.set_num_threads(1)
    learner_id = int(os.environ["HF_DILOCO_LEARNER_ID"])
    callbacks = (Pace(0.05), DiLoCoCallback())
    trainer = make_trainer(options.kind, options.base, options.output_dir, learner_id, shard_dataset, *callbacks)
    trainer.train()
    if trainer.is_world_process_zero():
        torch.save(dict(ModelParameters(trainer.model).trainable), options.result.with_suffix(".pt"))
    if dist.is_initialized():
        end_of_ranks()


if __name__ == "__main__":
    main()
