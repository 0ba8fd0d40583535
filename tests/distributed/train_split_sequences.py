"""A script whose ranks split each sequence, and record the examples that they see."""

import argparse
import functools
import os
from pathlib import Path

import torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin, ParallelismConfig, PartialState
from accelerate.utils import DeepSpeedSequenceParallelConfig, DistributedType
from torch.distributed.tensor import DTensor
from torch.nn.functional import scaled_dot_product_attention
from torch.utils.data import DataLoader
from train_ranks import end_of_ranks, show_processes, use_deepspeed, values
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, default_data_collator

from hf_diloco import DiLoCo, DiLoCoCallback

NUM_EXAMPLES = 24
LENGTH = 8


def examples():
    """Return sequences that repeat their own number, so that any part of one identifies it."""
    rows = [[number] * LENGTH for number in range(NUM_EXAMPLES)]
    return [{"input_ids": row, "labels": row, "position_ids": list(range(LENGTH))} for row in rows]


def make_model():
    torch.manual_seed(0)
    sizes = {"vocab_size": NUM_EXAMPLES, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
    return LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=2, use_cache=False))


def train_with_trainer(model, kind, num_groups, output_dir):
    if kind == "context":
        layout = {"use_cpu": True, "fsdp": True, "fsdp_config": {"version": 2}}
        sizes = ParallelismConfig(cp_size=2, dp_shard_size=num_groups)
    else:
        layout = {"deepspeed": {**use_deepspeed(3), "gradient_accumulation_steps": "auto"}}
        handler = DeepSpeedSequenceParallelConfig(sp_attn_implementation="sdpa", sp_seq_length_is_variable=True)
        sizes = ParallelismConfig(sp_size=2, sp_handler=handler, dp_shard_size=num_groups)
    arguments = TrainingArguments(
        output_dir, num_train_epochs=1, per_device_train_batch_size=1, gradient_accumulation_steps=3,
        save_strategy="no", report_to="none", disable_tqdm=True, parallelism_config=sizes, **layout,
    )  # fmt: skip
    if kind == "context":
        allow_context_parallelism(arguments.distributed_state)
    else:
        show_processes(arguments.distributed_state)
    Trainer(model, arguments, train_dataset=examples(), callbacks=[DiLoCoCallback()]).train()


def train_with_loop(model):
    allow_context_parallelism(PartialState(cpu=True))
    fsdp = FullyShardedDataParallelPlugin(fsdp_version=2)
    accelerator = Accelerator(fsdp_plugin=fsdp, parallelism_config=ParallelismConfig(cp_size=2))
    loader = DataLoader(examples(), 2, collate_fn=default_data_collator)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
    with DiLoCo(accelerator, model, optimizer, dataloader=loader, num_epochs=1) as diloco:
        for batch in loader:
            with accelerator.maybe_context_parallel(list(batch.values()), [1] * len(batch)):
                loss = model(**batch).loss
                accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            diloco.step(loss)


@functools.wraps(scaled_dot_product_attention)  # PyTorch replaces it by name
def local_attention(query, key, value, **options):
    """Stand in for ring attention, which has no CPU kernel. Each part of a sequence attends only to itself."""
    output = scaled_dot_product_attention(query.to_local(), key.to_local(), value.to_local(), **options)
    return DTensor.from_local(output, query.device_mesh, query.placements)


def allow_context_parallelism(state):
    torch.nn.functional.scaled_dot_product_attention = local_attention
    state._shared_state["distributed_type"] = DistributedType.MULTI_GPU  # Accelerate ignores FSDP on CPUs


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", choices=["context", "sequence", "context-loop"])
    parser.add_argument("--output_dir")
    parser.add_argument("--result", type=Path)
    options, _ = parser.parse_known_args()
    rank = int(os.environ["RANK"])
    log = options.result.with_suffix(f".rank-{rank}").open("w")

    def record(module, args, kwargs):
        assert kwargs["input_ids"].shape[1] == LENGTH // 2
        print(*kwargs["input_ids"][:, 0].tolist(), file=log, flush=True)

    model = make_model()
    model.register_forward_pre_hook(record, with_kwargs=True)
    if options.kind == "context-loop":
        train_with_loop(model)
    else:
        train_with_trainer(model, options.kind, int(os.environ["WORLD_SIZE"]) // 2, options.output_dir)
    torch.save(values(model), options.result.with_suffix(f".{rank}.pt"))
    end_of_ranks()


if __name__ == "__main__":
    main()
