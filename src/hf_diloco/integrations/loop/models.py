"""Finds the model that is being trained among the models prepared by an accelerator."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.utils import DistributedType
from torch import nn

from hf_diloco.integrations.shared.model_group import ModelGroup


def trained_model(accelerator: Accelerator, optimizer: Any) -> nn.Module | None:
    """Return the prepared model that the optimizer trains, or None if there is none. Frozen models are ignored.

    If the optimizer trains several models or has additional parameters, they are wrapped in a ``ModelGroup``.
    """
    models = [accelerator.unwrap_model(model, keep_torch_compile=False) for model in accelerator._models]
    models = [model for model in dict.fromkeys(models) if any(one.requires_grad for one in model.parameters())]
    models = [model for model in models if not any(model in list(other.modules())[1:] for other in models)]
    optimized = {id(one): one for group in optimizer.param_groups for one in group["params"] if one.requires_grad}
    trained = [model for model in models if any(id(one) in optimized for one in model.parameters())]
    if accelerator.distributed_type == DistributedType.DEEPSPEED or (not trained and _has_low_precision(models)):
        return models[0] if len(models) == 1 else None  # the optimizer holds copies of the weights
    for model in trained:
        for parameter in model.parameters():
            optimized.pop(id(parameter), None)
    if not trained or (len(trained) == 1 and not optimized):
        return trained[0] if trained else None
    named: dict[str, nn.Module] = {}
    counts: Counter[str] = Counter()
    for model in trained:
        name = type(model).__name__
        counts[name] += 1
        named[name if counts[name] == 1 else f"{name}_{counts[name]}"] = model
    if optimized:
        named["other_parameters"] = others = nn.Module()
        for index, tensor in enumerate(optimized.values()):
            others._parameters[str(index)] = tensor  # register_parameter rejects plain tensors
    return ModelGroup(named)


def frozen_for_now(accelerator: Accelerator, prepared: set[int]) -> list[nn.Parameter]:
    """Return the optimizer's frozen parameters that DDP would train once the script unfreezes them.

    These were trainable in ``accelerator.prepare``, where their ids were added to ``prepared``.
    """
    if not getattr(accelerator.ddp_handler, "find_unused_parameters", False):
        return []
    groups = (group for optimizer in accelerator._optimizers for group in optimizer.param_groups)
    return [one for group in groups for one in group["params"] if not one.requires_grad and id(one) in prepared]


@contextmanager
def trainable(parameters: list[nn.Parameter]) -> Iterator[None]:
    """Unfreeze parameters inside the block."""
    for parameter in parameters:
        parameter.requires_grad_(True)
    try:
        yield
    finally:
        for parameter in parameters:
            parameter.requires_grad_(False)


def _has_low_precision(models: list[nn.Module]) -> bool:
    return any(one.requires_grad and one.dtype != torch.float32 for model in models for one in model.parameters())


def is_in_training_mode(model: nn.Module) -> bool:
    """Return whether any part of an unwrapped model is in training mode. A script may set the mode of each part."""
    return any(part.training for part in list(model.children()) or [model])
