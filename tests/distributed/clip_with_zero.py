"""Checks that DeepSpeed's gradients are clipped for four learners. Usage: ``ranks.py 2 clip_with_zero.py``."""

import os
from types import SimpleNamespace

import deepspeed
import pytest
import torch
import torch.distributed as dist
from support import deepspeed_ops

from hf_diloco.integrations.shared.clipping import GradientClipping
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.protocol.schedule import Schedule


def clipped_norms(stage: int, num_learners: int) -> list[float]:
    """Return the norms of the gradients that Adam receives, for an ordinary batch and then a hard one."""
    model = torch.nn.Linear(4, 4)
    adam = torch.optim.AdamW([{"params": [model.weight]}, {"params": [model.bias]}])
    config = {"train_micro_batch_size_per_gpu": 1, "gradient_clipping": 0.01, "zero_optimization": {"stage": stage}}
    engine, zero, *_ = deepspeed.initialize(model=model, optimizer=adam, config=config)
    squares = torch.zeros(2)

    def record(optimizer: torch.optim.Optimizer, *_: object) -> None:
        for group in optimizer.param_groups:
            squares[step] += sum(weight.grad.square().sum() for weight in group["params"])

    with Hooks() as hooks:
        GradientClipping(None, zero, SimpleNamespace(schedule=Schedule(num_clipped_together=num_learners)), hooks)
        adam.register_step_pre_hook(record)
        for step in range(2):
            engine.backward(engine(torch.ones(1, 4)).sum() * 1e4**step)
            engine.step()
    dist.all_reduce(squares)
    return squares.sqrt().tolist()


if __name__ == "__main__":
    deepspeed_ops.skip_build()
    deepspeed.init_distributed("gloo")
    assert clipped_norms(2, 1) == pytest.approx([0.01, 0.01], rel=1e-4)
    for stage in (1, 2, 3):
        assert clipped_norms(stage, 4) == pytest.approx([0.02, 0.04], rel=1e-4), stage
    dist.barrier()
    os._exit(0)  # A process with gloo may abort in its regular shutdown.
