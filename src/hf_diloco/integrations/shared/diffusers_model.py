"""Saves a diffusers model's configuration, and records the file and tensor names that diffusers expects."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn

from hf_diloco.core.model_notes import ModelPart
from hf_diloco.model.adapters import adapter_file_names, injected_adapter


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
        names = adapter_file_names(model) or {}
        config = json.dumps(model.peft_config[adapter].to_dict(), default=sorted, sort_keys=True)
        return replace(
            part,
            adapter_names={in_file.removeprefix("base_model.model."): name for in_file, name in names.items()},
            weights_name="pytorch_lora_weights.safetensors",
            metadata={"lora_adapter_metadata": config},
        )
    config = json.dumps({**json.loads(model.to_json_string()), "_class_name": kind.__name__}, indent=2)
    (root / part.directory / "config.json").write_text(config + "\n", encoding="utf-8")
    return replace(part, weights_name="diffusion_pytorch_model.safetensors")
