"""Find the tensors that a PEFT adapter adds or changes, and their names in the saved file."""

import itertools
import math
import sys
from typing import Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from hf_diloco.errors import UnsupportedError

_MAX_HEAD_PARAMETERS = 1 << 24  # in total, because the first learner uploads them
_INITIALIZATIONS = ("pissa", "olora", "corda", "astra", "loftq", "lora_ga")  # prefixes of `init_lora_weights`


def adapter_name(model: nn.Module) -> str | None:
    """Return the name of a PEFT model's active adapter, or None for other models.

    Raises:
        UnsupportedError: The model does not have exactly one active adapter, or it uses prompt learning.
    """
    peft = sys.modules.get("peft")  # already imported if this is a PEFT model
    if peft is None or not isinstance(model, peft.PeftModel):
        return None
    return _only_adapter(model, model.active_adapters)


def _only_adapter(model: Any, active: list[str]) -> str:
    if len(active) != 1:
        raise UnsupportedError(
            f"{len(active)} adapters of this model are active ({', '.join(active) or 'none'}), but a run trains "
            "exactly one. Choose it with model.set_adapter(...)."
        )
    config = model.peft_config[active[0]]
    if config.is_prompt_learning:
        raise UnsupportedError(
            f"{config.peft_type.value} is a prompt learning method, which is not supported. Use LoRA or another "
            "method that adds weights to layers."
        )
    return str(active[0])


def adapter_file_names(model: nn.Module) -> dict[str, str] | None:
    """Map the keys of a saved PEFT adapter to parameter and buffer names. Return None for non-PEFT models.

    Besides what PEFT saves, the file holds the tensors of the base model that training changes. PEFT loads those too.

    Raises:
        UnsupportedError: The adapter saves a tensor that is computed at save time, which cannot be synchronized, or
            another adapter is trainable.
    """
    if adapter := injected_adapter(model):
        return {f"base_model.model.{in_file}": name for in_file, name in _file_names(model, adapter).items()}
    adapter = adapter_name(model)
    return None if adapter is None else _file_names(model, adapter)


def injected_adapter(model: Any) -> str | None:
    """Return the active adapter added to a Transformers or diffusers model with ``add_adapter``, or None."""
    return _only_adapter(model, list(model.active_adapters())) if vars(model).get("_hf_peft_config_loaded") else None


def adapter_parameter_names(model: nn.Module) -> list[str]:
    """Return the names of the trainable parameters that PEFT has added to layers, anywhere in the model.

    Modules that are trained in full beside an adapter, such as a head or the embeddings, are not included.
    """
    tuners = sys.modules.get("peft.tuners.tuners_utils")
    layers: list[Any] = [module for module in model.modules() if tuners and isinstance(module, tuners.BaseTunerLayer)]
    inside = {id(tensor) for layer in layers for tensor in layer.parameters()}
    added = inside - {id(tensor) for layer in layers for tensor in layer.get_base_layer().parameters()}
    return [name for name, tensor in model.named_parameters() if tensor.requires_grad and id(tensor) in added]


def head_names(model: Any) -> list[str]:
    """Return the names of a PEFT model's frozen parameters that ``from_pretrained`` may have randomly initialized.

    These belong to small linear layers outside the transformer blocks, such as a pooler or a classification head. The
    language modeling head is excluded, because it is saved with the adapter if it was resized.
    """
    blocks = [module for module in model.modules() if isinstance(module, nn.ModuleList)]
    output = getattr(model, "get_output_embeddings", lambda: None)()
    excluded = {id(tensor) for module in (*blocks, output) if module is not None for tensor in module.parameters()}
    layers = [module for module in model.modules() if isinstance(module, nn.Linear)]
    heads = {id(tensor) for module in layers for tensor in module.parameters()} - excluded
    sizes = {
        name: math.prod(getattr(tensor, "ds_shape", tensor.shape))
        for name, tensor in model.named_parameters()
        if id(tensor) in heads and tensor.is_floating_point() and not tensor.requires_grad
    }
    names = sorted(sizes, key=lambda name: (sizes[name], name))
    totals = itertools.accumulate(sizes[name] for name in names)
    return [name for name, total in zip(names, totals, strict=True) if total <= _MAX_HEAD_PARAMETERS]


def inactive_adapter_names(model: Any) -> list[str]:
    """Return the names of the parameters of a PEFT model's other adapters, such as the reference that TRL adds."""
    inactive = model.peft_config.keys() - {injected_adapter(model) or adapter_name(model)}
    return [name for name, _ in model.named_parameters() if inactive.intersection(name.split("."))]


def changes_base(config: Any) -> bool:
    """Return whether the initialization in a PEFT configuration subtracts the adapter from the base weights."""
    return str(getattr(config, "init_lora_weights", "")).lower().startswith(_INITIALIZATIONS)


def residual_names(model: Any) -> list[str]:
    """Return the names of a PEFT model's base weights from which the initial adapter was subtracted.

    They depend on the machine's rounding and on its random numbers, and fit only the adapter that was computed with
    them. All learners therefore take them from the first one, like the ranks of DDP. Quantized weights cannot be
    replaced without their scales, and are left out.
    """
    if not any(map(changes_base, getattr(model, "peft_config", {}).values())):
        return []
    weights = {name: one for name, one in model.named_parameters() if name.endswith(".base_layer.weight")}
    return [name for name, one in weights.items() if one.is_floating_point() and not hasattr(one, "quant_state")]


def _file_names(model: nn.Module, adapter: str) -> dict[str, str]:
    from peft import get_peft_model_state_dict

    own = {id(tensor): name for name, tensor in [*model.named_buffers(), *model.named_parameters()]}
    state = model.state_dict(keep_vars=True)
    for key, tensor in state.items():
        if hasattr(tensor, "full_tensor") and id(tensor) in own:  # PEFT would gather a DTensor from all ranks
            state[key] = torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")
            own[id(state[key])] = own[id(tensor)]
    chosen = get_peft_model_state_dict(model, state_dict=state, adapter_name=adapter)
    computed = [name for name, tensor in chosen.items() if id(tensor) not in own]
    if computed:
        raise UnsupportedError(
            f"{computed[0]!r} is computed when the adapter is saved and cannot be synchronized, so "
            f"{model.peft_config[adapter].peft_type.value} is not supported. Use LoRA."  # type: ignore[union-attr,index]
        )
    names = {name: own[id(tensor)] for name, tensor in chosen.items()}
    return names | {name: name for name in _trained_outside(model, set(names.values()))}


def _trained_outside(model: nn.Module, in_adapter: set[str]) -> list[str]:
    """Return the names of the trainable parameters and the running statistics that PEFT leaves out of its file."""
    trained = [name for name, tensor in model.named_parameters() if tensor.requires_grad and name not in in_adapter]
    if of_others := sorted(set(trained).intersection(inactive_adapter_names(model))):
        raise UnsupportedError(
            f"{of_others[0]!r} is trainable, but belongs to an inactive adapter, which would not be saved. Call "
            "model.set_adapter(...) before training, which freezes the others, and use one run for each adapter."
        )
    # With `modules_to_save`, each adapter has its own copy of a module, and the original is not used.
    copies = {"modules_to_save", "original_module"}
    norms = {name: module for name, module in model.named_modules() if isinstance(module, _NormBase)}
    statistics = [key for name, module in norms.items() for key, _ in module.named_buffers(prefix=name)]
    return trained + [name for name in statistics if name not in in_adapter and copies.isdisjoint(name.split("."))]
