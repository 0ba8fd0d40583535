"""Validates the arguments of ``DiLoCo`` and ``DiLoCoCallback``."""

import operator
from collections.abc import Mapping
from numbers import Integral
from typing import Any, NoReturn

import torch
from accelerate import Accelerator
from accelerate.data_loader import DataLoaderStateMixin
from accelerate.optimizer import AcceleratedOptimizer
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.scalars import plain
from hf_diloco.errors import ConfigError, UnsupportedError
from hf_diloco.integrations.shared.overrides import Override
from hf_diloco.integrations.shared.setup.variables import check_variables
from hf_diloco.learner.model.zero import is_zero

_ORDER = "Pass the arguments in this order: DiLoCo(accelerator, model, optimizer, scheduler)."


def plugin_of(plugin: Any, **settings: Any) -> DiLoCoPlugin:
    """Validate the type of ``plugin``. If it is None, create one from ``settings`` and the environment."""
    if plugin is not None and not isinstance(plugin, DiLoCoPlugin):
        raise TypeError(
            f"plugin must be a DiLoCoPlugin, not {_describe(plugin)}. Pass DiLoCoPlugin(syncer='host:port', "
            "token_file=...), or omit it and set HF_DILOCO_SYNCER. Run settings are configured on the syncer."
        )
    if plugin is not None and settings:
        raise TypeError(
            f"Pass either a plugin or settings, not both. Move {', '.join(settings)} into DiLoCoPlugin(...)."
        )
    chosen = plugin or DiLoCoPlugin(**settings)
    check_variables(chosen)
    return chosen


def check_loop(
    accelerator: Any, model: Any, optimizer: Any, scheduler: Any, dataloader: Any, save_checkpoint: Any
) -> None:
    """Raise ``TypeError`` if an argument has the wrong type."""
    if not isinstance(accelerator, Accelerator):
        raise TypeError(f"accelerator must be an accelerate.Accelerator, not {_describe(accelerator)}. {_ORDER}")
    if not isinstance(model, nn.Module):
        raise TypeError(f"model must be a torch.nn.Module, not {_describe(model)}. {_ORDER}")
    if isinstance(optimizer, list | tuple | dict):
        raise TypeError(
            f"optimizer must be one optimizer, not {_describe(optimizer)}. Create one for all parameters, and use "
            "parameter groups for different settings."
        )
    if not callable(getattr(optimizer, "step", None)) or not hasattr(optimizer, "param_groups"):
        raise TypeError(f"optimizer must be a prepared torch optimizer, not {_describe(optimizer)}. {_ORDER}")
    is_optimizer = isinstance(scheduler, torch.optim.Optimizer | AcceleratedOptimizer)
    if scheduler is not None and (is_optimizer or not callable(getattr(scheduler, "step", None))):
        raise TypeError(f"scheduler must be a learning rate scheduler, not {_describe(scheduler)}. {_ORDER}")
    if isinstance(dataloader, DataLoader) and not isinstance(dataloader, DataLoaderStateMixin):
        # Changes to its order might not reach the prepared dataloader.
        raise TypeError(
            f"dataloader must be the one returned by accelerator.prepare, not {_describe(dataloader)} that is "
            "unprepared. Write `dataloader = accelerator.prepare(dataloader)`, then pass and iterate over the "
            "result."
        )
    if save_checkpoint is not None and not callable(save_checkpoint):
        raise TypeError(
            f"save_checkpoint must be a function, not {_describe(save_checkpoint)}. Pass save_checkpoint=lambda: "
            "accelerator.save_state(directory)."
        )


def updates_of(total_steps: Any) -> int | None:
    """Validate ``total_steps`` and return it as an int."""
    if total_steps is None:
        return None
    try:
        number = operator.index(total_steps)
    except TypeError:
        raise TypeError(f"total_steps must be an integer, not {_describe(total_steps)}.") from None
    if number < 1:
        raise ConfigError(
            f"total_steps={number} is out of range; it must be at least 1. Omit it to use the run's length."
        )
    return number


def epochs_of(num_epochs: Any, total_steps: Any, dataloader: Any) -> int | None:
    """Validate ``num_epochs`` and return it as an int."""
    if num_epochs is None:
        return None
    num_epochs = plain(num_epochs)
    if isinstance(num_epochs, bool) or not isinstance(num_epochs, Integral):
        raise TypeError(f"num_epochs must be an integer, not {_describe(num_epochs)}.")
    if num_epochs < 1:
        raise ConfigError(f"num_epochs={num_epochs} is out of range; it must be at least 1.")
    if total_steps is not None:
        raise ConfigError(f"Both num_epochs={num_epochs} and total_steps={total_steps} are set. Pass one of them.")
    try:
        len(dataloader)
    except TypeError:
        raise ConfigError(
            f"num_epochs={num_epochs} needs a dataloader with a length. Pass one, or total_steps for a stream."
        ) from None
    return int(num_epochs)


def check_optimizer(optimizer: Any, trainable: Mapping[str, Tensor]) -> None:
    """Raise ``ConfigError`` if the optimizer has none of the model's trainable parameters.

    Only a torch optimizer over an unsharded fp32 model is checked, because others may update separate master weights.
    """
    if not isinstance(optimizer, torch.optim.Optimizer) or not type(optimizer).__module__.startswith("torch.optim."):
        return
    tensors = trainable.values()
    if any(isinstance(one, DTensor) or is_zero(one) or one.dtype != torch.float32 for one in tensors):
        return
    known = {id(tensor) for tensor in tensors}
    if any(id(tensor) in known for group in optimizer.param_groups for tensor in group["params"]):
        return
    raise ConfigError(
        f"The optimizer ({type(optimizer).__name__}) has none of the model's trainable parameters, so this learner "
        "would contribute nothing. Create it from model.parameters(), and pass both as returned by "
        "accelerator.prepare."
    )


def refuse_pruning(model: nn.Module) -> Override | None:
    """Make AdaLoRA's ``update_and_allocate`` raise an error, because each learner would prune different LoRA ranks."""

    def refuse(*_: Any, **__: Any) -> NoReturn:
        raise UnsupportedError(
            "AdaLoRA's update_and_allocate is not supported: each learner would prune other ranks, and the merged "
            "adapter would not load. Use LoraConfig with r=target_r, or remove the call to keep the initial ranks."
        )

    tuner = next((one for one in model.modules() if hasattr(type(one), "update_and_allocate")), None)
    return None if tuner is None else Override(tuner, "update_and_allocate", refuse)


def _describe(value: Any) -> str:
    return f"{value!r}" if isinstance(value, str | int | float | bytes | type) else f"a {type(value).__name__}"
