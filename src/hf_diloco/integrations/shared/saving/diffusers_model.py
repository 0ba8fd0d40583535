"""Saves a diffusers model's configuration, and records the file and tensor names that diffusers expects."""

import json
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn

from hf_diloco.core.model_notes import ModelPart
from hf_diloco.learner.model.adapters import adapter_file_names, changes_base, injected_adapter

# Pipelines select the tensors of a component by these prefixes.
_PREFIXES = {"diffusers.models.unets.": "unet.", "diffusers.models.transformers.": "transformer."}
_LORA_TENSORS = (".lora_A.weight", ".lora_B.weight", ".lora_B.bias", ".lora_magnitude_vector")
_LORA_FILE = "pytorch_lora_weights.safetensors"
# A pipeline that is given a directory loads any file whose name ends like the first, so this name must not.
_UNSCALED_FILE = "lora_adapter.safetensors"


def is_diffusers_model(model: nn.Module) -> bool:
    """Return whether the model is a diffusers ``ModelMixin``."""
    return any(
        kind.__name__ == "ModelMixin" and kind.__module__.startswith("diffusers.") for kind in type(model).__mro__
    )


def save_diffusers_config(model: Any, kind: type, root: Path, part: ModelPart) -> ModelPart:
    """Save the ``config.json`` of a diffusers model, and return ``part`` with the name of its weights file set.

    Args:
        model: The diffusers model. No ``config.json`` is written if it has a LoRA adapter.
        kind: The original class of the model, before it was wrapped by FSDP.
        root: The export directory.
        part: The location of the model within the export directory.
    """
    part = replace(part, is_pretrained=False)
    if adapter := injected_adapter(model):
        return _adapter_part(model, adapter, replace(part, weights_name=_LORA_FILE))
    config = json.dumps({**json.loads(model.to_json_string()), "_class_name": kind.__name__}, indent=2)
    (root / part.directory / "config.json").write_text(config + "\n", encoding="utf-8")
    return replace(part, weights_name="diffusion_pytorch_model.safetensors")


def with_unscaled_adapter(model: Any, part: ModelPart) -> tuple[ModelPart, ...]:
    """Return ``part``, and for an adapter also the file of ``save_lora_adapter``, which suits further training.

    One file cannot serve every loader. Pipelines need a prefix on the names of tensors and settings, whereas
    ``load_lora_adapter(prefix=None)`` fails on any such setting, and with ``hotswap`` on any such tensor.
    """
    if adapter := injected_adapter(model):
        unscaled = replace(part, weights_name=_UNSCALED_FILE, scales={}, notice=None)
        return part, replace(unscaled, adapter_names=_tensor_names(model), metadata=_metadata(model, adapter))
    return (part,)


def _tensor_names(model: Any) -> dict[str, str]:
    saved = adapter_file_names(model) or {}
    return {in_file.removeprefix("base_model.model."): name for in_file, name in saved.items()}


def _metadata(model: Any, adapter: str) -> dict[str, str]:
    settings = model.peft_config[adapter].to_dict()
    return {"lora_adapter_metadata": json.dumps(settings, default=sorted, sort_keys=True)}


def _adapter_part(model: Any, adapter: str, part: ModelPart) -> ModelPart:
    """Describe a file that both ``pipeline.load_lora_weights`` and ``model.load_lora_adapter(prefix=None)`` load.

    The first reads only names with a prefix and the second only names without, so each tensor is stored under both.
    No stored configuration suits both. Without one, diffusers assumes a scaling of 1, so ``lora_B`` includes it.
    """
    names = _tensor_names(model)
    config = model.peft_config[adapter]
    prefix = _pipeline_prefix(model)
    if prefix is None or _needs_config(config, names):
        notice = (
            "pipeline.load_lora_weights() ignores this kind of adapter. Load it into its model with "
            f'load_lora_adapter(path, prefix=None, weight_name="{_LORA_FILE}").'
        )
        return replace(part, adapter_names=names, metadata=_metadata(model, adapter), notice=notice)
    names |= {prefix + in_file: name for in_file, name in names.items()}
    scales = {}
    for in_file, name in names.items():
        if ".lora_B." in name:
            layer = model.get_submodule(name.partition(".lora_B.")[0])
            scales[in_file] = float(layer.scaling[adapter])
    return replace(part, adapter_names=names, scales=scales)


def _needs_config(config: Any, names: Iterable[str]) -> bool:
    """Return whether diffusers cannot be relied on to infer an adapter's settings from its tensors."""
    is_lora = all(name.endswith(_LORA_TENSORS) for name in names)
    return not is_lora or bool(config.rank_pattern) or changes_base(config)


def _pipeline_prefix(model: nn.Module) -> str | None:
    for kind in type(model).__mro__:
        for package, prefix in _PREFIXES.items():
            if kind.__module__.startswith(package):
                return prefix
    return None
