"""Training script for `whole_job.py --ddp`, which times the first steps of DDP with bf16 gradients."""

import argparse
import json
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("model")
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--step-seconds", type=float, required=True)
options = parser.parse_args()

dist.init_process_group("gloo")
base = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32)
model = DistributedDataParallel(base, init_sync=False, broadcast_buffers=False)  # every host has the base model
model.register_comm_hook(None, lambda group, bucket: bf16_compress_hook(group, bucket))  # DDP rejects it by name on CPU
optimizer = torch.optim.AdamW(model.parameters())
rows = Path("train.jsonl").read_text().splitlines()[dist.get_rank() :: dist.get_world_size()]
durations = []
dist.barrier()
for row in rows[: options.steps]:
    began_at = time.time()
    batch = torch.tensor([json.loads(row)["input_ids"]])
    model(batch, labels=batch).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(max(began_at + options.step_seconds - time.time(), 0))  # as if all computation overlapped with the link
    durations.append(time.time() - began_at)
if dist.get_rank() == 0:
    Path("ddp.json").write_text(json.dumps(durations))
dist.barrier()
dist.destroy_process_group()
