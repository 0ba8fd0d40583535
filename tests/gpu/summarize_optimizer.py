"""A script that summarizes Adam in several layouts, and starts a new Adam from the summary of the first layout.

Usage, on each of two ranks: ``summarize_optimizer.py DIRECTORY``. Each rank writes its own results.
"""

import math
import os
import sys
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import PartialState
from host_waits import host_waits
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard

from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.optimizer.state import OptimizerState
from hf_diloco.learner.optimizer.step_scaling import StepScaling
from hf_diloco.learner.ranks.agreement import ranks_of_this_learner
from hf_diloco.protocol.schedule import Schedule

NUM_STEPS = 3
RATE = 0.01
BETAS = 0.9, 0.95
SCHEDULE = Schedule(memory_factor=8.0)


def make_model():
    """Return a model whose shards are uneven or empty, and whose flat partitions end within a row."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv1d(3, 5, 3), nn.Flatten(), nn.Linear(10, 7), nn.Tanh(), nn.Linear(7, 1))


def with_adam(model, **options):
    optimizer = torch.optim.AdamW(model.parameters(), RATE, BETAS, **options)

    def step(loss):
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    return model, optimizer, step


def ddp(model, **options):
    return with_adam(nn.parallel.DistributedDataParallel(model), **options)


def fsdp2(model, **options):
    return with_adam(fully_shard(model, **options))


def zero(model, stage):
    import deepspeed

    config = {"train_micro_batch_size_per_gpu": 4, "gradient_clipping": 0, "zero_optimization": {"stage": stage}}
    inner = torch.optim.AdamW(model.parameters(), RATE, BETAS)
    engine, optimizer, *_ = deepspeed.initialize(model=model, optimizer=inner, config=config)

    def step(loss):
        engine.backward(loss)
        engine.step()

    return engine, optimizer, step


LAYOUTS = {
    "ddp": ddp,
    "fused": partial(ddp, fused=True),
    "fsdp2": fsdp2,
    "fsdp2 by columns": partial(fsdp2, shard_placement_fn=lambda weight: Shard(int(weight.shape == (7, 10)))),
    "zero2": partial(zero, stage=2),
    "zero3": partial(zero, stage=3),
}


def train(layout, ranks, inherited=None):
    model, optimizer, step = layout(make_model().cuda())
    parameters = ModelParameters(model, ranks.bulk, optimizer)
    state = OptimizerState(0, [optimizer], parameters.stored, ranks, parameters.gathering)
    scaling = StepScaling(optimizer)
    scaling.begin(1.0)
    scaling.schedule = SCHEDULE
    state.compare_ranks()
    if inherited is not None:
        state.begin_midway(inherited)
    inputs = torch.randn(4, 3, 4, generator=torch.Generator().manual_seed(ranks.rank)).cuda()

    def take_steps(num_steps, scale=1.0):
        for _ in range(num_steps):
            step(scale * model(inputs).square().mean())
            state.step(SCHEDULE, math.inf)

    take_steps(1)
    if inherited is not None:
        take_steps(1, scale=100.0)
        state.reset(inherited)
        take_steps(1)
    with host_waits() as waits:
        take_steps(NUM_STEPS - 1)
        read = state.start_reading()
        take_steps(1)
    content = ranks.share(None if ranks.rank else read().numpy().tobytes())
    return {
        "summary": torch.frombuffer(bytearray(content), dtype=torch.uint8),
        "outputs": model(inputs).detach().cpu(),
        "waits": [site for site in waits if site.startswith("hf_diloco.")],
    }


def main():
    PartialState()
    ranks = ranks_of_this_learner()
    results = {}
    for name, layout in LAYOUTS.items():
        results[name, "first"] = train(layout, ranks)
        results[name, "replacement"] = train(layout, ranks, results["ddp", "first"]["summary"])
    torch.save(results, Path(sys.argv[1]) / f"results-{ranks.rank}.pt")
    dist.barrier()

    # A process with FSDP2 and gloo may abort in its regular shutdown.
    os._exit(0)


if __name__ == "__main__":
    main()
