"""A Trainer script that loads a model with ``DistributedConfig`` and records the examples seen by each rank."""

import argparse
import json
import os
import signal
import sys
from pathlib import Path

import torch.distributed as dist
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments, default_data_collator
from transformers.distributed import DistributedConfig

from hf_diloco import DiLoCoCallback, last_checkpoint

NUM_EXAMPLES = 32
LENGTH = 8
RANK = int(os.environ.get("RANK", "0"))


class Probe(TrainerCallback):
    """Records the initial weights, and sends SIGTERM to rank 1 during a step."""

    def __init__(self, step, path):
        self._step = step
        self._path = path

    def on_train_begin(self, args, state, control, model=None, **kwargs):
        whole = {name: getattr(value, "full_tensor", value.clone)() for name, value in model.state_dict().items()}
        if RANK == 0:
            self._path.write_text(json.dumps({name: value.cpu().flatten().tolist() for name, value in whole.items()}))

    def on_step_begin(self, args, state, control, **kwargs):
        if state.global_step + 1 == self._step and RANK == 1:
            os.kill(os.getpid(), signal.SIGTERM)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir")
    parser.add_argument("--result", type=Path)
    parser.add_argument("--base")
    parser.add_argument("--sizes", type=json.loads, default={})
    parser.add_argument("--preempt_at", type=int, default=0)
    options, _ = parser.parse_known_args()
    split = {"distributed_config": DistributedConfig(**options.sizes)} if options.sizes else {}
    model = AutoModelForCausalLM.from_pretrained(options.base, **split)
    log = options.result.with_suffix(f".rank-{RANK}").open("w")
    model.register_forward_pre_hook(
        lambda _, args, kwargs: print(*kwargs["input_ids"][:, 0].tolist(), file=log, flush=True), with_kwargs=True
    )
    rows = [list(range(first, first + LENGTH)) for first in range(NUM_EXAMPLES)]
    arguments = TrainingArguments(
        options.output_dir, num_train_epochs=1, per_device_train_batch_size=2, learning_rate=1e-3, save_strategy="no",
        report_to="none", disable_tqdm=True, use_cpu=not split,
    )  # fmt: skip
    trainer = Trainer(
        model,
        arguments,
        default_data_collator,
        train_dataset=[{"input_ids": row, "labels": row} for row in rows],
        callbacks=[DiLoCoCallback(), Probe(options.preempt_at, options.result)],
    )
    try:
        trainer.train(resume_from_checkpoint=last_checkpoint(options.output_dir))
        model.save_pretrained(options.result.with_suffix(".saved"))
    except SystemExit as preempted:
        if preempted.code:
            raise
    if dist.is_initialized():
        dist.barrier()
        sys.stdout.flush()
        os._exit(0)  # a process with FSDP2 and gloo may abort in its regular shutdown


if __name__ == "__main__":
    main()
